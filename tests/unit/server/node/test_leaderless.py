"""Log warnings about groups without a leader."""

from kvorum_server.node.leaderless import GRACE_TIMEOUTS, REPEAT_SECONDS, LeaderlessGroups
from kvorum_server.types import CATALOG_GROUP, GroupId
from tests.unit.server.multigroup.manager_setup import CONFIG, GROUP, trio
from tests.unit.server.peers.peer_streams_setup import Node

GRACE_SECONDS = GRACE_TIMEOUTS * CONFIG.election_ticks_max * CONFIG.tick_ms / 1000


class Log:
    """A logger that records its lines."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def info(self, event: str, /, **details: str | float) -> None:
        self.lines.append(
            " ".join([event, *(f"{name}={logged}" for name, logged in details.items())])
        )

    warning = error = info


class PolledFollower:
    """A follower with two groups that is polled frequently."""

    def __init__(self) -> None:
        self.machine = trio().machines[1]
        self.log = Log()
        self.now = 100.0
        peers = Node(identity=self.machine.identity).streams
        self._leaderless = LeaderlessGroups(self.machine.manager, peers, self.log)

    def set_leader(self, group: GroupId, *, leader: int | None) -> None:
        """Set the leader of `group` as known to this node."""
        self.machine.manager.replicas[group].consensus.leader = leader

    def pass_time(self, seconds: float) -> list[str]:
        """Advance the clock and return the lines logged meanwhile."""
        self.log.lines = []
        end = self.now + seconds
        while self.now < end:
            self._leaderless.check(self.now)
            self.now += GRACE_SECONDS / 4
        return self.log.lines


def test_quick_leader_change_is_not_logged() -> None:
    follower = PolledFollower()
    for leader in (None, 3, None, 1):
        follower.set_leader(GROUP, leader=leader)
        assert follower.pass_time(GRACE_SECONDS / 2) == []


def test_leaderless_groups_are_logged_once_a_minute_and_on_recovery() -> None:
    follower = PolledFollower()
    follower.set_leader(GROUP, leader=None)
    (warning,) = follower.pass_time(REPEAT_SECONDS / 2)
    assert warning.startswith(f"no leader groups={GROUP} for_seconds=")
    assert warning.endswith("not_connected=n1, n3")
    follower.set_leader(CATALOG_GROUP, leader=None)
    (warning,) = follower.pass_time(REPEAT_SECONDS)
    assert f"groups={CATALOG_GROUP}, {GROUP} " in warning
    follower.set_leader(CATALOG_GROUP, leader=1)
    assert follower.pass_time(GRACE_SECONDS) == [], "one group still has no leader"
    follower.set_leader(GROUP, leader=1)
    assert follower.pass_time(GRACE_SECONDS) == ["all groups have a leader again"]


def test_flapping_quorum_does_not_flood_log() -> None:
    follower = PolledFollower()
    logged = []
    end = follower.now + REPEAT_SECONDS / 2
    while follower.now < end:
        for leader in (None, 1):
            follower.set_leader(GROUP, leader=leader)
            logged += follower.pass_time(2 * GRACE_SECONDS)
    assert len(logged) == 2
