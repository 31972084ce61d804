"""Requests under a name of their own: applied once for all who bring it, without a session.

A session belongs to one client that lives on. Who sends a single request, from whatever language
and through whatever node, names it instead (``RequestId``), and the group remembers the name with
what it has answered. Refusals are answers, too; only who has met a lock is to try again.

Log time is cut into periods of ``request_id_retention_ms``. A name is looked for in the present
period and in the one before, so it is known for one period at least and for two at most; what is
older goes, some rows an entry. Nothing is kept in memory but how many bytes there are.
"""

from kvorum_proto.command_pb2 import ErrorCode, RequestId, Result, Submission
from kvorum_server.config import Config
from kvorum_server.kv.refusal import Refusal, refused
from kvorum_server.kv.rows import REQUEST_BYTES, REQUEST_PERIOD, encoded_owner
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import Table, table_end, table_prefix

FIRST_LEVEL = 3
"""The feature level from which on groups remember request ids."""

ID_BYTES_MAX = 64
DIGEST_BYTES = 16

COMMANDS = frozenset({"put", "delete", "delete_range", "increment", "txn"})
"""What may come under a request id."""

EXPIRY_ROWS = 1024
"""An entry removes so many old rows at most; it cannot add more."""

REUSED = refused(
    ErrorCode.REQUEST_ID_REUSED,
    "another command came under this request id before; nothing was applied; choose a new id",
)
FULL = refused(
    ErrorCode.REQUEST_IDS_FULL,
    "the group remembers as many requests as request_ids_bytes_max allows; nothing was applied; "
    "try again later, or without a request id",
)


def check_request(submission: Submission, arm: str | None) -> None:
    """Raises Refusal when a command cannot have the request id that it comes with."""
    request = submission.request
    if submission.session:
        raise Refusal(ErrorCode.INVALID_REQUEST, "a command has a session or a request id")
    if arm not in COMMANDS:
        raise Refusal(ErrorCode.INVALID_REQUEST, f"{arm} takes no request id")
    if not 1 <= len(request.id) <= ID_BYTES_MAX:
        raise Refusal(
            ErrorCode.LIMIT_EXCEEDED,
            f"a request id has 1 to {ID_BYTES_MAX} bytes, not {len(request.id)}",
        )
    if len(request.digest) != DIGEST_BYTES:
        raise Refusal(ErrorCode.MALFORMED, f"the digest of a request has {DIGEST_BYTES} bytes")


def _name(request: RequestId, user: int) -> bytes:
    """Under which a request is remembered. That of a user is longer than any id, so that no id
    leads to what somebody else was answered.
    """
    return _stem(request) + encoded_owner(user) if user else request.id


def _stem(request: RequestId) -> bytes:
    """What the names of all users for one id begin with; its last byte is the length of the id."""
    return request.id.ljust(ID_BYTES_MAX, b"\0") + bytes([len(request.id)])


class RequestIds:
    """What a group remembers. ``begin_entry``, then find and keep, then ``finish_entry``."""

    __slots__ = (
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
        """No row stands before it. A hint: the engine need not pass what was removed again."""
        self._period = 0
        row = overlay.get(self._prefix)
        self._bytes: int = 0 if row is None else REQUEST_BYTES.unpack(row)[0]
        self._written = self._bytes

    def begin_entry(self, stamp: int) -> None:
        """Starts an entry: what was remembered for long enough goes first."""
        self._period = stamp // self._retention_ms
        before = self._row_key(max(0, self._period - 1), b"")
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
        """What to answer without applying anything; None: apply it and ``keep`` the answer. Each
        user has names of its own, and those from before anybody was asked.
        """
        for name in (_name(request, user), request.id) if user else (request.id,):
            for period in (self._period, self._period - 1):
                row = self._overlay.get(self._row_key(period, name)) if period >= 0 else None
                if row is not None:
                    return row[DIGEST_BYTES:] if row.startswith(request.digest) else REUSED
        if not user and (answer := self._answer_to_any_user(request)) is not None:
            return answer
        return FULL if self._bytes >= self._bytes_max else None

    def _answer_to_any_user(self, request: RequestId) -> bytes | None:
        """Who repeats a request after rights have ceased to count is nobody in particular."""
        stem = _stem(request)
        after = stem[:-1] + bytes([stem[-1] + 1])
        for period in range(max(0, self._period - 1), self._period + 1):
            start, end = self._row_key(period, stem), self._row_key(period, after)
            for _, row in self._overlay.scan(start, end):
                if row.startswith(request.digest):
                    return row[DIGEST_BYTES:]
        return None

    def keep(self, request: RequestId, result: bytes, user: int = 0) -> None:
        """Remembers the answer, unless it only says that the command has to come again."""
        if Result.FromString(result).error.code == ErrorCode.LOCKED:
            return
        key = self._row_key(self._period, _name(request, user))
        row = request.digest + result
        self._overlay.put(key, row)
        self._bytes += self._size(key, row)

    def finish_entry(self) -> None:
        """Writes down how much there is."""
        if self._bytes != self._written:
            self._overlay.put(self._prefix, REQUEST_BYTES.pack(self._bytes))
            self._written = self._bytes

    def _row_key(self, period: int, name: bytes) -> bytes:
        return self._prefix + REQUEST_PERIOD.pack(period) + name

    def _size(self, key: bytes, row: bytes) -> int:
        return len(key) - len(self._prefix) + len(row)

    def check_invariants(self) -> None:
        """The number of bytes is that of the rows; raises AssertionError if not."""
        rows = self._overlay.scan(self._row_key(0, b""), self._end)
        assert self._bytes == sum(self._size(key, row) for key, row in rows), "no byte is forgotten"
        assert self._bytes == self._written, "invariants hold between entries"
