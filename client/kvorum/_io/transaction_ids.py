"""Create the ids of transactions."""

import asyncio

from kvorum._errors import KvorumError, LimitExceeded, TransactionAborted
from kvorum._io.caller import Caller
from kvorum_proto.command_pb2 import TransactionId
from kvorum_proto.wire.transaction_ids import NUMBER_BYTES

LIFETIME_SECONDS_MAX = 30.0
"""The longest life of a commit attempt, and therefore of the locks of a crashed client."""
LOG_TIME_ERROR_SECONDS = 1.0
"""The allowance for the error of two estimates of a log time."""


async def new_identity(
    caller: Caller,
    primary: int,
    deadline: float,
    ticket: bytes = b"",
    *,
    lifetime: float = LIFETIME_SECONDS_MAX,
) -> TransactionId:
    """Return the id of a new commit attempt.

    The attempt expires at the event loop time `deadline`, or after `lifetime` seconds if that
    is sooner. The id starts with `ticket`, by which nodes recognize the attempt's reservation.
    """
    loop = asyncio.get_running_loop()
    log_time = await caller.log_time(primary, max(0.0, deadline - loop.time()))
    lifetime = max(0.0, min(deadline - loop.time(), lifetime, LIFETIME_SECONDS_MAX))
    return TransactionId(
        number=ticket + caller.environment.randomness.randbytes(NUMBER_BYTES - len(ticket)),
        primary=primary,
        not_after=log_time + int(lifetime * 1000),
    )


async def abort_if_log_time_went_back(
    caller: Caller, identity: TransactionId, deadline: float, error: LimitExceeded
) -> None:
    """Raise `TransactionAborted` in place of the primary's `error` if `identity` now expires later
    than `new_identity` intended for `deadline`.

    If all replicas of an idle primary crash, its log time resumes from its last entry. The primary
    then finds a valid timeout too long.
    """
    remaining = max(0.0, deadline - asyncio.get_running_loop().time())
    try:
        log_time = await caller.log_time(identity.primary, remaining)
    except KvorumError:
        return
    lifetime = min(remaining, LIFETIME_SECONDS_MAX) + LOG_TIME_ERROR_SECONDS
    if identity.not_after > log_time + lifetime * 1000:
        raise TransactionAborted(
            "the transaction was aborted because a partition restarted during the commit; "
            "nothing was written, so it is safe to retry"
        ) from error
