"""When an operator hears that groups are without a leader."""

from kvorum_server.node.leaderless import PATIENCE_TIMEOUTS, REPEAT_SECONDS, LeaderlessGroups
from kvorum_server.types import CATALOG_GROUP, GroupId
from tests.unit.server.multigroup.manager_setup import CONFIG, GROUP, trio
from tests.unit.server.peers.test_peer_streams import Node

PATIENCE_SECONDS = PATIENCE_TIMEOUTS * CONFIG.election_ticks_max * CONFIG.tick_ms / 1000


class Log:
    """Notes what an operator would read."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def info(self, event: str, /, **details: str | float) -> None:
        self.lines.append(" ".join([event, *(f"{name}={told}" for name, told in details.items())]))

    warning = error = info


class Watched:
    """A follower with two groups, looked at often."""

    def __init__(self) -> None:
        self.machine = trio().machines[1]
        self.log = Log()
        self.now = 100.0
        peers = Node(identity=self.machine.identity).streams
        self._leaderless = LeaderlessGroups(self.machine.manager, peers, self.log)

    def led(self, group: GroupId, *, by: int | None) -> None:
        """Who leads, as far as the node knows."""
        self.machine.manager.replicas[group].consensus.leader = by

    def pass_time(self, seconds: float) -> list[str]:
        """What is said meanwhile."""
        self.log.lines = []
        end = self.now + seconds
        while self.now < end:
            self._leaderless.look(self.now)
            self.now += PATIENCE_SECONDS / 4
        return self.log.lines


def test_a_change_of_leaders_is_no_news() -> None:
    watched = Watched()
    for leader in (None, 3, None, 1):
        watched.led(GROUP, by=leader)
        assert watched.pass_time(PATIENCE_SECONDS / 2) == []


def test_groups_without_a_leader_are_told_once_a_minute_and_so_is_their_end() -> None:
    watched = Watched()
    watched.led(GROUP, by=None)
    (warning,) = watched.pass_time(REPEAT_SECONDS / 2)
    assert warning.startswith(f"no leader groups={GROUP} for_seconds=")
    assert warning.endswith("not_connected=n1, n3")
    watched.led(CATALOG_GROUP, by=None)
    (warning,) = watched.pass_time(REPEAT_SECONDS)
    assert f"groups={CATALOG_GROUP}, {GROUP} " in warning
    watched.led(CATALOG_GROUP, by=1)
    assert watched.pass_time(PATIENCE_SECONDS) == [], "one of two is not enough"
    watched.led(GROUP, by=1)
    assert watched.pass_time(PATIENCE_SECONDS) == ["all groups have a leader again"]


def test_a_quorum_that_comes_and_goes_fills_no_log() -> None:
    watched = Watched()
    told = []
    end = watched.now + REPEAT_SECONDS / 2
    while watched.now < end:
        for leader in (None, 1):
            watched.led(GROUP, by=leader)
            told += watched.pass_time(2 * PATIENCE_SECONDS)
    assert len(told) == 2
