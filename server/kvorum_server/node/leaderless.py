"""Logs which local groups have no leader, and which members are unreachable."""

from kvorum_proto.text.shorten import shorten
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.peers.peer_streams import PeerStreams
from kvorum_server.types import GroupId, OperatorLog

GRACE_TIMEOUTS = 3
"""How many maximum election timeouts a group may lack a leader before a warning is logged."""
REPEAT_SECONDS = 60.0


class LeaderlessGroups:
    """Logs a warning every minute while any group has no leader, and a line on recovery.

    ``now`` is monotonic time in seconds.
    """

    def __init__(self, manager: ReplicaManager, peers: PeerStreams, log: OperatorLog) -> None:
        config = manager.config
        self._grace_seconds = GRACE_TIMEOUTS * config.election_ticks_max * config.tick_ms / 1000
        self._manager = manager
        self._peers = peers
        self._log = log
        self._since: dict[GroupId, float] = {}
        """When each group was first seen without a leader."""
        self._has_warned = False
        self._warned_at = float("-inf")

    def check(self, now: float) -> None:
        replicas = self._manager.replicas.items()
        missing = [group for group, replica in replicas if not replica.consensus.has_leader_contact]
        self._since = {group: self._since.get(group, now) for group in missing}
        late = [group for group in missing if now - self._since[group] > self._grace_seconds]
        if late and now - self._warned_at >= REPEAT_SECONDS:
            self._has_warned = True
            self._warned_at = now
            absent = self._peers.without_stream(self._manager.directory.contacts())
            self._log.warning(
                "no leader",
                groups=shorten(", ".join(map(str, sorted(late)))),
                for_seconds=round(now - min(self._since[group] for group in late)),
                not_connected=shorten(", ".join(absent)) or "none",
            )
        elif self._has_warned and not missing:
            self._has_warned = False
            self._log.info("all groups have a leader again")
