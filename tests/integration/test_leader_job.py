"""``run_as_leader``: one runner at a time, cancellation on loss, and campaigning again."""

import asyncio

import pytest

from kvorum import Client, LockLost, Unavailable
from kvorum._recipes import leader_job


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
