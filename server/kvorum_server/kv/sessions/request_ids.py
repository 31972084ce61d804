"""Request ids: exactly-once execution without a session.

Sessions suit long-lived clients. A client that sends a single request, in any language and through
any node, attaches a ``RequestId`` instead. The group stores the id with the result, including
errors. Only LOCKED and FENCE_LOST are not stored, because a retry must then run the command again,
in the second case without that fence.

Log time is divided into periods of ``request_id_retention_ms``. An id is looked up in the current
and the previous period, so it is retained for between one and two periods.

The ids and results are in the storage engine. Only their total size is kept in memory.
"""

from typing import Final

from kvorum_proto.command_pb2 import ErrorCode, RequestId, Result, StoredLimits, Submission
from kvorum_server.cluster_limits import RAISE_REMEDY
from kvorum_server.config.options import Config
from kvorum_server.kv.rejection import ERROR_TAG, Rejection, encoded_error, text_bytes
from kvorum_server.kv.rows import REQUEST_BYTES, REQUEST_PERIOD, encoded_owner
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import Table, table_end, table_prefix

ID_BYTES_MAX: Final = 64
DIGEST_BYTES: Final = 16

UNCOUNTED_TEXT: Final = b"\xf8\x7f\x01"
"""Precedes a stored error whose text is not in the total size, so that its expiry subtracts what
was added. It is an unused field of ``Result``.
"""

COMMANDS = frozenset({"put", "delete", "delete_range", "increment", "txn"})
"""The commands that may have a request id."""

EXPIRY_ROWS: Final = 1024
"""The maximum number of expired ids that one entry deletes. Deletion keeps up with new ids, because
``entry_commands_max`` is at most 1024.
"""

REUSED = encoded_error(
    ErrorCode.REQUEST_ID_REUSED,
    "this request id was already used for a different command; nothing was applied; choose a new "
    "id",
)
FULL = encoded_error(
    ErrorCode.REQUEST_IDS_FULL,
    "the group's storage for request ids is full (request_ids_bytes_max); nothing was applied; "
    f"try again later or without a request id, or {RAISE_REMEDY}",
)

UNSTORED_ERRORS: Final = (ErrorCode.LOCKED, ErrorCode.FENCE_LOST, ErrorCode.FROZEN)
"""A retry after one of these errors runs the command again."""


def check_request(submission: Submission, arm: str | None) -> None:
    """Raise Rejection if the request id of `submission` is malformed or not allowed there."""
    request = submission.request
    if submission.session:
        raise Rejection(
            ErrorCode.INVALID_REQUEST,
            "a command cannot have both a session and a request id; set only one of them",
        )
    if arm not in COMMANDS:
        raise Rejection(
            ErrorCode.INVALID_REQUEST,
            (
                f"{arm} does not accept a request id; only put, delete, delete_range, increment "
                "and txn do"
            ),
        )
    if not 1 <= len(request.id) <= ID_BYTES_MAX:
        raise Rejection(
            ErrorCode.LIMIT_EXCEEDED,
            f"a request id must have 1 to {ID_BYTES_MAX} bytes, not {len(request.id)}",
        )
    if len(request.digest) != DIGEST_BYTES:
        raise Rejection(
            ErrorCode.MALFORMED,
            f"the digest (content hash) that accompanies a request id must have {DIGEST_BYTES} "
            f"bytes, not {len(request.digest)}",
        )


def _name(request: RequestId, user: int) -> bytes:
    """Return the name of a request's row. Different users may send the same request id.

    A name with a user is longer than any request id, so a client cannot craft an id that matches
    another user's row.
    """
    return _id_prefix(request) + encoded_owner(user) if user else request.id


def _id_prefix(request: RequestId) -> bytes:
    return request.id.ljust(ID_BYTES_MAX, b"\0") + bytes([len(request.id)])


def _result_in(row: bytes) -> bytes:
    return row[DIGEST_BYTES:].removeprefix(UNCOUNTED_TEXT)


class RequestIds:
    """The results of recent requests, by request id.

    Call ``begin_entry`` and ``finish_entry`` around each entry, and ``find`` and ``keep`` around
    each command.
    """

    __slots__ = (
        "_base_period",
        "_base_stamp",
        "_bytes",
        "_bytes_max",
        "_end",
        "_first",
        "_overlay",
        "_period",
        "_prefix",
        "_retention_ms",
        "_written",
    )

    def __init__(self, space: int, overlay: Overlay, config: Config) -> None:
        self._overlay = overlay
        self._prefix = table_prefix(space, Table.REQUEST)
        self._end = table_end(space, Table.REQUEST)
        self._retention_ms = config.request_id_retention_ms
        self._bytes_max = config.request_ids_bytes_max
        self._first = self._row_key(0, b"")
        """All rows before this key are deleted, so the next search for expired ids starts here."""
        self._period = self._base_period = self._base_stamp = 0
        """The current period, and the number and start of the period in which the limits were last
        raised.
        """
        row = overlay.get(self._prefix)
        self._bytes: int = 0 if row is None else REQUEST_BYTES.unpack(row)[0]
        self._written = self._bytes
        """The total size as it is stored in its row."""

    @property
    def size_bytes(self) -> int:
        """The size that counts towards ``request_ids_bytes_max``."""
        return self._bytes

    def set_limits(self, config: Config, stored: StoredLimits) -> None:
        """Switch to raised limits. The current period keeps its number and becomes longer."""
        self._retention_ms = config.request_id_retention_ms
        self._bytes_max = config.request_ids_bytes_max
        self._base_period = stored.request_period
        self._base_stamp = stored.request_period_start

    def begin_entry(self, stamp: int) -> None:
        """Start an entry, and delete a limited number of expired ids."""
        self._period = self._base_period + (stamp - self._base_stamp) // self._retention_ms
        before = self._row_key(max(0, self._period - 1), b"")  # the previous period is kept too
        if not self._bytes or self._first >= before:
            return
        removed = []
        for key, row in self._overlay.scan(self._first, before):
            removed.append(key)
            self._bytes -= self._size(key, row)
            if len(removed) == EXPIRY_ROWS:
                before = key
                break
        for key in removed:
            self._overlay.delete(key)
        self._first = before

    def find(self, request: RequestId, user: int = 0) -> bytes | None:
        """Return the stored result of `request`, or an encoded error if its id was used for a
        different command or the table is full. Return None if the command should run.
        """
        # Also look for a result stored without a user, because auth may have been enabled since the
        # first attempt.
        names = (_name(request, user), request.id) if user else (request.id,)
        for name in names:
            for period in (self._period, self._period - 1):
                row = self._overlay.get(self._row_key(period, name)) if period >= 0 else None
                if row is not None:
                    return _result_in(row) if row.startswith(request.digest) else REUSED
        # Auth may have been disabled since the first attempt. The result is then stored under a
        # user id that the retry no longer carries.
        if not user and (result := self._result_of_any_user(request)) is not None:
            return result
        return FULL if self._bytes >= self._bytes_max else None

    def _result_of_any_user(self, request: RequestId) -> bytes | None:
        id_prefix = _id_prefix(request)
        after = id_prefix[:-1] + bytes([id_prefix[-1] + 1])  # sorts after this id with any user
        for period in range(max(0, self._period - 1), self._period + 1):
            start, end = self._row_key(period, id_prefix), self._row_key(period, after)
            for _, row in self._overlay.scan(start, end):
                if row.startswith(request.digest):
                    return _result_in(row)
        return None

    def keep(self, request: RequestId, result: bytes, user: int = 0) -> None:
        if Result.FromString(result).error.code in UNSTORED_ERRORS:
            return
        key = self._row_key(self._period, _name(request, user))
        row = request.digest + self._stored_form(result)
        self._overlay.put(key, row)
        self._bytes += self._size(key, row)

    def _stored_form(self, result: bytes) -> bytes:
        return UNCOUNTED_TEXT + result if result.startswith(ERROR_TAG) else result

    def finish_entry(self) -> None:
        if self._bytes != self._written:
            self._overlay.put(self._prefix, REQUEST_BYTES.pack(self._bytes))
            self._written = self._bytes

    def _row_key(self, period: int, name: bytes) -> bytes:
        return self._prefix + REQUEST_PERIOD.pack(period) + name

    def _size(self, key: bytes, row: bytes) -> int:
        size = len(key) - len(self._prefix) + len(row)
        if row.startswith(UNCOUNTED_TEXT, DIGEST_BYTES):
            size -= text_bytes(_result_in(row))
        return size

    def check_invariants(self) -> None:
        rows = self._overlay.scan(self._row_key(0, b""), self._end)
        assert self._bytes == sum(self._size(key, row) for key, row in rows), (
            "the total size is wrong"
        )
        assert self._bytes == self._written, "an entry is in progress"
