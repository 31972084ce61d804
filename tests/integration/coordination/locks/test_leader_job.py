"""``run_as_leader``: one runner at a time, cancellation on loss, and campaigning again."""

import asyncio
import os
import socket
import sys
import threading

import pytest

from kvorum import Client, Locked, LockLost, TransactionAborted, Unavailable
from kvorum._recipes.locks import leader_job
from tests.kit.cluster import eventually


@pytest.fixture(autouse=True)
def short_pause(monkeypatch):
    monkeypatch.setattr(leader_job, "PAUSE_SECONDS", 0.01)


async def test_job_is_cancelled_on_loss_and_runs_again_with_a_new_token(kv, caplog):
    tokens, cancelled = [], []

    async def job(leadership):
        tokens.append(leadership.token)
        if len(tokens) == 2:
            raise Unavailable("no quorum")
        if len(tokens) == 3:
            return "done"
        try:
            await kv.revoke_lease((await kv.leases())[0].id)
            await asyncio.Event().wait()
        finally:
            cancelled.append(leadership.lost.is_set())

    assert await kv.run_as_leader("job", job, ttl=3) == "done"
    assert (cancelled, tokens) == ([True], sorted(set(tokens)))
    assert await kv.election("job").leader() is None
    assert "campaigning again" in caplog.text


async def test_only_one_job_runs_and_cancellation_hands_over(kv):
    started = asyncio.Queue()

    async def job(leadership):
        await started.put((await kv.election("job").leader()).value)
        await asyncio.Event().wait()

    calls = {
        name: asyncio.create_task(kv.run_as_leader("job", job, value=name)) for name in (b"a", b"b")
    }
    for _ in range(2):
        call = calls.pop(await started.get())
        assert started.empty()
        call.cancel()
        await asyncio.wait([call])
    assert await kv.election("job").leader() is None


@pytest.mark.parametrize("error", [ZeroDivisionError(), LockLost("another lock was lost")])
async def test_other_errors_end_the_call_after_resigning(kv, error):
    async def job(leadership):
        raise error

    with pytest.raises(type(error)):
        await kv.run_as_leader("job", job)
    assert await kv.election("job").leader() is None


def test_blocking_job_runs_again_after_it_returns_because_of_a_loss(cluster):
    with Client(cluster.endpoints) as kv:

        def job(leadership):
            runs = kv.increment("runs")
            if runs == 1:
                kv.revoke_lease(kv.leases()[0].id)
                assert leadership.lost.wait(timeout=30)
            return runs

        assert kv.run_as_leader("job", job, ttl=3) == 2


async def test_cancellation_ends_the_call_even_if_the_cleanup_meets_an_outage(kv):
    started, runs = asyncio.Event(), []

    async def job(leadership):
        runs.append(leadership.token)
        if len(runs) > 1:
            return
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            raise Unavailable("no quorum")

    call = asyncio.create_task(kv.run_as_leader("job", job))
    await started.wait()
    call.cancel()
    await asyncio.wait([call])
    assert (call.cancelled(), len(runs)) == (True, 1)
    assert await kv.election("job").leader() is None


async def test_outage_in_a_task_group_restarts_the_job_but_other_errors_do_not(kv):
    failures = [
        [Unavailable("no quorum"), TransactionAborted("timed out")],
        [Unavailable("no quorum"), ZeroDivisionError()],
    ]

    async def fail(error):
        raise error

    async def job(leadership):
        async with asyncio.TaskGroup() as tasks:
            for error in failures.pop(0):
                tasks.create_task(fail(error))

    with pytest.raises(ExceptionGroup) as raised:
        await kv.run_as_leader("job", job)
    assert raised.group_contains(ZeroDivisionError)


async def test_timeout_of_an_inner_lock_ends_the_call(kv):
    async def job(leadership):
        async with kv.lock("taken", timeout=0):
            pytest.fail("the lock is taken")

    async with kv.lock("taken"):
        with pytest.raises(Locked, match="held by others"):
            await kv.run_as_leader("job", job)


def test_blocking_job_exits_even_if_the_cleanup_meets_an_outage(cluster):
    runs = []

    def job(leadership):
        runs.append(leadership.token)
        if len(runs) == 1:
            try:
                sys.exit(3)
            finally:
                raise Unavailable("no quorum")

    with Client(cluster.endpoints) as kv:
        with pytest.raises(SystemExit, match="3"):
            kv.run_as_leader("job", job)
        assert kv.election("job").leader() is None


async def test_stop_ends_a_blocking_leader_and_a_waiting_candidate(cluster, kv):
    stops, runs = [threading.Event(), threading.Event()], []

    def run(stop):
        def job(_):
            runs.append(stop)
            return stop.wait(timeout=60)

        with Client(cluster.endpoints) as blocking:
            return blocking.run_as_leader("job", job, stop=stop)

    async def is_leading():
        return bool(runs)

    async def is_waiting():
        return len(await kv.leases()) == 2

    leader = asyncio.create_task(asyncio.to_thread(run, stops[0]))
    await eventually(is_leading, "the first process leads")
    candidate = asyncio.create_task(asyncio.to_thread(run, stops[1]))
    await eventually(is_waiting, "the second process campaigns")
    stops[1].set()
    assert await candidate is None
    shown = (await kv.election("job").leader()).value.decode()
    assert shown == f"{socket.gethostname()}, process {os.getpid()}"
    stops[0].set()
    assert await leader is True
    assert (runs, await kv.election("job").leader()) == ([stops[0]], None)


def test_blocking_job_is_fenced_in_the_calling_thread(blocking):
    def lead(leadership):
        runs.append(leadership.token)
        if len(runs) == 1:
            blocking.break_lock("fenced job", leadership.token)
        return blocking.increment("fenced runs")

    runs = []
    assert blocking.run_as_leader("fenced job", lead) == 1
    assert len(runs) == 2
    assert blocking.increment("fenced runs") == 2
