"""Early locks for read-only transactions on frequently written keys.

A read-only transaction is validated at its end, which always fails if the keys change faster than
they can be read. After several failures it therefore locks the keys of its last attempt before
reading them again. Validation still decides the outcome, so these locks may be missing or expire
early. A group releases them automatically if the client goes away.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager

from kvorum._io.caller import Caller
from kvorum._operations import INT64_MAX
from kvorum._transactions.global_read_lock import lock
from kvorum._transactions.round import new_identity, send_last_message
from kvorum._transactions.three_phases import ThreePhaseCoordinator
from kvorum_proto.command_pb2 import TransactionPart


@asynccontextmanager
async def early_locks(
    caller: Caller, parts: Mapping[int, TransactionPart], timeout: float
) -> AsyncIterator[Callable[[], None]]:
    """Try to lock the keys that a transaction has read, before its commit begins. Other clients
    cannot write the locked keys during the `async with` block.

    `parts` has the transaction's reads and writes for each Raft group.

    Yields a function that releases the locks early.
    """
    primary = min(parts)
    deadline = asyncio.get_running_loop().time() + timeout
    identity = await new_identity(caller, primary, deadline)
    unvalidated = {group: unvalidated_part(part) for group, part in parts.items()}
    coordinator = ThreePhaseCoordinator(identity, unvalidated)  # only its first phase is used
    are_held = True

    def release() -> None:
        nonlocal are_held
        if are_held:
            are_held = False
            send_last_message(caller, primary, coordinator.last_message())

    try:
        await lock(caller, coordinator.messages(), timeout)
        yield release
    finally:
        release()


def unvalidated_part(part: TransactionPart) -> TransactionPart:
    """Return a request that locks the keys that a transaction has read in one Raft group, so that
    the next attempt can read them without conflicts.

    `part` lists those reads. The request succeeds even if values have changed since they were read.
    It fails if a key that was read has appeared or disappeared, or if a scanned range now has a
    different number of keys.
    """
    # A node validates a range by its revision and by its number of keys. The maximum revision
    # disables the first check, but the second check always runs.
    unvalidated = TransactionPart()
    for read in part.reads:
        unvalidated.scans.add(
            key=read.key,
            range_end=read.key + b"\x00",
            revision=INT64_MAX,
            count=1 if read.mod_revision else 0,
        )
    for scan in part.scans:
        unvalidated.scans.add(
            key=scan.key, range_end=scan.range_end, revision=INT64_MAX, count=scan.count
        )
    return unvalidated
