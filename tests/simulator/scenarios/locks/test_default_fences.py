"""Tests that a lock's block fences every kind of write, and nothing else."""

import asyncio
import contextlib

import pytest

from kvorum import JSON, InvalidRequest, LeaseLost, LockLost, Put, unfenced
from kvorum._core.results import PUT
from kvorum._kv.fences.enclosing import FencedBlock
from kvorum._kv.fences.fence import Fence
from kvorum._kv.fences.fencing import fencing_of
from kvorum_proto import command_pb2 as wire
from kvorum_server.config.options import Config
from tests.simulator.scenarios.partition_keys import key_for
from tests.simulator.scenarios.process_cluster import run_client, run_processes

PLACES = pytest.mark.parametrize(
    ("partitions", "is_near"), [(1, True), (4, True), (4, False)], ids=["one", "near", "far"]
)


async def transact(kv, key, protocol="2pc", **options):
    async with kv.transaction(protocol=protocol, **options) as t:
        t.increment(key)


async def run_transaction(kv, key, **options):
    async def write(t):
        t.increment(key)

    await kv.run_transaction(write, **options)


async def revert(kv, key, keys, **options):
    with unfenced():
        point = await kv.restore_point(prefix=key)
        await kv.put_many({key + "/" * n: "5" for n in range(keys)})
    await kv.revert(prefix=key, to=point, **options)


def counter(mode, method):
    return lambda kv, key, **options: getattr(kv.counter(key, mode=mode), method)(7, **options)


WRITES = {
    "put": lambda kv, key, **options: kv.put(key, "2", **options),
    "put_many": lambda kv, key, **options: kv.put_many({key: "2", key + "/": "2"}, **options),
    "delete": lambda kv, key, **options: kv.delete(key, **options),
    "delete_range": lambda kv, key, **options: kv.delete_range(prefix=key, **options),
    "cas": lambda kv, key, **options: kv.compare_and_set(key, "2", expected="1", **options),
    "increment": lambda kv, key, **options: kv.increment(key, **options),
    "txn": lambda kv, key, **options: kv.txn(then=[Put(key, "2")], **options),
    "update": lambda kv, key, **options: kv.update(key, lambda _: "2", **options),
    "typed update": lambda kv, key, **options: kv.typed(JSON).update(key, lambda _: 2, **options),
    "2pc": transact,
    "3pc": lambda kv, key, **options: transact(kv, key, "3pc", **options),
    "run_transaction": run_transaction,
    "queue put": lambda kv, key, **options: kv.queue(key).put("job", **options),
    "queue put_many": lambda kv, key, **options: kv.queue(key).put_many(["a", "b"], **options),
    "queue clear": lambda kv, key, **options: kv.queue(key).clear(**options),
    "queue retry": lambda kv, key, **options: kv.queue(key).retry(kv.delayed_job, **options),
    "queue remove": lambda kv, key, **options: kv.queue(key).remove(kv.delayed_job, **options),
    **{
        f"{mode} {method}": counter(mode, method)
        for mode in ("atomic", "optimistic", "pessimistic", "striped")
        for method in ("add", "set")
    },
}


async def tag_for(kv, is_near):
    return "{%s}" % await key_for(kv, is_near)


async def reset(kv, key):
    with unfenced():
        await kv.delete_range(prefix=key)
        await kv.put(key, "1")
        await kv.queue(key).clear()
        kv.delayed_job = await kv.queue(key).put("job", delay=3600)
    return await state_of(kv, key)


async def state_of(kv, key):
    return [item async for item in kv.scan(prefix=key)], await kv.queue(key).counts()


@contextlib.asynccontextmanager
async def broken_block(kv):
    """Enter a lock, and break it without its client's knowledge."""
    with contextlib.suppress(LockLost):
        async with kv.lock("{l}") as lock:
            await kv.revoke_lease(lock._taken().kept_lease.lease)
            assert lock.held
            yield lock


@PLACES
def test_every_write_applies_only_while_held(partitions, is_near):
    async def program(kv):
        key = await tag_for(kv, is_near)
        for name, write in WRITES.items():
            before = await reset(kv, key)
            async with broken_block(kv) as lock:
                stale = Fence.parse(str(lock.fence))
                for _ in ("rejected by the node", "rejected by the client"):
                    with pytest.raises(LockLost, match=r"nothing was written.*kvorum\.unfenced"):
                        await write(kv, key)
            with pytest.raises(LockLost, match=r"nothing was written$"):
                await write(kv, key, holding=stale)
            assert await state_of(kv, key) == before, name
            async with kv.lock("{l}"):
                await write(kv, key)
            assert await state_of(kv, key) != before, name

    run_client(program, partitions=partitions, namespace="shop")


@PLACES
@pytest.mark.parametrize("keys", [1, 3])
def test_revert_is_fenced(partitions, is_near, keys):
    async def program(kv):
        key = await tag_for(kv, is_near)
        await kv.put(key, "1")
        async with kv.lock("{l}"):
            await revert(kv, key, keys)
        assert (await kv.get(key)).value == b"1"
        async with broken_block(kv):
            with pytest.raises(LockLost, match="unfenced"):
                await revert(kv, key, keys)
        assert (await kv.get(key)).value == b"5"

    run_client(program, partitions=partitions)


def test_unfenced_removes_the_default_but_holding_does_not():
    async def program(kv):
        key, other = await tag_for(kv, False), kv.lock("other")
        await other.acquire()
        for name, write in WRITES.items():
            async with broken_block(kv):
                before = await reset(kv, key)
                with pytest.raises(LockLost):
                    await asyncio.wait_for(write(kv, key, holding=other), 5)
                assert await state_of(kv, key) == before, name
                with unfenced():
                    await write(kv, key)
                assert await state_of(kv, key) != before, name
                kv.reached = name
            assert kv.reached == name
        await other.release()

    run_client(program)


def test_reads_and_coordination_work_in_a_lost_block():
    async def program(kv):
        await kv.queue("q").put_many(["finished", "finished in a transaction"])
        done = []
        async with broken_block(kv):
            await kv.txn(when=[kv.version("k") == 0])
            async with kv.transaction() as t:
                await t.get("k")
            async with kv.lock("inner"), kv.lease(ttl=5), kv.queue("q").take():
                await kv.restore_point()
            async with kv.election("e").campaign() as leadership:
                await leadership.proclaim("value")
            await kv.barrier("b").wait()
            done.append(await kv.queue("q").size())
        assert done == [1]

    run_client(program)


def test_block_of_another_cluster_does_not_fence():
    async def program(kv):
        block = FencedBlock()
        block.start(Fence(b"another", b"\0lock\0{l}\x0007", 7), "l", lambda: "it is lost")
        for write in ("put", "put_many", "2pc"):
            await WRITES[write](kv, "k")

    run_client(program)


@PLACES
@pytest.mark.parametrize("name", ["increment", "2pc", "3pc", "queue put_many"])
def test_write_that_a_release_overtakes_is_applied_once(partitions, is_near, name):
    async def program(process):
        async with process.client() as holder, process.client() as kv:
            key, tasks = await tag_for(kv, is_near), []

            async def write_after(seconds):
                await asyncio.sleep(seconds)
                await WRITES[name](kv, key)

            for step in range(20):
                async with holder.lock("{l}"):
                    tasks.append(asyncio.create_task(write_after(step * 1e-4)))
                await tasks[-1]
            jobs = await kv.queue(key).size()
            assert (await kv.increment(key, 0), jobs) in ((20, 0), (0, 40))

    run_processes(program, partitions=partitions)


def test_partly_applied_put_many_does_not_claim_that_nothing_was_written(monkeypatch):
    monkeypatch.setattr("kvorum._io.caller.STEP_CALLS_MAX", 10)

    async def program(kv):
        with contextlib.suppress(LockLost):
            async with kv.lock("{l}") as lock:
                writing = asyncio.create_task(kv.put_many({str(n): "" for n in range(500)}))
                while not await kv.count():
                    await asyncio.sleep(0)
                await kv.revoke_lease(lock._taken().kept_lease.lease)
        with pytest.raises(LockLost, match="partly applied"):
            await writing
        assert 0 < await kv.count() < 500

    run_client(program)


@pytest.mark.parametrize("name", ["put", "put_many", "2pc"])
def test_client_without_sessions_names_the_remedies(name):
    async def program(kv):
        async with kv.lock("{l}"):
            await WRITES[name](kv, await tag_for(kv, True))
            with pytest.raises(InvalidRequest, match=r"sessions=False.*tag.*unfenced"):
                await WRITES[name](kv, await tag_for(kv, False))

    run_client(program, sessions=False)


@pytest.mark.parametrize("name", ["put", "2pc", "3pc"])
def test_crash_during_a_write_delays_the_successor_by_about_a_second(name):
    async def program(process):
        loop = asyncio.get_running_loop()
        async with process.client(timeout=20) as holder, process.client(timeout=20) as kv:
            key, lock = await tag_for(kv, False), holder.lock("{l}", ttl=1)
            await holder.put(key, "0")
            await lock.acquire()
            writing = asyncio.create_task(WRITES[name](holder, key, holding=lock))
            calls = holder._caller.dispatcher.pending.calls
            while not any(call.arm == "done" and call.carriers for call in calls):
                await asyncio.sleep(1e-5)
            holder._caller.connections.pump()._send = lambda: None  # sends nothing from now on
            started_at = loop.time()
            await asyncio.sleep(0.1)
            assert await kv.transactions()
            async with kv.lock("{l}"):
                await kv.put(key, "successor")
            assert loop.time() - started_at < 1.5
            writing.cancel()

    run_processes(program, partitions=4, config=Config())  # the ticks pace the recovery


def test_rejected_request_id_can_be_resent_without_the_fence():
    async def program(kv):
        caller = kv._caller

        def send(fences):
            request = wire.RequestId(id=b"id", digest=bytes(16))
            put = wire.Submission(request=request, fences=fences, put=wire.Put(key=b"k"))
            return caller.command_on(b"k", wire.CommandBatch(submissions=[put]), PUT, None)

        async with kv.lock("l") as lock:
            (released,) = fencing_of(lock).by_group(caller, caller.dispatcher.table).values()
        with pytest.raises(LeaseLost, match="no longer held"):
            await send(released)
        written = await send(b"")
        assert await send(released) == written
        with pytest.raises(InvalidRequest, match="FenceList"):
            await send(b"\xff")

    run_client(program, partitions=1, sessions=False)
