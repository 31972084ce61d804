"""The end of a run: everything that clients were told and replicas did, judged as a whole.

While a run goes on, ``checkers.py`` looks at the replicas. When it is over there is one committed
log and one history of all clients, and they must fit: the log replayed gives the figures and the
rows that the replicas have (``replay.py``), no lease ended too early (``lease_clock.py``), the
clients were told what the log says, in an order that time allows, nothing twice and nothing that is
not there (``witness.py``), and nobody was shown an old state (``freshness.py``). Who watched was
told all that happened (``telling.py``). When the log does not explain a history, the search for any
order at all (``linearizability.py``) is asked for a second, clearer opinion.
"""

from kvorum_server.types import GroupId
from tests.simulator.checks.checkers import Violation, require
from tests.simulator.checks.freshness import check_freshness
from tests.simulator.checks.lease_clock import check_lives, check_pace
from tests.simulator.checks.leases import Expire
from tests.simulator.checks.linearizability import NEVER, Call, check_history
from tests.simulator.checks.replay import Replay, replay
from tests.simulator.checks.telling import check_telling
from tests.simulator.checks.witness import judge
from tests.simulator.clients.bare_client import KEY_GROUP
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.scheduler import MILLISECOND


def replay_all(cluster: Cluster, group: GroupId = KEY_GROUP) -> Replay:
    """The log of a group that everybody has applied, executed once more. Raises Violation."""
    checkers = cluster.checkers
    applied = [
        node.manager.replicas[group].machine.status().applied_index
        for node in cluster.holders(group)
        if node.manager is not None
    ]
    require(bool(applied), "nobody holds a replica any more")
    # What was acknowledged must be everywhere; what some replica has not applied yet is too new.
    log = checkers.log(group)[: min(applied)]
    return replay(group, cluster.options.config, log, checkers.states.get(group, {}))


def judge_run(cluster: Cluster) -> None:
    """Raises Violation unless log, replicas and clients agree. For a cluster that has converged."""
    history = cluster.history
    check_freshness(history, clock_drift=cluster.options.clock_drift)
    replayed = replay_all(cluster)
    clocks = {
        "clock_drift": cluster.options.clock_drift,
        "jump": cluster.options.config.election_timeout_ms * MILLISECOND,
    }
    check_pace(cluster.checkers.log(KEY_GROUP), cluster.times, **clocks)
    check_lives(replayed.clock.lives, cluster.times, **clocks)
    diaries = [diary for watcher in cluster.watchers for diary in watcher.diaries]
    check_telling(diaries, replayed.events, replayed.model.compacted_revision)
    try:
        judge(history, replayed)
    except Violation as violation:
        opinion = check_history([*history, *_expiries(replayed, cluster)]).explanation
        raise Violation(f"{violation}\n{opinion}" if opinion else str(violation)) from None


def _expiries(replayed: Replay, cluster: Cluster) -> list[Call]:
    """The ends of leases as calls of nobody, for who does not know the log."""
    return [
        Call(0, cluster.times.appended[one.index, one.term], NEVER, one.ran, None)
        for one in replayed.applied
        if isinstance(one.ran, Expire)
    ]
