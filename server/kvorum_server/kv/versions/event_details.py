"""Records the leases of events, and the addends of shared increments.

A lease row is deleted when its lease ends, so the history needs its own copy. A write records the
lease of the new version, which an archive needs. A change that removes a key's TTL, other than its
expiry or revocation, also records the old deadline. Undo needs that deadline even if the write that
set the TTL has been compacted.

The state at a past time can contain a shared increment without an earlier one, whose addend is then
subtracted.

The records are in the trailer of the event's row, so they are compacted with the event.
"""

from kvorum_proto.command_pb2 import EventLeases, EventTrailer
from kvorum_server.kv.sessions.lease import LeaseTable
from kvorum_server.kv.sessions.lease_state import LeaseState


def event_leases(
    leases: LeaseTable, old_lease: int, old: LeaseState | None, new_lease: int
) -> EventLeases | None:
    """Return the record of a change that leaves a key with `new_lease` (0 for none), or None if
    there is nothing to record. If the key has left `old_lease`, `old` is the state of that lease.
    """
    record: EventLeases | None = None
    new = leases.find(new_lease) if new_lease else None
    if new is not None:
        record = EventLeases()
        record.ttl_ms = new.ttl_ms
        record.deadline = new.deadline
        record.private = new.is_private
        record.owner = new.owner
    if old is not None and old.is_private and not old.is_ending:
        if record is None:
            record = EventLeases()
        record.removed_lease = old_lease
        record.removed_deadline = old.deadline
    return record


def details_by_position(trailer: EventTrailer) -> dict[int, EventLeases]:
    return {record.position: record for record in trailer.leases}
