"""A client that stalls for longer than its TTL is notified of the loss, for every recipe.

A block that stalls its event loop, or a stopped process, cannot be notified during the stall. The
end of the block is the last chance to report that another client may have held the resource.
"""

import asyncio
import logging
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncIterator

import pytest

from kvorum import AsyncClient, InvalidRequest, LeaseLost, LockLost, WrongLoop, testing
from kvorum._io.environment import Environment
from kvorum._io.transaction_ids import new_identity
from kvorum._transactions.round import send_round
from kvorum_cli.commands import lock as lock_command
from kvorum_cli.exits import Stop
from kvorum_proto.command_pb2 import Decide, Prepare, Submission
from kvorum_proto.runtime.clock import boot_time
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, eventually

TTL = 30.0

SLEEPER = """
import sys
from kvorum import Client
with Client(sys.argv[1]) as kv:
    with kv.lock("a", ttl=1) as held:
        print("inside", flush=True)
        sys.stdin.readline()
        print(held.lost.is_set(), flush=True)
"""


class Clock:
    """A boot-time clock that tests can advance to simulate a blocked event loop."""

    ahead = 0.0

    def __call__(self) -> float:
        return boot_time() + self.ahead

    def block(self) -> None:
        """Advance the clock by more than one TTL."""
        self.ahead += 1.5 * TTL


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def sleeper(cluster: Cluster, clock: Clock) -> AsyncClient:
    """Return a client that reads the time from `clock`, so that a test can simulate a pause."""

    class Sleeper(AsyncClient):
        _environment = Environment(clock=clock)

    return Sleeper(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS)


@pytest.fixture
async def kv(sleeper: AsyncClient) -> AsyncIterator[AsyncClient]:
    async with sleeper:
        yield sleeper


def everything(kv: AsyncClient) -> dict[str, object]:
    return {
        "lock": kv.lock("a", ttl=TTL),
        "permit": kv.semaphore("a", permits=2, ttl=TTL).permit(),
        "reader": kv.read_write_lock("a", ttl=TTL).read(),
        "leadership": kv.election("a", ttl=TTL).campaign(),
        "lease": kv.lease(ttl=TTL),
        "job": kv.queue("a", ttl=TTL).take(),
        "barrier": kv.double_barrier("a", parties=1, ttl=TTL),
    }


async def test_blocked_event_loop_raises_the_loss_on_exit(kv: AsyncClient, clock: Clock) -> None:
    await kv.queue("a").put("a job")
    await kv.get("a")
    taken = everything(kv)
    for context in taken.values():
        await context.__aenter__()  # type: ignore[attr-defined]
    assert not [name for name, one in taken.items() if one.lost.is_set()]  # type: ignore[attr-defined]
    clock.block()
    for name, one in taken.items():
        assert one.lost.is_set(), name  # type: ignore[attr-defined]
        assert not getattr(one, "held", False), name
        with pytest.raises((LockLost, LeaseLost), match="could not be renewed"):
            await one.__aexit__(None, None, None)  # type: ignore[attr-defined]


@pytest.mark.parametrize("name", ["lock", "lease"])
async def test_loss_is_visible_while_it_is_logged(kv, clock, monkeypatch, name):
    """Other threads run during a log handler, and must not see the resource as held."""
    held = everything(kv)[name]
    seen = asyncio.Queue()
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: seen.put_nowait(held.lost.is_set())
    await held.__aenter__()
    monkeypatch.setattr(logging.getLogger("kvorum"), "handlers", [handler])
    clock.block()
    assert await seen.get()


async def test_break_that_a_renewal_finds_after_a_command_is_reported(kv, clock):
    async def run():
        async with lock_command.taken(kv.lock("a", ttl=TTL), "the lock") as lock:
            await kv.break_lock("a", lock.token)
            clock.ahead += TTL / 3
            await lock.lost.wait()

    with pytest.raises(Stop, match="was broken"):
        await run()


async def test_expiry_after_a_command_is_not_reported(kv, clock):
    async with lock_command.taken(kv.lock("a", ttl=TTL), "the lock") as lock:
        clock.block()
    assert lock.lost.is_set()


def test_stopped_process_detects_its_lost_lock(cluster: Cluster) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", SLEEPER, cluster.endpoints],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "inside\n"
        process.send_signal(signal.SIGSTOP)
        threading.Event().wait(1.5)
        process.send_signal(signal.SIGCONT)
        output, errors = process.communicate("\n")
        assert output == "True\n"
        assert "LockLost: " in errors.splitlines()[-1]


async def test_releasing_a_lost_lock_does_not_affect_the_next_holder(
    cluster: Cluster, kv: AsyncClient, clock: Clock
) -> None:
    """Task A loses a reentrant lock that it has entered twice, and task B then acquires it.

    B uses one of A's lock objects, and must still hold the lock after A leaves its blocks.
    """

    async with cluster.client() as other_client:
        outer, inner = (kv.lock("shared", ttl=TTL, reentrant=True) for _ in range(2))
        lost, taken, notified = asyncio.Event(), asyncio.Event(), asyncio.Event()

        async def lose() -> None:
            async with outer:
                try:
                    async with inner:
                        clock.block()
                        (lease,) = await kv.leases()
                        await kv.revoke_lease(lease.id)
                        lost.set()
                        await taken.wait()
                finally:
                    notified.set()

        async def take() -> None:
            await lost.wait()
            async with inner:
                taken.set()
                await notified.wait()
                assert inner.held
                assert not await other_client.lock("shared").try_acquire()

        loss, fine = await asyncio.gather(lose(), take(), return_exceptions=True)
        assert isinstance(loss, LockLost)
        assert fine is None


async def test_lost_lock_must_be_released_before_reacquiring(kv: AsyncClient, clock: Clock) -> None:
    async with asyncio.timeout(20):
        lock = kv.lock("anew", ttl=TTL)
        await lock.acquire()
        clock.block()
        with pytest.raises(LockLost, match="release it first"):
            await lock.acquire()
        await lock.release()
        async with lock:
            assert not lock.lost.is_set()


async def test_lost_lease_must_be_exited_before_reentering(kv: AsyncClient, clock: Clock) -> None:
    lease = kv.lease(ttl=TTL)
    await lease.__aenter__()
    clock.block()
    await lease.lost.wait()
    with pytest.raises(InvalidRequest, match="is already in use"):
        await lease.__aenter__()
    with pytest.raises(LeaseLost):
        await lease.__aexit__(None, None, None)
    async with lease:
        assert not lease.lost.is_set()


def test_a_loss_from_an_earlier_loop_does_not_stop_the_renewals(
    sleeper: AsyncClient, clock: Clock
) -> None:
    asyncio.run(sleeper.lock("old", ttl=TTL).acquire())

    async def wait_for_renewal() -> None:
        async with sleeper, sleeper.lock("new", ttl=3 * TTL) as lock:
            clock.block()

            async def is_renewed() -> bool:
                return lock.remaining > 2 * TTL

            await eventually(is_renewed, "the new lock is renewed")

    asyncio.run(wait_for_renewal())


async def test_releasing_a_lock_on_another_loop_is_rejected(kv: AsyncClient) -> None:
    async with kv.lock("loops", ttl=TTL) as lock:
        with pytest.raises(WrongLoop):
            await asyncio.to_thread(asyncio.run, lock.release())
        assert lock.held


def test_release_that_fails_in_an_outage_is_repeated_in_the_next_loop() -> None:
    with testing.Cluster(1) as cluster:
        (node,) = cluster.nodes
        kv = cluster.async_client(timeout=2)

        async def release_in_outage() -> None:
            async with kv.lock("job", ttl=600):
                node.kill()

        async def is_free() -> bool:
            return not await kv.lock("job").locked()

        asyncio.run(release_in_outage())
        node.start()
        asyncio.run(eventually(is_free, "the lock is free"))
        asyncio.run(kv.close())


def test_decision_that_fails_in_an_outage_is_repeated_in_the_next_loop() -> None:
    with testing.Cluster(1, partitions=2) as cluster:
        (node,) = cluster.nodes
        kv = cluster.async_client(timeout=20)

        async def abort_in_outage() -> None:
            group = (await kv.partition_of("key")).group
            primary = 3 - group
            deadline = asyncio.get_running_loop().time() + 55
            identity = await new_identity(kv._caller, primary, deadline)
            prepare = Prepare(transaction=identity)
            prepare.part.writes.add().put.key = b"key"
            await send_round(kv._caller, {group: Submission(prepare=prepare)}, 20)
            node.kill()
            abort = Decide(transaction=identity, participants=[group])
            kv._caller.send_decision(primary, Submission(decide=abort))

        async def resume_in_outage() -> None:
            kv._caller.connections.check_loop()
            assert not kv._caller.connections.background_calls, "the loop can end without waiting"

        asyncio.run(abort_in_outage())
        asyncio.run(resume_in_outage())
        node.start()
        assert asyncio.run(kv.increment("key")) == 1
        asyncio.run(kv.close())
