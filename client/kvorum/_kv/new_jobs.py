"""The options of new jobs, and the interface through which a transaction adds one."""

from typing import Protocol, runtime_checkable

from kvorum._errors import InvalidRequest, LimitExceeded
from kvorum._io.caller import Caller
from kvorum._operations import as_bytes, as_delay_ms
from kvorum._types import Bytes, Duration
from kvorum_proto.command_pb2 import JobOptions
from kvorum_proto.wire.queue_keys import NAME_BYTES_MAX


@runtime_checkable
class AnyQueue(Protocol):
    """The part of `_recipes.queues.queue.Queue` that a transaction uses."""

    def _prefix_for(self, caller: Caller) -> bytes: ...


def job_options(delay: Duration, group: Bytes | None, key: Bytes | None) -> JobOptions:
    options = JobOptions(delay_ms=as_delay_ms(delay))
    if group is not None:
        if options.delay_ms:
            raise InvalidRequest(
                "a job of a group cannot have a delay, which would hold up the whole group; omit "
                "one of them"
            )
        options.group = _as_name(group, "group")
    if key is not None:
        options.key = _as_name(key, "key")
    return options


def _as_name(name: Bytes, parameter: str) -> bytes:
    encoded = as_bytes(name, parameter)
    if not encoded:
        raise InvalidRequest(f"{parameter} is empty; pass None for a job without one")
    if len(encoded) > NAME_BYTES_MAX:
        raise LimitExceeded(
            f"{parameter} has {len(encoded)} bytes, but the limit is {NAME_BYTES_MAX}; use a hash "
            "of it"
        )
    return encoded
