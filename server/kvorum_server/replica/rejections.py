"""Encodes the errors with which a replica rejects requests."""

from typing import Final

from kvorum_proto.command_pb2 import BUSY, UNAVAILABLE, Error, ErrorCode, Result
from kvorum_server.replica.base import ReplicaBase

DRAIN_MS: Final = 250
"""An estimate of the time that a node needs to process a full request queue."""

RETRY_MS_MIN, RETRY_MS_MAX = 20, 2000


def error_result(code: ErrorCode, message: str, **details: str | int) -> bytes:
    error = Error(code=code, message=message, **details)  # type: ignore[arg-type]
    return Result(error=error).SerializeToString()


def retry_after_ms(backlog: float) -> int:
    """Return the retry delay after BUSY, which is about the time that the node needs for its queued
    work. `backlog` is that work as a multiple of the queue limit.

    >>> [retry_after_ms(backlog) for backlog in (0.0, 0.5, 1.0, 3.0, 1000.0)]
    [20, 125, 250, 750, 2000]
    """
    return max(RETRY_MS_MIN, min(RETRY_MS_MAX, int(DRAIN_MS * backlog)))


def busy_result(pause_ms: int) -> bytes:
    return error_result(BUSY, "the node is overloaded; try again shortly", retry_after_ms=pause_ms)


def not_leader_result(replica: ReplicaBase) -> bytes:
    return replica.not_leader().SerializeToString()


def check_replica(replica: ReplicaBase, *, needs_leader: bool) -> bytes | None:
    """Return an encoded error if this replica cannot serve requests."""
    if replica.stopping:
        return error_result(UNAVAILABLE, "the node is stopping; try another node")
    if needs_leader and not replica.is_leader:
        return not_leader_result(replica)
    if replica.awaits_first_copy:
        reason = "the restored data is still being copied to the other nodes"
        return error_result(BUSY, reason, retry_after_ms=DRAIN_MS)
    return None


def check_load(requests: int, requests_max: int) -> bytes | None:
    """Return BUSY if `requests`, which includes the new ones, exceeds `requests_max`."""
    return busy_result(retry_after_ms(requests / requests_max)) if requests > requests_max else None
