"""Logs slow requests with a breakdown of their latency."""

from collections.abc import Sequence
from typing import Final

from google.protobuf.message import Message

from kvorum_proto.command_pb2 import (
    Decide,
    Operation,
    Prepare,
    Query,
    Reserve,
    Submission,
    TransactionPart,
    Txn,
    Validate,
)
from kvorum_proto.text.shorten import shorten
from kvorum_server.events import Served
from kvorum_server.types import OperatorLog

LINES_PER_SECOND: Final = 5
"""A rate limit, so that a node on which every request is slow does not flood its log."""


class SlowRequests:
    """Logs requests that take at least ``limit_seconds``. A limit of 0 disables the log."""

    def __init__(self, limit_seconds: float, log: OperatorLog) -> None:
        self._limit_seconds = limit_seconds
        self._log = log
        self._second = 0
        self._lines = 0
        self._suppressed = 0

    def check(self, answered: tuple[Served, ...], now: float) -> None:
        if self._limit_seconds:
            for served in answered:
                if now - served.arrived_at >= self._limit_seconds:
                    self._log_request(served, now)

    def _log_request(self, served: Served, now: float) -> None:
        if int(now) != self._second:
            self._second = int(now)
            self._lines = 0
        self._lines += 1
        if self._lines > LINES_PER_SECOND:
            self._suppressed += 1
            return
        details: dict[str, int] = {"requests": served.count} if served.count > 1 else {}
        if self._suppressed:
            details["untold"] = self._suppressed
            self._suppressed = 0
        self._log.warning(
            "slow request",
            operation=served.operation,
            group=served.group,
            key=key_of(served.example),
            ms=_ms(now - served.arrived_at),
            **{f"{name}_ms": _ms(seconds) for name, seconds in stages(served, now).items()},
            **details,
        )


def stages(served: Served, now: float) -> dict[str, float]:
    """Return the seconds that a request spent in each stage, by stage name.

    A write has four stages: ``queue`` (the wait before processing), ``disk`` (the leader's log
    write), ``peers`` (the further wait for a quorum) and ``apply`` (the remaining time).

    A read has two stages: ``peers`` (the wait until the replica may serve the read) and ``read``
    (the remaining time).

    If a stage was not measured, its time is included in the next stage.
    """
    agreed_at = served.agreed_at or served.taken_at
    if isinstance(served.example, Query):
        return {"peers": agreed_at - served.arrived_at, "read": now - agreed_at}
    # A quorum of followers may be faster than the leader's own disk.
    durable_at = min(served.durable_at or served.taken_at, agreed_at)
    return {
        "queue": served.taken_at - served.arrived_at,
        "disk": durable_at - served.taken_at,
        "peers": agreed_at - durable_at,
        "apply": now - agreed_at,
    }


def key_of(example: Submission | Query) -> str:
    """Return the first key or range start in a request, shortened for the log, or "".

    >>> from kvorum_proto.command_pb2 import Get, Put
    >>> key_of(Query(get=Get(key=b"orders/7"))), key_of(Submission(put=Put(key=b"\\xff")))
    ('orders/7', '\\\\xff')
    """
    if isinstance(example, Query):
        about = example.WhichOneof("query")
    else:
        about = example.WhichOneof("command")
    key = _first_key(getattr(example, about)) if about else b""
    return shorten(key.decode("utf-8", "backslashreplace"))


def _first_key(request: Message) -> bytes:
    parts: Sequence[Message]
    match request:
        case Txn():
            parts = [*request.compares, *request.success, *request.failure]
        case TransactionPart():
            parts = [*request.writes, *request.reads, *request.scans]
        case Prepare() | Decide() | Validate() | Reserve():
            parts = [request.part]
        case Operation():
            parts = [value for _, value in request.ListFields()]
        case _:
            return getattr(request, "key", b"") or getattr(request, "queue", b"")
    return next(filter(None, map(_first_key, parts)), b"")


def _ms(seconds: float) -> float:
    return round(1000 * seconds, 1)
