"""Clients that keep running while their only node returns to a snapshot of its disk."""

import asyncio
import random

import pytest

from kvorum import UnknownOutcome, WrongCluster
from kvorum_server.kv.entry_seed import seed_prefix
from tests.simulator.scenarios.process_cluster import quiet_cluster


def run(program, **options):
    """Run `program(process, cluster)` on a cluster of one node."""
    with quiet_cluster(partitions=1, **options) as setup:
        setup.cluster.nodes[0].is_copy = True  # the checkers would report the lost writes
        setup.cluster.turn_finished = lambda *_: None
        process = setup.enter(lambda process: program(process, setup.cluster))
        process.may_see_rollback = True
        process.start()
        setup.wait(lambda: "" if process.has_ended else "the program")
        setup.cluster.nodes[0].is_copy = False


def snapshot_of(cluster):
    (node,) = cluster.nodes
    return node.disk.copy(random.Random(1)), node.engine.copy(random.Random(1))


def session_of(kv):
    ((_, session),) = kv._caller.dispatcher.open_sessions()
    return session.identifier


async def restart(cluster, snapshot=None):
    (node,) = cluster.nodes
    node.crash(power_loss=False)
    cluster.links_changed()
    await asyncio.sleep(1)
    if snapshot is not None:
        node.disk, node.engine = snapshot
    node.start()
    cluster.links_changed()


def use_fixed_seed(cluster):
    """Repeat the seed of the generated ids, as a snapshot with the machine's memory does."""
    (node,) = cluster.nodes
    node.manager.replicas[1].requests._seed = seed_prefix(1)


def test_write_after_a_rollback_fails_and_so_do_later_calls():
    async def program(process, cluster):
        async with process.client(timeout=30) as kv:
            await kv.put("key", "kept")
            snapshot = snapshot_of(cluster)
            for _ in range(5):
                await kv.put("key", "lost")
            await restart(cluster, snapshot)
            with pytest.raises(UnknownOutcome, match="went back from revision 7 to 3"):
                await kv.put("key", "new")
            with pytest.raises(WrongCluster, match="recover the cluster"):
                await kv.get("key")

    run(program)


def test_idle_watch_ends_after_a_rollback_of_other_keys():
    async def program(process, cluster):
        async with process.client() as writer, process.client() as kv, kv.watch("idle") as watch:
            snapshot = snapshot_of(cluster)
            for _ in range(5):
                await writer.put("other", "lost")
            await watch.request_progress()
            await restart(cluster, snapshot)
            with pytest.raises(WrongCluster, match="went back from revision 6 to 1"):
                await watch.next(timeout=30)

    run(program)


def test_lock_is_lost_after_a_rollback():
    async def program(process, cluster):
        async with process.client() as kv:
            snapshot = snapshot_of(cluster)
            lock = kv.lock("lock", ttl=60)
            await lock.acquire()
            await restart(cluster, snapshot)
            with pytest.raises(WrongCluster):
                await kv.get("key")
            await asyncio.wait_for(lock.lost.wait(), 61)

    run(program)


@pytest.mark.parametrize("pause", [0.1, 0.2, 0.3, 0.4])
def test_clients_with_one_session_id_never_get_each_others_results(pause):
    """The new client writes so much that the old one cannot notice the rollback."""

    async def program(process, cluster):
        async with process.client(timeout=30) as old, process.client(timeout=30) as new:
            await new.get("connected")
            snapshot = snapshot_of(cluster)
            await restart(cluster)  # both histories start with an election, so their indexes match
            use_fixed_seed(cluster)
            await old.put("lost", "")
            await restart(cluster, snapshot)
            use_fixed_seed(cluster)
            await asyncio.sleep(5 + pause)
            await new.put("new", "")
            await new.put("new", "")
            assert session_of(old) == session_of(new)
            unknown = 0
            for number, kv in enumerate([old, new] * 3):
                try:
                    await kv.put(str(number), "")
                except UnknownOutcome:
                    unknown += 1
                else:
                    assert await kv.get(str(number)) is not None
            assert unknown == 1

    run(program)


def test_outages_without_a_rollback_keep_the_session_and_the_watch():
    async def program(process, cluster):
        async with process.client(timeout=30) as kv, kv.watch("key") as watch:
            for number in range(5):
                await kv.put("key", str(number))
                assert (await watch.next(timeout=30)).value == b"%d" % number
                await restart(cluster)
            await kv.put("key", "last")
            assert cluster.nodes[0].manager.replicas[1].machine.status().sessions == 1

    run(program)


def test_view_raises_after_a_rollback_instead_of_serving_old_values():
    async def program(process, cluster):
        async with process.client() as kv, kv.view(prefix="flags/") as flags:
            snapshot = snapshot_of(cluster)
            for _ in range(5):
                await kv.put("flags/sales", "lost")
            await flags.wait_for()
            await restart(cluster, snapshot)
            await asyncio.sleep(30)
            with pytest.raises(WrongCluster, match="went back"):
                flags.get("flags/sales")

    run(program)
