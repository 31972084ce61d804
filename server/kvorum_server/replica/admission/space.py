"""Decides which commands may run on a full disk or over the storage quota."""

from collections.abc import Iterable, Iterator

from kvorum_proto.command_pb2 import Operation, Submission, Txn
from kvorum_proto.wire.queue_keys import STEM

MOVED_BYTES_MAX = 1024
"""The largest value that ``_is_move`` accepts. It is enough for a job's last error message."""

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
    if command == "claim":
        return not is_quota_only
    if command != "txn":
        return command not in FREEING_COMMANDS
    for branch in _alternatives(submission.txn):
        growing = list(_growing(branch))
        if growing and not (is_quota_only and _is_move(branch, growing)):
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


def _is_move(branch: Iterable[Operation], growing: list[Operation]) -> bool:
    """Return whether `branch` only changes the state of jobs, for example from delayed to waiting.

    Such a branch replaces each key that it deletes with at most two small ones.
    """
    deleted_keys = sum(operation.delete.key.startswith(STEM) for operation in branch)
    puts_left = 2 * deleted_keys
    for operation in growing:
        put = operation.put
        increment = operation.increment
        # A consumer that returns a job unprocessed decrements the job's count of deliveries.
        if increment.key.startswith(STEM) and increment.by < 0:
            continue
        is_small = len(put.value) <= MOVED_BYTES_MAX and not (put.sequential or put.ignore_value)
        if not (puts_left and is_small and put.key.startswith(STEM)):
            return False
        puts_left -= 1
    return True
