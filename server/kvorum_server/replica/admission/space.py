"""Decides which commands may run on a full disk or over the storage quota."""

from collections.abc import Iterable, Iterator

from kvorum_proto.command_pb2 import ChangeJobs, EndJob, Operation, Submission, Txn
from kvorum_server.kv.commands.queues.release_0_9 import is_move

FREEING_COMMANDS = frozenset(
    {
        "delete",
        "delete_range",
        "compact",
        "session_open",
        "session_close",
        "lease_revoke",
        "lease_keep_alive",
        "recover",
        "pre_commit",
        "confirm",
        "drop",
        "finish",
        "settle",
        "forget",
        "freeze",
    }
)
"""The commands that are accepted on a full disk: they free space, renew leases, end transactions,
start or end a freeze, or manage the sessions that a client needs to delete keys.
"""


def needs_space(submission: Submission, is_quota_only: bool) -> bool:
    """Return whether `submission` must be rejected while space is short.

    If only the quota is exceeded, the disk still has space for the writes that drain a queue.
    """
    command = submission.WhichOneof("command")
    if command in ("prepare", "decide"):
        # Aborts and the locks of a backup have no writes.
        return bool(list(_growing(getattr(submission, command).part.writes)))
    if command == "end_job" and submission.end_job.outcome == EndJob.FINISHED:
        return False
    if command == "change_jobs" and submission.change_jobs.action == ChangeJobs.REMOVE:
        return False
    if command in ("claim", "end_job", "change_jobs"):
        return not is_quota_only
    if command != "txn":
        return command not in FREEING_COMMANDS
    for branch in _alternatives(submission.txn):
        growing = list(_growing(branch))
        if growing and not (is_quota_only and is_move(branch, growing)):
            return True
    return False


def _alternatives(txn: Txn) -> Iterator[Iterable[Operation]]:
    """Yield the branches of an if-elif-else chain of txns, of which only one runs."""
    yield txn.success
    if len(txn.failure) == 1 and txn.failure[0].HasField("txn"):
        yield from _alternatives(txn.failure[0].txn)
    else:
        yield txn.failure


def _growing(operations: Iterable[Operation]) -> Iterator[Operation]:
    """Yield the operations that may add data, also from both branches of nested txns."""
    for operation in operations:
        kind = operation.WhichOneof("operation")
        if kind == "txn":
            yield from _growing((*operation.txn.success, *operation.txn.failure))
        elif kind != "range" and kind not in FREEING_COMMANDS:
            yield operation
