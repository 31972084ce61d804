"""Tests of the `holding` argument, with the lock in the key's partition and in another one."""

import asyncio
import contextlib
import pickle
import random
from dataclasses import replace

import pytest

from kvorum import (
    JSON,
    ClientClosed,
    DeadlineExceeded,
    InvalidRequest,
    LeaseLost,
    LockLost,
    OutOfBounds,
    Put,
    TransactionAborted,
    unfenced,
)
from kvorum._core.results import DECIDED, PREPARED, PUT
from kvorum._io.transaction_ids import new_identity
from kvorum._kv.fences.fence import Fence
from kvorum._kv.fences.fence_locks import SERIES_TRANSACTIONS_MIN, join_locks
from kvorum._kv.fences.fenced_write import fenced_write
from kvorum._kv.fences.fencing import fencing_of
from kvorum_proto import command_pb2 as wire
from tests.simulator.scenarios.partition_keys import key_for
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, run_client, run_processes

BOTH = pytest.mark.parametrize("is_near", [True, False], ids=["same partition", "another"])


async def break_lock(kv, lock):
    """End the hold in the cluster, so that its client does not know."""
    await kv.revoke_lease(lock._taken().kept_lease.lease)
    assert lock.held


@contextlib.asynccontextmanager
async def fence_locked(kv, primary, lock):
    """Read-lock the key of `lock`, as a write to the group `primary` does."""
    caller, deadline = kv._caller, asyncio.get_running_loop().time() + 10
    fences = fencing_of(lock).by_group(caller, caller.dispatcher.table)
    locks = join_locks(caller, primary, fences, 1, 10, deadline)
    try:
        await locks.acquired()
        yield
    finally:
        locks.leave(1)


async def put_in_block(kv, key, holding, protocol="2pc"):
    async with kv.transaction(holding=holding, protocol=protocol) as t:
        t.put(key, "2")


async def put_with_retries(kv, key, holding):
    attempts = []

    async def write(t):
        assert not attempts, "a loss must not be retried"
        attempts.append(await t.get(key))
        t.put(key, "2")

    await kv.run_transaction(write, holding=holding)


WRITES = [
    lambda kv, key, held: kv.put(key, "2", holding=held),
    lambda kv, key, held: kv.delete(key, holding=held),
    lambda kv, key, held: kv.increment(key, holding=held),
    lambda kv, key, held: kv.typed(JSON).put(key, 2, holding=held),
    lambda kv, key, held: kv.typed(JSON).delete(key, holding=held),
    lambda kv, key, held: put_in_block(kv.typed(JSON), key, held, "3pc"),
    lambda kv, key, held: put_with_retries(kv.typed(JSON), key, held),
    put_in_block,
    put_with_retries,
    lambda kv, key, held: kv.put(key, "2", ttl=60, holding=held),
    lambda kv, key, held: kv.increment(key, ttl=60, holding=held),
    lambda kv, key, held: kv.compare_and_set(key, "2", expected="1", holding=held),
    lambda kv, key, held: kv.txn(
        when=[kv.value(key) == ""], otherwise=[Put(key, "2")], holding=held
    ),
]


@BOTH
def test_write_applies_only_while_held(is_near):
    async def program(kv):
        key = await key_for(kv, is_near)
        for write in WRITES:
            lock = kv.lock("{l}")
            await lock.acquire()
            await kv.put(key, "1")
            await write(kv, key, lock)
            changed = await kv.get(key)
            assert changed is None or changed.value != b"1"
            await kv.put(key, "1")
            await break_lock(kv, lock)
            with pytest.raises(LockLost, match="nothing was written"):
                await write(kv, key, lock)
            assert (await kv.get(key)).value == b"1"
            assert lock.lost.is_set()
            await lock.release()
            await kv.put(key, "not fenced")

    run_client(program, namespace="shop")


@BOTH
@pytest.mark.parametrize("lost", range(3))
@pytest.mark.parametrize("is_explicit", [True, False], ids=["holding", "enclosing"])
def test_each_of_several_locks_in_one_partition_fences(is_near, lost, is_explicit):
    async def program(kv):
        key = await key_for(kv, is_near)
        locks = [kv.lock(f"{{l}}{number}", ttl=30 + number) for number in range(3)]
        for lock in locks:
            await lock.acquire()
        await break_lock(kv, locks[lost])
        scope = unfenced() if is_explicit else contextlib.nullcontext()
        with scope, pytest.raises(LockLost, match="nothing was written"):
            await kv.put(key, "1", holding=locks if is_explicit else None)
        assert await kv.get(key) is None
        assert [lock.lost.is_set() for lock in locks] == [number == lost for number in range(3)]
        for lock in locks:
            await lock.release()

    run_client(program)


@BOTH
def test_results_equal_those_of_plain_writes(is_near):
    async def program(kv):
        key = await key_for(kv, is_near)
        async with kv.lock("{l}") as lock:
            assert not (await kv.delete(key, holding=lock)).deleted
            assert await kv.increment(key, 5, holding=lock) == 5
            assert await kv.increment(key, 2, holding=lock) == 7
            with pytest.raises(OutOfBounds):
                await kv.increment(key, maximum=7, holding=lock)
            old = await kv.get(key)
            put = await kv.put(key, "x", previous=True, holding=lock)
            new = await kv.get(key)
            assert (put.previous, put.revision) == (old, new.mod_revision)
            gone = await kv.delete(key, previous=True, holding=lock)
            assert (gone.deleted, gone.previous, gone.revision) == (True, new, put.revision + 1)
        assert not await lock.locked()

    run_client(program, namespace="shop")


def test_writes_to_a_busy_key_finish_with_exact_results():
    async def program(kv):
        key, sums, is_busy = await key_for(kv, False), [], True

        async def add():
            while is_busy:
                sums.append(await kv.increment(key))

        async with kv.lock("{l}") as lock, asyncio.TaskGroup() as tasks:
            for _ in range(3):
                tasks.create_task(add())
            options = {"holding": lock, "timeout": 1}
            fenced = await asyncio.gather(*(kv.increment(key, **options) for _ in range(20)))
            assert len({*fenced, *sums}) == len(fenced + sums)
            put = await kv.put(key, "0", previous=True, **options)
            gone = await kv.delete(key, previous=True, **options)
            is_busy = False
        parts = int(put.previous.value), int(gone.previous.value), await kv.increment(key, 0)
        assert sum(parts) == len(fenced + sums)

    run_client(program)


def test_close_during_the_prepare_is_not_a_timeout():
    async def program(process):
        async with process.client() as holder, holder.lock("{l}") as lock, process.client() as kv:
            key = await key_for(kv, False)
            await kv.put_many({key: "opens", "{l}": "the sessions"})
            writing = asyncio.create_task(kv.put(key, "2", holding=lock))
            while not any(call.arm == "done" for call in kv._caller.dispatcher.pending.calls):
                assert not writing.done()
                await asyncio.sleep(1e-5)
            await asyncio.sleep(1e-5)
            await kv.close()
            with pytest.raises(ClientClosed):
                await writing

    run_processes(program, partitions=4)


@BOTH
def test_one_lost_hold_of_several_is_named(is_near):
    async def program(kv):
        key, permit = await key_for(kv, is_near), kv.semaphore("{l}s", permits=2).permit()
        async with kv.election("{l}e").campaign() as leadership:
            await permit.acquire()
            await leadership.proclaim("changes the mod revision")
            await kv.put(key, "1", holding=[leadership, permit])
            await put_in_block(kv, key, [leadership, permit])
            await break_lock(kv, permit)
            with pytest.raises(LockLost, match="the permit of"):
                await kv.put(key, "3", holding=[leadership, permit])

    run_client(program)


@BOTH
def test_earlier_delivery_of_a_job_cannot_write(is_near):
    async def program(kv):
        key, queue = await key_for(kv, is_near), kv.queue("{l}")
        await queue.put("job")
        with contextlib.suppress(KeyError):
            async with queue.take() as job:
                old = pickle.loads(pickle.dumps(job.fence))
                raise KeyError
        async with queue.take() as job:
            await kv.put(key, "1", holding=job)
            for write in WRITES:
                with pytest.raises(LeaseLost) as lost:
                    await write(kv, key, old)
                assert lost.type is LeaseLost
        assert ((await kv.get(key)).value, await queue.size()) == (b"1", 0)

    run_client(program)


def test_late_write_does_not_borrow_the_next_hold():
    async def program(kv):
        lock, resume = kv.lock("l"), asyncio.Event()

        async def write_late():
            await resume.wait()
            await kv.put("k", "late", holding=lock)

        async with lock:
            late = asyncio.create_task(write_late())
        async with lock:
            await asyncio.create_task(kv.put("k", "from a child task", holding=lock))
            resume.set()
            with pytest.raises(LockLost, match="held for other code"):
                await late
        with pytest.raises(LockLost, match="released"):
            await kv.put("k", "after the block", holding=lock)
        assert (await kv.get("k")).value == b"from a child task"

    run_client(program)


def test_invalid_holds_are_rejected():
    async def program(kv):
        waiter = kv.lock("l")
        async with kv.lock("l") as lock:
            waiting = asyncio.create_task(waiter.acquire())
            await asyncio.sleep(0.5)
            foreign = Fence.parse("ff" + str(lock.fence))
            for holding, error, message in (
                (waiter, InvalidRequest, "acquire it first"),
                (foreign, InvalidRequest, "is held in cluster ff"),
                ([], InvalidRequest, "is empty"),
                ("l", TypeError, "not str"),
                (lock.token, TypeError, "not int"),
            ):
                for write in WRITES:
                    with pytest.raises(error, match=message):
                        await write(kv, "k", holding)
        await waiting
        await waiter.release()
        assert await kv.get("k") is None

    run_client(program)


@BOTH
def test_retry_after_the_loss_returns_the_stored_result(is_near):
    async def program(process):
        async with process.client(timeout=20) as kv, process.client() as operator:
            key, lock = await key_for(kv, is_near), kv.lock("{l}")
            await lock.acquire()
            await kv.put(key, "1")
            streams = [one for one in process._streams.values() if one.is_open]
            writing = asyncio.create_task(kv.put(key, "2", holding=lock))
            # Drop the responses from the moment at which the write itself is in flight.
            while not any(is_write(call) for call in kv._caller.dispatcher.pending.calls):
                await asyncio.sleep(0.00002)
            for stream in streams:
                stream.deliver = lambda data: None
            await asyncio.sleep(0.1)
            written = await operator.get(key)
            await operator.put(key, "3")
            assert (written.value, writing.done()) == (b"2", False)
            await break_lock(operator, lock)
            assert (await writing).revision == written.mod_revision
            assert (await kv.get(key)).value == b"3"

    def is_write(call):
        return call.request == "put"

    run_processes(program, partitions=4, config=QUIET_CONFIG)


@pytest.mark.parametrize("ending", ["abort", "deadline"])
def test_command_after_the_end_of_its_transaction_is_rejected(ending):
    async def program(kv):
        caller = kv._caller
        group = (await caller.table("test", None)).group_of(b"k")
        identity = await new_identity(caller, group, asyncio.get_running_loop().time() + 2)

        async def send(decoder, **fields):
            batch = wire.CommandBatch(submissions=[wire.Submission(**fields)])
            await caller.command_on(b"k", batch, decoder, None)

        await send(PUT, within=identity, put=wire.Put(key=b"k", value=b"1"))
        if ending == "abort":
            await send(DECIDED, decide=wire.Decide(transaction=identity))
        else:
            await asyncio.sleep(2.1)
        with pytest.raises(TransactionAborted):
            await send(PUT, within=identity, put=wire.Put(key=b"k", value=b"2"))
        assert (await kv.get("k")).value == b"1"

    run_client(program)


def test_write_is_rejected_if_the_lock_partition_needs_a_session():
    async def program(kv):
        batch = wire.CommandBatch()
        batch.submissions.add().put.key = (await key_for(kv, False)).encode()
        async with kv.lock("{l}") as lock:
            with pytest.raises(InvalidRequest, match="sessions=False"):
                await fenced_write(
                    kv._caller, batch.submissions[0].put.key, batch, PUT, fencing_of(lock), None
                )

    run_client(program, sessions=False)


def test_concurrent_writes_do_not_exhaust_the_limit_on_transactions():
    async def program(process):
        async with process.client() as kv:
            key, lock = await key_for(kv, False), kv.lock("{l}")
            await lock.acquire()
            sums = await asyncio.gather(*(kv.increment(key, holding=lock) for _ in range(50)))
            assert sums == list(range(1, 51))
            await asyncio.sleep(1)
            assert await kv.transactions() == ()
            await break_lock(kv, lock)
            late = [kv.increment(key, holding=lock.fence) for _ in range(5)]
            assert set(map(type, await asyncio.gather(*late, return_exceptions=True))) == {LockLost}

    config = replace(QUIET_CONFIG, transactions_max=4)
    run_processes(program, partitions=4, config=config)


def test_concurrent_writes_keep_their_own_fence_timeout_and_cancellation():
    async def program(kv):
        key = await key_for(kv, False)
        async with kv.lock("{l}") as lock:
            released = lock.fence
        async with lock:
            hasty, cancelled, patient, late = (
                asyncio.create_task(kv.increment(key, holding=held, timeout=timeout))
                for held, timeout in ((lock, 1e-6), (lock, 5), (lock, 5), (released, 5))
            )
            with pytest.raises(DeadlineExceeded):
                await hasty
            cancelled.cancel()
            with pytest.raises(LockLost):
                await late
            assert await patient == 1
        assert (await kv.get(key)).value == b"1"

    run_client(program)


@BOTH
def test_fences_count_towards_no_limit(is_near):
    async def program(kv):
        tag = "{%s}" % (await key_for(kv, is_near))
        puts = [Put(f"{tag}{n}", "") for n in range(QUIET_CONFIG.transaction_operations_max)]
        keys = [f"{tag}{n}" for n in range(QUIET_CONFIG.transaction_keys_max)]
        async with kv.lock("{l}"), kv.lock("{l}2"):
            await kv.txn(then=puts)
            for protocol in ("2pc", "3pc"):
                async with kv.transaction(protocol=protocol) as t:
                    for key in keys:
                        t.put(key, "")
            await kv.put_many({f"{key}/": "" for key in keys})
            assert (await kv.delete_range(prefix=tag)).deleted == 2 * len(keys)

    run_client(program)


def test_shared_transaction_lasts_until_its_last_write_ends():
    async def program(kv):
        other = (await kv.partition_of(await key_for(kv, False))).group

        async def count_transactions_after(seconds):
            async with fence_locked(kv, other, lock):
                await asyncio.sleep(seconds)
                return len(await kv.transactions())

        async with kv.lock("{l}") as lock:
            assert await asyncio.gather(*map(count_transactions_after, (0, 2))) == [1, 1]

    run_client(program)


def test_parse_accepts_or_rejects_mutated_text():
    draw, valid, accepted = random.Random(1), str(Fence(b"c", b"\0lock\0{l}\x0007", 7)), 0
    for _ in range(2000):
        at = draw.randrange(len(valid))
        text = valid[:at] + draw.choice(["", "0", "f", "-", "\u00e9", "9" * 21]) + valid[at + 1 :]
        with contextlib.suppress(InvalidRequest):
            fence = Fence.parse(text)
            assert repr(fence) == repr(Fence.parse(str(fence)))
            assert fence._token > 0
            accepted += 1
    assert 0 < accepted < 2000


# --- Cost ---


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("write", ["put", "transaction", "concurrent puts"])
def test_cycle_across_partitions_takes_at_most_twice_the_virtual_time(write, nodes):
    async def cycles(kv, key):
        for _ in range(20):
            async with kv.lock("{l}") as lock:
                await kv.get(key)
                if write == "transaction":
                    await put_in_block(kv, key, lock)
                else:
                    count = 1 if write == "put" else 8
                    await asyncio.gather(*(kv.put(key, "1", holding=lock) for _ in range(count)))

    async def program(process):
        loop, seconds = asyncio.get_running_loop(), {}
        async with process.client() as kv:
            for is_near in (True, False):
                key = await key_for(kv, is_near)
                await kv.put(key, "opens the session")
                started_at = loop.time()
                await cycles(kv, key)
                seconds[is_near] = loop.time() - started_at
        assert seconds[False] <= 2 * seconds[True]

    run_processes(program, partitions=4, nodes=nodes)


def test_release_that_overtakes_the_end_of_a_write_waits_for_no_tick():
    async def program(kv):
        other = (await kv.partition_of(await key_for(kv, False))).group
        loop, lock = asyncio.get_running_loop(), kv.lock("{l}")
        for _ in range(3):
            await lock.acquire()
            started_at = loop.time()
            async with fence_locked(kv, other, lock):
                releasing = asyncio.create_task(lock.release())
                await asyncio.sleep(0.01)
                assert not releasing.done(), "the write still protects the hold"
            await releasing
            assert loop.time() - started_at < QUIET_CONFIG.tick_ms / 1000 / 4
            assert not await lock.locked()

    run_client(program)


def test_write_to_a_locked_key_locks_its_fence_for_a_second_at_a_time():
    async def program(kv):
        caller, key = kv._caller, await key_for(kv, False)
        home, other = [(await kv.partition_of(k)).group for k in ("{l}", key)]
        identity = await new_identity(caller, home, asyncio.get_running_loop().time() + 3)
        part = wire.TransactionPart(reads=[wire.KeyRead(key=key.encode())])
        prepare = wire.Submission(prepare=wire.Prepare(transaction=identity, part=part))
        batch = wire.CommandBatch(submissions=[prepare])
        await caller.command(caller.dispatcher.route(other), batch, PREPARED, None)
        async with kv.lock("{l}") as lock:
            writing = asyncio.create_task(kv.increment(key, holding=lock, timeout=10))
            for _ in range(4):
                await asyncio.sleep(0.6)
                (fence,) = [one for one in await kv.transactions() if one.primary == other][:1]
                assert fence.remaining <= 1
            assert await writing == 1

    run_client(program)


@pytest.mark.parametrize("ending", ["release", "break", "close"])
def test_long_series_shares_transactions_and_does_not_keep_the_lock(ending):
    async def program(process):
        loop = asyncio.get_running_loop()
        async with process.client() as holder, process.client() as kv:
            key, lock = await key_for(kv, False), holder.lock("{l}")
            with unfenced():
                await lock.acquire()
            fence = lock.fence

            async def duration(writes):
                started_at = loop.time()
                for _ in range(writes):
                    await kv.increment(key, holding=fence)
                return loop.time() - started_at

            await duration(1)
            unshared = await duration(SERIES_TRANSACTIONS_MIN)
            assert await duration(SERIES_TRANSACTIONS_MIN) < 0.75 * unshared
            started_at = loop.time()
            if ending == "break":
                writing = asyncio.create_task(duration(10_000))
                await holder.break_lock("{l}", token=lock.token)
                count = await holder.increment(key, 0)
                with pytest.raises(LockLost):
                    await writing
                assert await holder.increment(key, 0) == count
            elif ending == "close":
                await kv.close()
            await lock.release()
            assert not await lock.locked()
            assert loop.time() - started_at < 0.5

    run_processes(program, partitions=4)
