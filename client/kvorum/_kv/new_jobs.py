"""The options of new jobs, and the interface through which a transaction adds one."""

from typing import Protocol, runtime_checkable

from kvorum._errors import InvalidRequest, LimitExceeded
from kvorum._io.caller import Caller
from kvorum._kv.levels import require_level
from kvorum._operations import as_bytes, as_delay_ms
from kvorum._types import Bytes, Duration
from kvorum_proto.command_pb2 import JobOptions
from kvorum_proto.levels import JOB_COMMANDS_LEVEL
from kvorum_proto.wire.queue_keys import NAME_BYTES_MAX


@runtime_checkable
class AnyQueue(Protocol):
    """The part of `_recipes.queues.queue.Queue` that a transaction uses."""

    def _prefix_for(self, caller: Caller) -> bytes: ...


def job_options(
    delay: Duration,
    group: Bytes | None,
    key: Bytes | None,
    remember: Duration | None,
    *,
    has_keys: bool = False,
) -> JobOptions:
    options = JobOptions(delay_ms=as_delay_ms(delay))
    if group is not None:
        if options.delay_ms:
            raise InvalidRequest(
                "a job of a group cannot have a delay, which would hold up the whole group; omit "
                "one of them"
            )
        options.group = as_job_name(group, "group")
    if key is not None:
        options.key = as_job_name(key, "key")
    if remember is not None:
        if key is None and not has_keys:
            raise InvalidRequest("remember applies to a job's key; give a key too")
        options.remember_ms = as_delay_ms(remember, "remember")
        if not options.remember_ms:
            raise InvalidRequest(f"remember is {remember}; it must be above 0, or None")
    return options


async def require_keys_level(caller: Caller, queue: bytes, timeout: Duration | None) -> None:
    """Reject a job with a key below level 10, at which the node could drop its value."""
    await require_level(caller, JOB_COMMANDS_LEVEL, "a job with a key", queue, timeout)


def as_job_name(name: Bytes, parameter: str) -> bytes:
    encoded = as_bytes(name, parameter)
    if not encoded:
        raise InvalidRequest(f"{parameter} is empty; pass None for a job without one")
    if len(encoded) > NAME_BYTES_MAX:
        raise LimitExceeded(
            f"{parameter} has {len(encoded)} bytes, but the limit is {NAME_BYTES_MAX}; use a hash "
            "of it"
        )
    return encoded
