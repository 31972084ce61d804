"""Starts a node whose RocksDB data is lost but whose write-ahead log is intact.

A replica whose Raft log was never compacted rebuilds its data by replaying that log. Any other
replica starts as *rebuilding*: it keeps its identity, log and vote, and gets a snapshot from a peer
(see ``replica/snapshot_transfers.py``). If its group has no other voter, only a backup can restore
the data. In that case, startup must fail with an error before the corrupt RocksDB files are moved
aside.

The node's first write to the write-ahead log includes a ``StateLost`` record for each affected
replica. If the node crashes while waiting for a snapshot, the replica is therefore still rebuilding
after the restart, and never serves partial data.
"""

from collections.abc import Mapping
from dataclasses import replace

from kvorum_server.storage.record import Record, StateLost, StateRebuilt
from kvorum_server.storage.recovery import Recovered, RecoveredReplica
from kvorum_server.types import Configuration, EntryKind, GroupId, HardState


def without_states(recovered: Recovered) -> Recovered:
    """Return a copy of `recovered`, the contents of the write-ahead log, in which every replica is
    marked as having lost its state machine data.
    """
    replicas = {
        group: replace(replica, state_lost=True) for group, replica in recovered.replicas.items()
    }
    return replace(recovered, replicas=replicas)


def irreplaceable(replicas: Mapping[GroupId, RecoveredReplica]) -> GroupId | None:
    """Return a Raft group whose state machine data could not be rebuilt if this node lost that data
    but kept its Raft log. Return None if there is no such group.

    A rebuild needs either a log that was never compacted, or another voter that can send a
    snapshot.
    """
    for group, replica in sorted(replicas.items()):
        if not has_whole_log(replica) and not _other_voters(replica):
            return group
    return None


def has_whole_log(replica: RecoveredReplica) -> bool:
    """Return whether the Raft log of `replica` still starts at index 1, which means that it was
    never compacted.
    """
    return replica.log_start[0] == 0


def start_over(replica: RecoveredReplica, space: int) -> tuple[RecoveredReplica, list[Record]]:
    """Prepare `replica` to rebuild its lost state machine data. Return the updated replica and the
    records to append to the write-ahead log.

    The replica's Raft log must be intact. `space` is the number of a new storage key prefix for the
    rebuilt data.

    If the log was never compacted, the data is rebuilt by replaying the log. Otherwise the replica
    needs a snapshot from the leader.
    """
    records: list[Record] = [StateLost(replica.group, replica.replica)]
    if has_whole_log(replica):
        records.append(StateRebuilt(replica.group, replica.replica, space, 0))
        return replace(replica, space=space, checkpoint_index=0, state_lost=False), records
    hard = replica.hard_state
    # The replica had applied all entries up to `checkpoint_index` before it lost its data. Only
    # committed entries are applied, so the commit index is at least that high.
    hard_state = HardState(hard.term, hard.vote, max(hard.commit, replica.checkpoint_index))
    return replace(replica, space=space, hard_state=hard_state), records


def _other_voters(replica: RecoveredReplica) -> frozenset[int]:
    """Return the ids of the group's voters except `replica` itself, according to the newest
    membership in that replica's log.
    """
    configuration = replica.configuration
    for entry in replica.entries:
        if entry.kind is EntryKind.CONFIGURATION:
            configuration = Configuration.decode(entry.payload)
    return configuration.all_voters() - {replica.replica}
