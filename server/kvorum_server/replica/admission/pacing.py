"""Rejects valid commands that would get more than their share of the leader."""

from kvorum_proto.command_pb2 import INVALID_REQUEST, Result
from kvorum_server.kv.commands.ttl_pacing import TtlPacing
from kvorum_server.replica.admission.parsing import ParsedBatch
from kvorum_server.replica.batching import Admitted
from kvorum_server.replica.rejections import error_result


def only_renewals(admitted: Admitted) -> Admitted:
    """Return `admitted` unchanged if it only renews leases, or else reject all its commands.

    A batch that its client marks as urgent has higher overload limits, which only renewals may use.
    """
    if all(
        submission.WhichOneof("command") == "lease_keep_alive"
        for submission in admitted.submissions
    ):
        return admitted
    rejection = error_result(
        INVALID_REQUEST,
        "a batch marked as urgent may contain only LeaseKeepAlive commands; send other commands in "
        "a normal batch",
    )
    ids = admitted.ids + admitted.rejected_ids
    rejections = [rejection] * len(admitted.ids) + admitted.rejections
    return Admitted([], [], b"", ids, rejections)


def paced(admitted: Admitted, pacing: TtlPacing, connection: int) -> Admitted:
    """Return `admitted` without the commands that `pacing` rejects because keys with a TTL are
    written faster than they expire.
    """
    parsed = ParsedBatch(admitted.submissions, tuple(admitted.ids), admitted.encoded)
    for position, submission in enumerate(admitted.submissions):
        error = pacing.admit(submission, connection)
        if error is not None:
            parsed.reject(position, Result(error=error).SerializeToString())
    rest = parsed.admitted()
    rest.rejected_ids += admitted.rejected_ids
    rest.rejections += admitted.rejections
    return rest
