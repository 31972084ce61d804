"""A disk reserve, and a check of whether a node still accepts writes."""

import dataclasses

from kvorum_proto.command_pb2 import DISK_FULL
from tests.unit.server.multigroup.manager_setup import (
    CONFIG,
    Machine,
    Trio,
    put,
)

RESERVED = dataclasses.replace(CONFIG, disk_reserve_bytes=1000)


def writes(cluster: Trio, leader: Machine, key: bytes) -> bool:
    """Return whether a put succeeds; a failure must be DISK_FULL."""
    (request,) = leader.propose(put(key))
    cluster.tick(2)
    if leader.answers[request].HasField("put"):
        return True
    assert leader.error(request).code == DISK_FULL
    assert "delete keys or compact, or add disk space" in leader.error(request).message
    return False
