"""Converts between etcd's permissions and the grants of kvorum's roles."""

from typing import Final

from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.backend.sdk import FIRST_KEY
from kvorum_server.api.backend.statuses import etcd_failure
from kvorum_server.api.etcd.errors import EtcdError, kvorum_failure
from kvorum_server.api.etcd.keyspace import Keyspace
from kvorum_server.transport.status import Status
from kvorum_server.types import TO_THE_END

INVALID_MANAGEMENT: Final = etcd_failure(Status.INVALID_ARGUMENT, "invalid auth management")

SMALLEST_KEY: Final = b"\x00"
"""The smallest key that etcd allows. A range that covers all keys starts at this key."""
ACCESS_OF_TYPES: Final = {
    etcd.Permission.READ: (True, False),
    etcd.Permission.WRITE: (False, True),
    etcd.Permission.READWRITE: (True, True),
}
"""Whether each permission type allows reading and writing."""
TYPES_OF_ACCESS: Final = {access: kind for kind, access in ACCESS_OF_TYPES.items()}


def grant_of(permission: etcd.Permission, keyspace: Keyspace) -> wire.Grant:
    """Return the equivalent grant. Raise EtcdError if `permission` is invalid."""
    key, end = permission.key, permission.range_end
    is_empty_range = end not in (b"", TO_THE_END) and end <= key
    if not key or is_empty_range:
        raise EtcdError(INVALID_MANAGEMENT)
    if permission.permType not in ACCESS_OF_TYPES:
        reason = f"{permission.permType} is not a permission type; use READ, WRITE or READWRITE"
        raise EtcdError(kvorum_failure(Status.INVALID_ARGUMENT, reason))
    key, end = keyspace.stored_range(key, end)
    read, write = ACCESS_OF_TYPES[permission.permType]
    return wire.Grant(key=key, range_end=end, read=read, write=write)


def permission_of(grant: wire.Grant, keyspace: Keyspace) -> etcd.Permission | None:
    """Return the part of `grant` that etcd's clients can see, or None if there is none."""
    kind = TYPES_OF_ACCESS[grant.read, grant.write]
    if not grant.range_end:
        key = keyspace.visible_key(grant.key)
        return etcd.Permission(permType=kind, key=key) if keyspace.holds(grant.key) else None
    first, last = keyspace.stored_range(SMALLEST_KEY, TO_THE_END)
    start = max(grant.key, first)
    end = grant.range_end
    is_empty = end != TO_THE_END and end <= start
    if not keyspace.holds(start) or is_empty:
        return None
    covers_last_key = last != TO_THE_END and end >= last
    is_open = end == TO_THE_END or covers_last_key
    key = keyspace.visible_key(start)
    return etcd.Permission(
        permType=kind,
        # Undo `stored_range`, which moves the start of a range past the reserved keys.
        key=SMALLEST_KEY if key == FIRST_KEY else key,
        range_end=TO_THE_END if is_open else keyspace.visible_key(end),
    )
