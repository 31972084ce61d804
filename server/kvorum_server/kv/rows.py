"""The stored row formats of a partition.

::

    current   escaped key             -> version | summary
    large     escaped key             -> version
    history   escaped key, revision   -> pointer | inline version | tombstone
    event     last revision, chunk    -> stamp, then (previous, key, version)*
    session   session, entry index    -> stamp, acknowledged_below, (sequence, result)*, owner?
    lease     lease                   -> ttl, deadline, ending, private, owner?
    lease_key lease, escaped key      -> ""
    prepared  transaction             -> stamp, Prepare
    phase     transaction             -> Phase
    request   period, request id      -> digest, result        request "" -> bytes of all others
    decided   not_after, transaction  -> outcome, stamp, primary, groups that have not finished
    meta      ""                      -> MetaRow        meta "cleared" -> the cleanup cursor

A *version* is a header followed by the value. The header holds the create and mod revisions, the
version number, the lease, and the chunk and offset of the event. A current row and its event
contain the same bytes, encoded once. A delete creates an event with version number 0 and no value.
A *summary* is the start of a header; it refers to a version in the large table (see
``large_values``).

A value is stored at most twice: as the current version and in its entry's event row. When it is
superseded, a *history* row is written with a pointer into that event row and the superseding
revision. An entry's events are keyed by its last revision, so the event row is the first one at or
after the version's revision; chunk and offset then locate the bytes. Before compaction deletes an
event row that a readable version needs, it copies the version *inline* into the history row (see
``compaction``).

An *owner* is the number of the user that created a session or lease. It is absent if there was no
authenticated user.

Integers are big-endian so that they sort correctly. A golden file tests these formats.
"""

import enum
import struct

CHUNK_BYTES = 64 * 1024
"""Maximum size of an event row. A larger event gets its own row."""

VERSION = struct.Struct(">qqqqHI")
"""The header of a stored value: create and mod revision, version, lease, event chunk and offset."""

SUMMARY = struct.Struct(">qqqq")
"""The first fields of ``VERSION``: create revision, mod revision, version number and lease."""

EVENT = struct.Struct(">qII")
"""The header of an event: replaced revision (0 = none), key length and version length."""

EVENT_ROW = struct.Struct(">Q")
"""The header of an event row: the log time of its entry, in milliseconds."""

EVENT_KEY = struct.Struct(">qH")
"""The key of an event row: the last revision that its log entry wrote, and the chunk number."""

REVISION = struct.Struct(">q")

POINTER = struct.Struct(">BqHI")
"""A history row that points to an event: kind, superseding revision, event chunk and offset."""

SESSION_KEY = struct.Struct(">QQ")
"""The key of a session row: the session id and the index of the log entry that wrote it."""

SESSION_ROW = struct.Struct(">QQI")
"""The header of a session row: log time, lowest unacknowledged sequence, number of results."""

SESSION_RESULT = struct.Struct(">QI")
"""The header of a result in a session row: its sequence number and length."""

LEASE_ID = struct.Struct(">Q")
"""The id of a lease, in the keys of both its tables."""

LEASE_ROW = struct.Struct(">qq??")
"""A lease row: TTL and deadline (ms), whether it is being deleted, whether it serves one key."""

OWNER = struct.Struct(">Q")
"""The optional suffix of a session or lease row: the number of the user that owns it."""

PREPARED_ROW = struct.Struct(">Q")
"""The header of a prepared transaction's row: the log time at which it took its locks.

The Prepare message follows, with its increments resolved to puts.
"""

DECIDED_KEY = struct.Struct(">Q16s")
"""The key of a transaction outcome: deadline (log time, ms) and id, so the oldest sorts first."""

DECIDED_ROW = struct.Struct(">BQI")
"""The header of a transaction outcome: outcome, log time of the decision, deciding group.

A PARTICIPANT follows for each group that has not finished.
"""

PARTICIPANT = struct.Struct(">I")

REQUEST_PERIOD = struct.Struct(">Q")
"""The key prefix of a stored request id: log time divided by ``request_id_retention_ms``."""

REQUEST_BYTES = struct.Struct(">Q")
"""The total size of the stored requests."""

REVISION_MAX = 2**63 - 1


class HistoryKind(enum.IntEnum):
    """The first byte of a stored past version of a key, which identifies its format. The numbers of
    this enum are written to disk, so they must never change.
    """

    POINTER = 0
    INLINE = 1
    TOMBSTONE = 2


INLINE = bytes((HistoryKind.INLINE,))
TOMBSTONE = bytes((HistoryKind.TOMBSTONE,))


def owner_in(row: bytes, end: int) -> int:
    """Return the owner's user id from `row`, a stored session or lease. The id is an optional last
    field at the byte offset `end`. Return 0 (no owner) if the field is absent.
    """
    return int(OWNER.unpack_from(row, end)[0]) if len(row) > end else 0


def encoded_owner(owner: int) -> bytes:
    """Encode `owner`, the numeric id of a user, as the last field of a stored value. The id 0 (no
    owner) is encoded as empty bytes.
    """
    return OWNER.pack(owner) if owner else b""


def mod_revision(version: bytes) -> int:
    """Return the revision at which a key was last modified, read from its stored record
    `version`.
    """
    revision: int = REVISION.unpack_from(version, 8)[0]
    return revision


def events(row: bytes) -> "list[tuple[int, bytes, bytes]]":
    """Return the watch events in the stored value `row` in order, each as (previous revision, key,
    encoded key version).
    """
    found = []
    offset = EVENT_ROW.size
    while offset < len(row):
        previous, key_bytes, version_bytes = EVENT.unpack_from(row, offset)
        key_start = offset + EVENT.size
        version_start = key_start + key_bytes
        offset = version_start + version_bytes
        found.append((previous, row[key_start:version_start], row[version_start:offset]))
    assert offset == len(row), "the event row is truncated"
    return found


def is_tombstone(version: bytes) -> bool:
    """Return whether an event's `version` records a deletion."""
    number: int = REVISION.unpack_from(version, 16)[0]
    return number == 0
