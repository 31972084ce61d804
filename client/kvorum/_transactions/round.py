"""Send the messages of one commit phase to several groups, and collect the responses.

The coordinators (`coordinator`, `three_phases`) choose the messages and interpret the responses.
Only a prepare needs a session, because the other messages are idempotent.
"""

import asyncio
from collections.abc import Mapping

from kvorum._core.call import CommandCall, Request, response_lost
from kvorum._core.results import DECIDED, PREPARED, RECOVERED
from kvorum._errors import InvalidRequest, KvorumError, TransactionAborted
from kvorum._io.caller import Caller, Pending
from kvorum._transactions.coordinator import Answers
from kvorum_proto.command_pb2 import (
    CommandBatch,
    Submission,
    TransactionOutcome,
)


async def send_round(caller: Caller, messages: Mapping[int, Submission], timeout: float) -> Answers:
    """Send each group its message. Return as soon as all have responded or one has failed."""
    responses: dict[int, TransactionOutcome | KvorumError] = {}
    calls: dict[int, Pending[TransactionOutcome]] = {}
    for group, message in messages.items():
        try:
            calls[group] = _start(caller, group, message, timeout)
        except KvorumError as error:
            responses[group] = error
    futures = [future for _, future in calls.values()]
    try:
        if futures and not responses:
            await asyncio.wait(futures, return_when=asyncio.FIRST_EXCEPTION)
    finally:
        for group, (call, future) in calls.items():
            if future.cancel():  # it was still pending
                caller.give_up(call)
            else:
                failure = future.exception()
                assert failure is None or isinstance(failure, KvorumError), (
                    "calls raise only KvorumError"
                )
                responses[group] = (
                    future.result() if failure is None else _effective_error(call, failure)
                )
    return responses


def _effective_error(call: Request, failure: KvorumError) -> KvorumError:
    """Return the error to report for `failure`, allowing for earlier copies of `call`."""
    if not (isinstance(call, CommandCall) and call.maybe_applied):
        return failure
    message = call.batch.submissions[0]
    if isinstance(failure, TransactionAborted) and message.HasField("decide"):
        # The outcome is unknown: an earlier copy may have committed, and its record may have been
        # deleted since.
        return response_lost(call, str(failure))
    return failure


def _start(
    caller: Caller, group: int, message: Submission, timeout: float
) -> Pending[TransactionOutcome]:
    route = caller.dispatcher.route(group)
    batch = CommandBatch(submissions=[message])
    if message.HasField("prepare"):
        # Only a session can detect a duplicate prepare that arrives after the transaction ended.
        if not caller.dispatcher.has_sessions:
            raise InvalidRequest(
                "an operation on several partitions needs a client with sessions (server-side "
                "records that detect duplicate requests), but this client has sessions disabled; "
                "create the client without sessions=False"
            )
        return caller.start_command(route, batch, PREPARED, timeout)
    decoder = DECIDED
    if message.HasField("pre_commit"):
        decoder = PREPARED
    elif message.HasField("recover"):
        decoder = RECOVERED
    return caller.start_idempotent(route, batch, decoder, timeout)
