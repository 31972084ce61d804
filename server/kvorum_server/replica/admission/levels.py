"""Rejects the commands that need a higher feature level than the cluster has."""

from kvorum_proto.command_pb2 import UNAVAILABLE, Error, Submission
from kvorum_proto.levels import (
    EXPIRING_KEYS_LEVEL,
    FENCED_COMMANDS_LEVEL,
    REQUEST_IDS_LEVEL,
    RETRYING_QUEUES_LEVEL,
    WRITE_OPTIONS_LEVEL,
    level_rejection,
)
from kvorum_proto.wire.txns import has_shared_appends, has_write_options


def check_level(submission: Submission, level: int) -> Error | None:
    """Return an error if `submission` needs a feature level above `level`."""
    if level < REQUEST_IDS_LEVEL and not submission.session and submission.HasField("request"):
        return _needs_level("a request id", REQUEST_IDS_LEVEL, level)
    if level < EXPIRING_KEYS_LEVEL and submission.remove_user.keep_leases:
        return _needs_level("keeping the keys of a removed user", EXPIRING_KEYS_LEVEL, level)
    if level < FENCED_COMMANDS_LEVEL and submission.HasField("within"):
        return _needs_level("a fenced command", FENCED_COMMANDS_LEVEL, level)
    # None of the checks below requires a higher level than this one.
    if level >= RETRYING_QUEUES_LEVEL:
        return None
    part = submission.prepare.part if submission.HasField("prepare") else submission.decide.part
    if level < WRITE_OPTIONS_LEVEL and has_write_options(part):
        return _needs_level("a TTL, lease or job in a transaction", WRITE_OPTIONS_LEVEL, level)
    if has_shared_appends(part):
        return _needs_level("a shared append", RETRYING_QUEUES_LEVEL, level)
    return None


def _needs_level(action: str, needed: int, level: int) -> Error:
    return Error(code=UNAVAILABLE, message=level_rejection(action, needed, level))
