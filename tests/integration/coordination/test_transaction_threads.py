"""The writes of a blocking transaction run in the calling threads."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count

import pytest

from kvorum import JSON, Client, ClientClosed, InvalidRequest, UnknownOutcome
from kvorum._io.transaction_ids import new_identity
from kvorum._kv.leases.lease_keeper import wait_for_key_deletion
from kvorum._kv.leases.revocations import Revocations
from kvorum._kv.ranges.reservation import make_way
from kvorum._transactions.appends import until_appended
from kvorum._transactions.round import send_round
from kvorum._transactions.three_phases import ThreePhaseCoordinator
from tests.unit.client.interrupts import each_interrupt

THREADS = 4


def test_plain_read_in_the_calling_thread_can_release_the_reservation(cluster):
    with Client(cluster.endpoints) as kv:
        for client in (kv, kv.typed(JSON)):
            assert client.run_transaction(lambda _: make_way.get()) is not None
    assert make_way.get() is None


def test_commit_during_writes_of_threads_includes_every_accepted_write(cluster, request):
    interval, started = sys.getswitchinterval(), threading.Barrier(THREADS + 1, timeout=60)
    request.addfinalizer(lambda: sys.setswitchinterval(interval))
    sys.setswitchinterval(1e-5)

    def add_until_commit(transaction):
        for accepted in count():
            if accepted == 1000:
                started.wait()
            try:
                transaction.increment("sum of threads")
            except InvalidRequest:
                break
        return accepted

    with Client(cluster.endpoints, timeout=60) as kv, ThreadPoolExecutor(THREADS) as pool:
        with kv.transaction() as transaction:
            counts = pool.map(add_until_commit, [transaction] * THREADS)
            started.wait()
        assert int(kv.get("sum of threads").value) == sum(counts)


def test_blocking_transaction_commits_while_a_generator_is_in_a_nested_block(cluster):
    def keys(transaction):
        with transaction:
            yield "key of a generator"

    with Client(cluster.endpoints, timeout=60) as kv:
        with kv.transaction() as transaction:
            generator = keys(transaction)
            transaction.put(next(generator), "")
        assert kv.get("key of a generator") is not None
        generator.close()


def test_close_during_the_wait_for_committed_jobs_raises_no_error(cluster):
    async def wait():
        caller = kv._original._caller
        loop = asyncio.get_running_loop()
        deadline = loop.time() + 60
        group = (await caller.table("transaction", None)).groups[0]
        undecided = await new_identity(caller, group, deadline)
        loop.call_later(0.3, kv.close)
        await until_appended(caller, undecided, [group], deadline)

    with Client(cluster.endpoints, timeout=60) as kv:
        kv._thread.run(wait)


def test_close_during_the_wait_for_revoked_keys_raises_no_error(cluster):
    async def revoke():
        caller, transaction = kv._original._caller, kv._original.transaction()
        loop = asyncio.get_running_loop()
        await transaction.__aenter__()
        await transaction.get("leased")
        parts = transaction._parts.by_group(await caller.table("transaction", None))
        (group,) = parts
        identity = await new_identity(caller, group, loop.time() + 30)
        # This locks the key until the node aborts the transaction after `transaction_patience_ms`.
        await send_round(caller, ThreePhaseCoordinator(identity, parts).messages(), 60)
        await Revocations(caller).start(group, lease)
        loop.call_later(0.2, kv.close)
        await wait_for_key_deletion(caller, lease, [group], 60)

    with Client(cluster.endpoints, timeout=60) as kv:
        lease = kv.grant_lease(ttl=60)
        kv.put("leased", "", lease=lease)
        kv._thread.run(revoke)


def test_close_between_the_transactions_of_a_revert_raises_unknown_outcome(cluster):
    with Client(cluster.endpoints, timeout=60) as kv:
        point = kv.restore_point()
        kv.put_many({f"{{reverted}}{number}": "" for number in range(501)})
        plan = kv.revert(prefix="{reverted}", to=point, dry_run=True)
        with pytest.raises(UnknownOutcome, match="500 of 501"):
            kv.apply_revert(plan, progress=lambda _: kv.close())


def test_signal_handler_can_close_the_client_during_a_write(cluster):
    def write(transaction):
        with transaction._original._writing:  # where a signal can interrupt `put`
            kv.close()

    with Client(cluster.endpoints) as kv, pytest.raises(ClientClosed):
        kv.run_transaction(write)


def test_interrupted_write_does_not_block_the_event_loop(cluster):
    with Client(cluster.endpoints, timeout=60) as kv, ThreadPoolExecutor(1) as pool:
        queue = kv.queue("interrupted write")
        queue.put("")
        with queue.take() as job:
            transaction = kv.transaction().__enter__()
            with transaction._original._writing:
                transaction.finish(job)
                commit = pool.submit(transaction.__exit__, None, None, None)
                while not transaction._original._is_over:
                    kv.get("key")
                kv.get("key")
                assert not commit.done()
            commit.result()
        assert queue.size() == 0


def test_interrupted_write_does_not_block_the_commit(cluster):
    leaks = []
    with Client(cluster.endpoints, timeout=60) as kv, kv.transaction() as transaction:
        # Only the second simulated signal can raise inside the instruction that enters a `with`.
        for location in each_interrupt(lambda: transaction.put("k", ""), lambda: None, twice=True):
            with suppress(RuntimeError):  # the lock is free
                transaction._original._writing.release()
                leaks.append(location)
    assert not leaks
