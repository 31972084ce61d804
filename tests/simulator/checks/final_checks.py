"""The checks at the end of a run, which compare the log, the replicas and the client history.

``checkers.py`` checks the replicas during the run. Afterwards, replaying the committed log must
reproduce the replicas' counters and rows (``replay.py``), and no lease may have expired early
(``lease_clock.py``). Client responses must match the log in real-time order, with each write
applied exactly once (``witness.py``), and must not be outdated (``freshness.py``). Watches must
have received all events (``watch_delivery.py``). If the log does not explain the history, the
search in ``linearizability.py`` provides a second, clearer diagnosis.
"""

from collections.abc import Sequence

from kvorum_server.types import GroupId
from tests.simulator.checks.checkers import Violation, require
from tests.simulator.checks.freshness import check_freshness
from tests.simulator.checks.lease_clock import check_lease_durations, check_log_time_rate
from tests.simulator.checks.leases import Expire
from tests.simulator.checks.linearizability import NEVER, Call, check_history
from tests.simulator.checks.replay import Replay, replay
from tests.simulator.checks.watch_delivery import check_watch_delivery
from tests.simulator.checks.witness import check_against_log
from tests.simulator.clients.bare_client import KEY_GROUP
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.scheduler import MILLISECOND


def replay_all(cluster: Cluster, group: GroupId = KEY_GROUP) -> Replay:
    """Replay the part of a group's log that all replicas have applied. May raise Violation."""
    checkers = cluster.checkers
    applied = [
        node.manager.replicas[group].machine.status().applied_index
        for node in cluster.holders(group)
        if node.manager is not None
    ]
    require(bool(applied), "no node holds a replica of the group")
    # Acknowledged entries are on all replicas. Skip newer ones that some have not applied.
    log = checkers.log(group)[: min(applied)]
    return replay(group, cluster.options.config, log, checkers.states.get(group, {}))


def check_run(cluster: Cluster) -> None:
    """Raise Violation unless the log, replicas and clients of a converged cluster agree."""
    history = cluster.history
    check_freshness(history, clock_drift=cluster.options.clock_drift)
    replayed = replay_all(cluster)
    clocks = {
        "clock_drift": cluster.options.clock_drift,
        "jump": cluster.options.config.election_timeout_ms * MILLISECOND,
    }
    check_log_time_rate(cluster.checkers.log(KEY_GROUP), cluster.times, **clocks)
    check_lease_durations(replayed.clock.expired_leases, cluster.times, **clocks)
    watch_logs = [watch_log for watcher in cluster.watchers for watch_log in watcher.watch_logs]
    check_watch_delivery(watch_logs, replayed.events, replayed.model.compacted_revision)
    check_linearizable(history, replayed, cluster)


def check_linearizable(history: Sequence[Call], replayed: Replay, cluster: Cluster) -> None:
    """Raise Violation unless the replayed log of a group explains its client history."""
    try:
        check_against_log(history, replayed)
    except Violation as violation:
        explanation = check_history([*history, *_expiries(replayed, cluster)]).explanation
        raise Violation(f"{violation}\n{explanation}" if explanation else str(violation)) from None


def _expiries(replayed: Replay, cluster: Cluster) -> list[Call]:
    """Return a ``Call`` for each lease expiry command in the log.

    ``check_history`` sees only calls. Without these, it could not explain why leased keys
    disappear.
    """
    return [
        Call(0, cluster.times.appended[one.index, one.term], NEVER, one.executed, None)
        for one in replayed.applied
        if isinstance(one.executed, Expire)
    ]
