"""What a client reports about holders, losses and waits for itself."""

import asyncio
import shutil

import pytest

from kvorum import Locked, WrongCluster
from kvorum._recipes.locks import acquisition
from tests.kit.cluster import eventually, running_cluster


async def test_timeout_names_the_holder(kv, blocking):
    with blocking.lock("busy", owner="host-1") as held:
        holder = f"the holder is 'host-1', with token {held.token}"

        async def is_named():  # a slow lookup is omitted, so that the timeout stays exact
            with pytest.raises(Locked) as caught:
                await kv.lock("busy", timeout=0).acquire()
            return holder in str(caught.value)

        await eventually(is_named, "the error names the holder")


async def test_log_of_a_lost_lease_names_its_lock(kv, caplog):
    lock = kv.lock("nightly report", ttl=1)
    await kv.break_lock("nightly report", await lock.acquire())
    await lock.lost.wait()
    await lock.release()
    assert " of the lock 'nightly report': " in caplog.text


async def test_second_read_lock_behind_a_waiting_writer_warns(kv, cluster, monkeypatch, recwarn):
    monkeypatch.setattr(acquisition, "REPORT_SECONDS", 0)
    pair = kv.read_write_lock("prices")

    async def enter(lock):
        async with lock:
            pass

    async def has_waiter():
        return len(await kv.locks("prices")) == 2

    async def has_warned():
        return any("which the same client holds" in str(one.message) for one in recwarn)

    async with cluster.client() as other:
        async with pair.read():
            writer = asyncio.create_task(enter(other.read_write_lock("prices").write()))
            await eventually(has_waiter, "the writer waits")
            reader = asyncio.create_task(enter(pair.read()))
            await eventually(has_warned, "the client warns")
        await asyncio.gather(writer, reader)


async def test_wrong_cluster_ends_all_leases_of_the_client(tmp_path):
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        lock = kv.lock("l", ttl=600)
        await lock.acquire()
        (node,) = cluster.nodes
        node.kill()
        shutil.rmtree(node.data)
        node.start()
        with pytest.raises(WrongCluster):
            await kv.get("k")
        assert not lock.held
        await lock.lost.wait()
        await lock.release()
