"""Pause writes in all groups, so that a backup can read all groups at the same moment.

The pause is implemented as a three-phase commit that locks all keys and writes nothing:

1. Prepare: each group locks all its keys, as soon as no other transaction is committing there.
   The backup then opens its snapshots.
2. Pre-commit: each group confirms that it still holds its lock. This check is needed because a
   group automatically releases a lock that is held too long. If all groups confirm, nothing was
   written while the snapshots were opened.
3. Commit: the groups release their locks.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from kvorum._core.results import LEASE_KEEP_ALIVE
from kvorum._errors import KvorumError, Locked, TransactionAborted
from kvorum._io.caller import Caller
from kvorum._io.transaction_ids import new_identity
from kvorum._kv.ranges.reservation import HOLD_SECONDS_MIN, Reservation, hold_seconds_for
from kvorum._transactions.coordinator import Answers
from kvorum._transactions.round import send_round
from kvorum._transactions.three_phases import ThreePhaseCoordinator
from kvorum_proto.command_pb2 import CommandBatch, Submission, TransactionOutcome, TransactionPart

HOLD_ROUNDS = 16
"""How long a backup may pause writes, as a multiple of the measured latency of one write.

Within this time, the backup must wait for running transactions, lock every group, and open a TLS
connection and a snapshot for each group. `hold_seconds_for` applies a minimum and a maximum.
"""

PAUSE_SECONDS = 0.002
"""The delay before retrying a lock request that conflicted with another transaction's lock."""


@asynccontextmanager
async def global_read_lock(
    caller: Caller, groups: Sequence[int], timeout: float
) -> AsyncIterator[None]:
    """Pause all writes to `groups` during the block.

    Raises `Locked` if other transactions keep holding locks. Raises `TransactionAborted` after the
    block if a group released the lock early; the caller must then discard its reads and retry.
    """
    # Two samples, because the first may include opening connections and sessions.
    round_seconds = min([await _round_trip(caller, groups, timeout) for _ in range(2)])
    hold_seconds = hold_seconds_for(HOLD_ROUNDS * round_seconds)
    primary = groups[0]
    lifetime = max(timeout, hold_seconds)
    clock = caller.environment.clock
    deadline = asyncio.get_running_loop().time() + lifetime
    until = clock() + lifetime  # unlike the loop's clock, this one runs during a suspend
    parts = {group: TransactionPart(everything=True) for group in groups}
    # A group does not abort a prepared transaction while its reservation is in force.
    reservation = Reservation(caller, parts)
    identity = await new_identity(caller, primary, deadline, reservation.ticket)
    coordinator = ThreePhaseCoordinator(identity, parts)
    try:
        reservation.announce(hold_seconds)
        coordinator.answered(await lock(caller, coordinator.messages(), timeout, hold_seconds))
        yield
        if clock() >= until:
            raise TransactionAborted(
                "the backup took too long to start: it pauses writes until every partition has a "
                "snapshot, and the time limit for that pause expired; start the backup again"
            )
        coordinator.answered(await send_round(caller, coordinator.messages(), timeout))
    finally:
        reservation.release()
        caller.send_decision(primary, coordinator.last_message())


async def _round_trip(caller: Caller, groups: Sequence[int], timeout: float) -> float:
    """Return the seconds that it takes to commit a no-op in all `groups` concurrently."""
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    calls = []
    for group in groups:
        batch = CommandBatch()
        batch.submissions.add().lease_keep_alive.SetInParent()
        route = caller.dispatcher.route(group)
        calls.append(caller.start_command(route, batch, LEASE_KEEP_ALIVE, timeout))
    await caller.finish_all(calls)
    return loop.time() - started_at


async def lock(
    caller: Caller,
    messages: dict[int, Submission],
    timeout: float,
    hold_seconds: float = HOLD_SECONDS_MIN,
) -> Answers:
    """Send each group its prepare request, and retry briefly while other transactions hold locks.

    `hold_seconds` is how long the caller expects a granted lock to last. No retry starts after 40%
    of that time, so that the caller can still use the locks that were granted first.
    """
    loop = asyncio.get_running_loop()
    give_up_at = loop.time() + 0.4 * hold_seconds

    async def lock_group(group: int) -> TransactionOutcome | KvorumError:
        while True:
            response = (await send_round(caller, {group: messages[group]}, timeout))[group]
            if not isinstance(response, Locked) or loop.time() >= give_up_at:
                return response
            await asyncio.sleep(PAUSE_SECONDS)

    responses = await asyncio.gather(*map(lock_group, messages))
    return dict(zip(messages, responses, strict=True))
