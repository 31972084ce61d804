"""The formats in which a partition's data is stored in the storage engine.

The data is divided into tables of rows. Each line below shows a table, the key of its rows and
their value. ``*`` marks a repeated part, and ``?`` an optional one::

    current   escaped key             -> version | summary
    large     escaped key             -> version
    value     revision, escaped key   -> value
    history   escaped key, revision   -> pointer | inline version | tombstone
    event     last revision, chunk    -> stamp, (previous, key, version)*, trailer?
    session   session, entry index    -> stamp, acknowledged_below, (sequence, result)*, owner?
    lease     lease                   -> ttl, deadline, ending, private, owner?
    lease_key lease, escaped key      -> ""
    prepared  transaction             -> stamp, Prepare
    phase     transaction             -> Phase
    request   period, request id      -> digest, result
    request   ""                      -> total size in bytes of the other request rows
    decided   not_after, transaction  -> outcome, stamp, primary, groups that have not finished
    meta      ""                      -> MetaRow
    meta      "cleared"               -> cleanup cursor
    meta      "freeze"                -> epoch (see ``kvorum_server/freeze.py``)
    meta      "hidden"                -> revision (see ``versions/undo_history.py``)
    meta      "limits"                -> StoredLimits
    meta      "renewed"               -> stamp of the last keep-alive of a private lease
    meta      "sweep"                 -> CommandBatch with the rest of a large delete

Private leases have three tables of their own (see ``sessions/ttl_index.py``).

Terms in the list above:

* *Last revision* is the highest revision that an entry created.
* An *event* is a change to one key, as delivered to watches. *Previous* is the revision of the
  value that the change replaced. It is negated if that value has a row in the value table.
* For the *trailer*, see ``versions/timeline.py`` and ``versions/event_details.py``.
* A *chunk* is one row of the event table. The events of one entry are packed into one or more
  numbered chunks.
* A *version* is a header (``VERSION``) followed by a key's value. The *version counter* in the
  header is etcd's ``version`` field.
* A *summary* holds only the first four fields of that header. It is the current row of a large
  value that was written at feature level 5. A large value written at a later level is in the value
  table, and its versions hold only a *reference* to it (see ``versions/large_values.py``).
* An *owner* is the id of the user that created a session or lease. It is absent if there was no
  authenticated user.
* *acknowledged_below* is the sequence number below which a session's client has received all
  results.
* A *digest* is a hash of a command. It detects the reuse of a request id for a different command.
* ``Prepare``, ``Phase`` and ``MetaRow`` are the types that hold a prepared transaction, the
  progress of a three-phase commit, and the partition's metadata.
* A *period* is a stamp divided by ``request_id_retention_ms``, until that limit is raised (see
  ``RequestIds.set_limits``).
* The *cleanup cursor* records how far compacted history has been deleted.

A current row and its event contain identical copies of the version, unless the row is a summary. A
delete creates an event with version counter 0 and no value, and a *tombstone* in the history table.

A small value is stored twice: as the current version and in its event. When the value is
replaced, its history row normally holds only a *pointer* to that event (``POINTER``).

Following a pointer takes two steps, because event rows are keyed by the last revision of their
entry. First, scan the event table from the revision that wrote the value. The first row found
belongs to the entry that wrote the value. Second, read the event at the pointer's chunk number and
offset within that entry.

Compaction may need to delete an event whose value is still readable. The pointer is then first
replaced with an *inline* copy of the version (see ``versions/compaction.py``).

Integers are big-endian so that they sort correctly. A golden file tests these formats.
"""

import enum
import struct
from typing import Final

CHUNK_BYTES: Final = 64 * 1024
"""The size limit of an event row. A larger event is stored alone in its row."""

VERSION: Final = struct.Struct(">qqqqHI")
"""A version's header: create revision, mod revision, version counter, lease id, and the chunk and
byte offset of the event that wrote it.
"""

SUMMARY: Final = struct.Struct(">qqqq")

EVENT: Final = struct.Struct(">qII")
"""An event's header: previous revision (0 if none), key length, and length of the new version."""

EVENT_ROW: Final = struct.Struct(">Q")
"""An event row's header: the entry's stamp, plus ``HAS_TRAILER`` if the row ends with a trailer and
its length.
"""

HAS_TRAILER: Final = 1 << 63
TRAILER_LENGTH: Final = struct.Struct(">I")

EVENT_KEY: Final = struct.Struct(">qH")

REVISION: Final = struct.Struct(">q")

STAMP: Final = struct.Struct(">Q")

POINTER: Final = struct.Struct(">BqHI")
"""A pointer: ``HistoryKind.POINTER``, the revision that replaced the value, and the chunk and byte
offset of its event.
"""

SESSION_KEY: Final = struct.Struct(">QQ")

SESSION_ROW: Final = struct.Struct(">QQI")
"""A session row's header: stamp, ``acknowledged_below`` and the number of results."""

SESSION_RESULT: Final = struct.Struct(">QI")
"""The header of each result in a session row: its sequence number and its length."""

LEASE_ID: Final = struct.Struct(">Q")

LEASE_ROW: Final = struct.Struct(">qq??")
"""A lease row: TTL (ms), deadline, and whether the lease is ending and private."""

TTL_INDEX: Final = struct.Struct(">QQ")
"""The key of a ``TtlIndex`` row: (deadline, lease id) or (owner, lease id). The row with the key
(0, owner) in the table of owners holds the number of that owner's indexed leases.
"""

TTL_COUNT: Final = struct.Struct(">Q")

OWNER: Final = struct.Struct(">Q")

PREPARED_ROW: Final = struct.Struct(">Q")
"""A prepared row's header: the stamp of the entry that acquired the locks. The ``Prepare`` message
follows, with each increment replaced by a put of its result.
"""

DECIDED_KEY: Final = struct.Struct(">Q16s")

DECIDED_ROW: Final = struct.Struct(">BQI")
"""A decided row's header: outcome, stamp and primary. The groups that have not confirmed the
outcome follow, each packed with ``PARTICIPANT``.
"""

PARTICIPANT: Final = struct.Struct(">I")

REQUEST_PERIOD: Final = struct.Struct(">Q")

REQUEST_BYTES: Final = struct.Struct(">Q")

REVISION_MAX: Final = 2**63 - 1


class HistoryKind(enum.IntEnum):
    """The first byte of a history row. The numbers are stored, so they must never change."""

    POINTER = 0
    INLINE = 1
    TOMBSTONE = 2


INLINE: Final = bytes((HistoryKind.INLINE,))
TOMBSTONE: Final = bytes((HistoryKind.TOMBSTONE,))


def owner_in(row: bytes, end: int) -> int:
    """Return the owner at the offset `end` of a session or lease row, or 0 if it has none."""
    return int(OWNER.unpack_from(row, end)[0]) if len(row) > end else 0


def encoded_owner(owner: int) -> bytes:
    return OWNER.pack(owner) if owner else b""


def mod_revision(version: bytes) -> int:
    # The mod revision is the second field of `VERSION`.
    revision: int = REVISION.unpack_from(version, 8)[0]
    return revision


def events_end(row: bytes) -> int:
    """Return the offset at which the events of `row` end and its trailer, if any, starts."""
    if row[0] < 0x80:  # HAS_TRAILER, the highest bit of the header, is not set
        return len(row)
    end = len(row) - TRAILER_LENGTH.size
    length: int = TRAILER_LENGTH.unpack_from(row, end)[0]
    return end - length


def events(row: bytes) -> list[tuple[int, bytes, bytes]]:
    """Return the (previous, key, version) of each event in `row`, in order."""
    found = []
    offset = EVENT_ROW.size
    end = events_end(row)
    while offset < end:
        previous, key_bytes, version_bytes = EVENT.unpack_from(row, offset)
        key_start = offset + EVENT.size
        version_start = key_start + key_bytes
        offset = version_start + version_bytes
        found.append((previous, row[key_start:version_start], row[version_start:offset]))
    assert offset == end, "the event row is truncated"
    return found


def is_tombstone(version: bytes) -> bool:
    number: int = REVISION.unpack_from(version, 16)[0]  # the version counter
    return number == 0
