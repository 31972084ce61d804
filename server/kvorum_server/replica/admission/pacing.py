"""Rejects valid commands that would get more than their share of the leader."""

from kvorum_proto.command_pb2 import INVALID_REQUEST, Result
from kvorum_server.kv.commands.ttl_pacing import TtlPacing
from kvorum_server.replica.admission.parsing import ParsedBatch
from kvorum_server.replica.rejections import error_result


def require_renewals(parsed: ParsedBatch) -> None:
    """Reject all remaining commands, unless they only renew leases.

    A batch that its client marks as urgent has higher overload limits, which only renewals may use.
    """
    if all(
        position in parsed.results or submission.WhichOneof("command") == "lease_keep_alive"
        for position, submission in enumerate(parsed.submissions)
    ):
        return
    rejection = error_result(
        INVALID_REQUEST,
        "a batch marked as urgent may contain only LeaseKeepAlive commands; send other commands in "
        "a normal batch",
    )
    remaining = [position for position in range(len(parsed.ids)) if position not in parsed.results]
    parsed.reject_first(dict.fromkeys(remaining, rejection))


def pace(parsed: ParsedBatch, pacing: TtlPacing) -> None:
    """Reject the commands that add keys with a TTL faster than such keys expire."""
    results: dict[int, bytes] = {}
    for position, submission in enumerate(parsed.submissions):
        if position not in parsed.results:
            error = pacing.admit(submission, parsed.connection)
            if error is not None:
                results[position] = Result(error=error).SerializeToString()
    parsed.reject_first(results)
