"""Wait for the jobs that a committed transaction appends to queues."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from kvorum._core.results import RECOVERED
from kvorum._errors import KvorumError
from kvorum._io.caller import Caller
from kvorum._io.loop_thread import close_as_error
from kvorum_proto.command_pb2 import PENDING, CommandBatch, TransactionId


async def until_appended(
    caller: Caller, identity: TransactionId, groups: Iterable[int], deadline: float
) -> None:
    """Wait until `groups` have applied the committed transaction `identity`.

    With `TransactionPart.shares_appends`, a group accepts other jobs for a queue while the
    transaction is prepared, unless they have the same job group or key. This wait keeps the
    application's next job from starting first. Errors are ignored, because the transaction has
    committed, and jobs without a group have no strict order.
    """
    loop = asyncio.get_running_loop()
    for group in groups:
        is_pending = True
        attempts = 0
        with suppress(KvorumError), close_as_error(caller):
            while is_pending and (seconds := deadline - loop.time()) > 0:
                if attempts:
                    await caller.back_off(attempts, seconds)
                attempts += 1
                batch = CommandBatch()
                batch.submissions.add().recover.transaction.CopyFrom(identity)
                call = caller.start_idempotent(
                    caller.dispatcher.route(group), batch, RECOVERED, seconds
                )
                is_pending = await caller.finish(call) == PENDING
