"""Frees the disk of a follower that cannot receive the deletes that would free it.

A leader sends neither entries nor snapshots to a full disk while the other replicas form a quorum.
Such a follower is *stranded*. On an operator's request it discards its outdated state and is
rebuilt from a snapshot. It keeps its log and its vote, as after corruption.
"""

from functools import partial

from kvorum_server.config import Config
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.replica import Replica
from kvorum_server.storage.engine import Engine
from kvorum_server.types import CATALOG_GROUP

STRANDED_MS = 3000


def stranded_ms(config: Config) -> int:
    """Return how long a follower must have lacked committed entries."""
    # The staleness bound of a current follower is several heartbeats old.
    return max(STRANDED_MS, 3 * config.election_ticks_max * config.tick_ms)


def is_stranded(replica: Replica) -> bool:
    """Return whether `replica` has a full disk and a leader, but lacks committed entries."""
    return (
        replica.disk_full
        and replica.group != CATALOG_GROUP
        and replica.consensus.leader not in (None, replica.replica)
        and replica.consensus.has_leader_contact
        and not replica.has_backlog
        and not replica.is_fresh(stranded_ms(replica.consensus.config))
    )


def discard_state(replica: Replica, engine: Engine, outbox: Outbox) -> None:
    """Delete the rows of a stranded `replica` once the log records their loss."""
    if is_stranded(replica):
        replica.lose_state(outbox)
        outbox.when_durable.append(partial(engine.drop, replica.space))
