"""Starts a node whose RocksDB data is lost but whose write-ahead log is intact.

A replica whose log was never compacted rebuilds its data by replaying that log. Any other replica
starts as rebuilding, and gets a snapshot from a peer (see ``replica/snapshot_transfers.py``). If
its group has no other voter, only a backup can restore the data. In that case, startup must fail
with an error before the corrupt RocksDB files are moved aside.

The node's first write to the write-ahead log includes a ``StateLost`` record for each affected
replica. If the node crashes while waiting for a snapshot, the replica is therefore still rebuilding
after the restart, and never serves partial data.

The snapshot never arrives if all replicas of the group have lost their state. The quarantined
database therefore remains a fallback. If it was quarantined because of a read error, each later
start copies back the states that are now readable there (``take_back``). ``kvorum-server recover``
can salvage the others.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from kvorum_server.storage.engine import SPACE_BYTES, Engine, RowSource, space_prefix
from kvorum_server.storage.errors import EngineDamage
from kvorum_server.storage.record import Record, StateLost, StateRebuilt
from kvorum_server.storage.recovery import Recovered, RecoveredReplica
from kvorum_server.storage.rows import DamagedRows, MetaRow
from kvorum_server.types import Configuration, EntryKind, GroupId, HardState

BATCH_BYTES = 1 << 20


def without_states(recovered: Recovered) -> Recovered:
    replicas = {
        group: replace(replica, state_lost=True) for group, replica in recovered.replicas.items()
    }
    return replace(recovered, replicas=replicas)


def irreplaceable(replicas: Mapping[GroupId, RecoveredReplica]) -> GroupId | None:
    """Return a group whose state could not be rebuilt if this node lost it, or None."""
    for group, replica in sorted(replicas.items()):
        if not has_whole_log(replica) and not _other_voters(replica):
            return group
    return None


def has_whole_log(replica: RecoveredReplica) -> bool:
    return replica.log_start[0] == 0


def start_over(replica: RecoveredReplica, space: int) -> tuple[RecoveredReplica, list[Record]]:
    """Move `replica`, which has lost its state, to the empty `space`.

    Return the updated replica and the records to append to the write-ahead log.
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


def awaiting_snapshot(recovered: Recovered) -> list[RecoveredReplica]:
    replicas = recovered.replicas.values()
    return [replica for replica in replicas if replica.state_lost and not has_whole_log(replica)]


def spaces_without_state(replicas: Mapping[GroupId, RecoveredReplica]) -> list[int]:
    """Return the spaces whose rows, if any remain, must not be used."""
    return [replica.space for replica in replicas.values() if replica.state_lost]


def take_back(
    old: Engine, engine: Engine, recovered: Recovered, lost: Collection[int] = ()
) -> Recovered:
    """Copy to `engine` each lost state that is readable in the quarantined database `old`, and that
    would otherwise need a snapshot.

    `lost` lists the spaces of `old` whose rows may be wrong; they are skipped. Return `recovered`,
    updated with the states that were copied.
    """
    replicas = dict(recovered.replicas)
    records = list(recovered.unwritten)
    for replica in awaiting_snapshot(recovered):
        meta = None if replica.space in lost else stored_meta(old, replica.space)
        if meta is None or not is_in_log(meta, replica) or not is_readable(old, replica.space):
            continue
        # Use a new space, so that the replica no longer refers to the rows in `old`. If the copied
        # state later proves corrupt, the next start then does not copy the same rows again.
        space = 1 + max([*engine.spaces(), *(other.space for other in replicas.values())])
        store_rows(engine, space, rows_of(old, replica.space))
        replicas[replica.group] = replace(
            replica, space=space, checkpoint_index=meta.index, state_lost=False
        )
        records.append(StateRebuilt(replica.group, replica.replica, space, meta.index))
    return replace(recovered, replicas=replicas, unwritten=tuple(records))


def stored_meta(rows: RowSource, space: int) -> MetaRow | None:
    """Return the meta row of `space`, or None if it is missing, unreadable or invalid."""
    try:
        row = rows.get(MetaRow.key(space))
        return None if row is None else MetaRow.decode(space, row)
    except EngineDamage, DamagedRows:
        return None


def is_in_log(meta: MetaRow, replica: RecoveredReplica) -> bool:
    """Return whether the log of `replica` can continue the state that `meta` describes."""
    start, start_term = replica.log_start
    if meta.index == start:
        return (meta.term, meta.stamp) == (start_term, replica.log_start_stamp)
    if not start < meta.index <= start + len(replica.entries):
        return False
    entry = replica.entries[meta.index - start - 1]
    return (meta.term, meta.stamp) == (entry.term, entry.stamp)


def rows_of(rows: RowSource, space: int) -> Iterable[tuple[bytes, bytes]]:
    return rows.scan(space_prefix(space), space_prefix(space + 1))


def is_readable(rows: RowSource, space: int) -> bool:
    """Read every row of `space`, and return whether that succeeded."""
    try:
        for _ in rows_of(rows, space):
            pass
    except EngineDamage:
        return False
    return True


def store_rows(engine: Engine, space: int, rows: Iterable[tuple[bytes, bytes]]) -> None:
    """Durably replace the content of `space` with `rows`, which may come from any space."""
    engine.drop(space)
    prefix = space_prefix(space)
    meta_key = MetaRow.key(space)
    last: dict[bytes, bytes | None] = {}
    batch: dict[bytes, bytes | None] = {}
    size = 0
    for old_key, row in rows:
        key = prefix + old_key[SPACE_BYTES:]
        # The meta row is written last, so that an interrupted copy is not mistaken for a state.
        if key == meta_key:
            last[key] = row
            continue
        batch[key] = row
        size += len(key) + len(row)
        if size >= BATCH_BYTES:
            engine.write(batch)
            batch = {}
            size = 0
    engine.write(batch | last)
    engine.flush()


def _other_voters(replica: RecoveredReplica) -> frozenset[int]:
    configuration = replica.configuration
    for entry in replica.entries:
        if entry.kind is EntryKind.CONFIGURATION:
            configuration = Configuration.decode(entry.payload)
    return configuration.all_voters() - {replica.replica}
