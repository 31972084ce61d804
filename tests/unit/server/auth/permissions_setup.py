"""Build a user's permissions."""

from kvorum_proto.command_pb2 import (
    Grant,
    Role,
)
from kvorum_server.auth.permissions import Permissions


def permissions(read: str = "", write: str = "", *capabilities: str) -> Permissions:
    """Return permissions for single-letter keys."""
    grants = [Grant(key=key.encode(), read=True) for key in read]
    grants += [Grant(key=key.encode(), write=True) for key in write]
    return Permissions.of([Role(grants=grants, capabilities=capabilities)])
