"""Lock keys in advance, so that a read-only transaction can succeed despite frequent writes.

A read-only transaction ends by validating that the keys it read are unchanged. This always fails if
the keys change faster than the transaction can read them. After several failures, the client
therefore locks the keys that the previous attempt read, and then starts the next attempt. A client
that has reserved the keys (see `ranges.reservation`) skips the locks.

The attempt is still validated, so it stays correct if a lock cannot be acquired or expires too
soon. If the client crashes, the cluster releases the locks automatically.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping

from kvorum._cleanup import async_cleanup_manager
from kvorum._io.caller import Caller
from kvorum._io.transaction_ids import new_identity
from kvorum._operations import INT64_MAX
from kvorum._transactions.global_read_lock import lock
from kvorum._transactions.three_phases import ThreePhaseCoordinator
from kvorum_proto.command_pb2 import TransactionPart


@async_cleanup_manager
async def early_locks(
    caller: Caller, parts: Mapping[int, TransactionPart], timeout: float
) -> AsyncGenerator[Callable[[], None]]:
    """Lock the reads in `parts` during the block, as far as the groups accept the requests.

    Yield a function that releases the locks before the block ends.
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
            caller.send_decision(primary, coordinator.last_message())

    try:
        await lock(caller, coordinator.messages(), timeout)
        yield release
    finally:
        release()


def unvalidated_part(part: TransactionPart) -> TransactionPart:
    """Return a part that locks the keys that `part` has read, even if their values have changed."""
    # A lock request is a prepare request, so the node validates each range by its revision and by
    # its number of keys. The maximum revision disables the first check, but the second check always
    # runs. The request therefore fails if the number of keys in a range has changed, for example
    # because a key that was read has been deleted.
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
