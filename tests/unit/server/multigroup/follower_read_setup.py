"""A cluster at a given feature level that can drop one type of message."""

from kvorum_proto import command_pb2 as wire
from kvorum_server.events import Proposed
from kvorum_server.types import (
    CATALOG_GROUP,
)
from tests.unit.server.multigroup.manager_setup import CLIENT, CONFIG, encoded, put, trio


def cluster_at(level, count=3):
    cluster = trio(count=count)
    cluster.tick(10)
    leader = cluster.machines[0]
    command = encoded(wire.Submission(raise_level=wire.RaiseLevel(level=level)))
    leader.turn(Proposed(CLIENT, CATALOG_GROUP, leader.request(), command))
    cluster.tick(CONFIG.heartbeat_ticks)
    assert cluster.machines[1].manager.directory.level == level
    leader.propose(put(b"k"))
    cluster.settle()
    return cluster


def drop(cluster, kind):
    cluster.message_filter = lambda sent: [
        one for one in sent if not isinstance(one[2].message, kind)
    ]
