"""Checks that log time advances in an idle cluster, even across a leader change.

Log time is a Raft group's clock: the leader writes it into each log entry as a timestamp. It keeps
advancing while no entries are written. A new leader that restarted this clock from the timestamp of
the last entry would therefore lose the idle time.

Under load, that bug is invisible, because the last entry is always recent. This check therefore
runs at the end, when the cluster is idle. It transfers leadership and verifies the new leader's log
time.
"""

from kvorum_server.events import TransferRequested
from tests.simulator.checks.checkers import require
from tests.simulator.clients.bare_client import KEY_GROUP
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND

HEARTBEATS = 20
"""The idle time before the leadership transfer, in heartbeat intervals."""

TRANSFERS_MAX = 20
"""The maximum number of attempts to transfer leadership.

An attempt may be rejected, for example if the target has not responded recently.
"""


def check_idle_log_time(cluster: Cluster) -> None:
    """Let the cluster idle, change its leader, and raise Violation if log time jumps back.

    Log time is the clock from which the leader takes the timestamps of log entries. It may jump
    back by at most half of the idle time.
    """
    before = _leader(cluster)
    if before is None or len(_voters(cluster)) < 2:
        return
    config = cluster.options.config
    heartbeat_ms = config.heartbeat_ticks * config.tick_ms
    began = _log_time(before)
    _wait(cluster, HEARTBEATS * heartbeat_ms)
    if before not in _voters(cluster) or before.manager is None:
        return  # the operator removed the leader
    elapsed = _log_time(before) - began
    for _ in range(TRANSFERS_MAX):
        leader = _leader(cluster)
        if leader is not None and leader is not before:
            now = _log_time(leader)
            lost = began + elapsed - now
            require(
                lost <= elapsed // 2,
                f"log time on the new leader {leader.name} is {lost} ms behind that of "
                f"{before.name}, after {elapsed} ms without writes",
            )
            return
        if before.manager is None:
            return
        before.put(TransferRequested(KEY_GROUP, None))
        _wait(cluster, config.election_timeout_ms)


def _wait(cluster: Cluster, milliseconds: int) -> None:
    cluster.scheduler.run(until=cluster.scheduler.now + milliseconds * MILLISECOND)


def _voters(cluster: Cluster) -> list[Node]:
    configuration = cluster.newest_configuration(KEY_GROUP, cluster.members)
    assert configuration is not None, "no node holds a replica of the group"
    voters = {one.identity for one in configuration.members if one.replica in configuration.voters}
    return [node for node in cluster.members if node.identity in voters]


def _leader(cluster: Cluster) -> Node | None:
    leading = [
        node
        for node in _voters(cluster)
        if node.manager is not None and node.manager.replicas[KEY_GROUP].is_leader
    ]
    return max(leading, key=_replica_term, default=None)


def _replica_term(node: Node) -> int:
    assert node.manager is not None
    return node.manager.replicas[KEY_GROUP].consensus.term


def _log_time(node: Node) -> int:
    assert node.manager is not None
    return node.manager.replicas[KEY_GROUP].log_time
