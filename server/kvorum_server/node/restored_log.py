"""Creates the write-ahead log of a restored node."""

from collections.abc import Iterable

from kvorum_proto.peer_pb2 import Bootstrap, CommittedEntry
from kvorum_server.config.options import Config
from kvorum_server.placement.bootstrap import initial_configurations
from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import DiskTooFull
from kvorum_server.storage.filedisk import FileDisk
from kvorum_server.storage.record import (
    BootstrapRecord,
    HardStateChanged,
    Record,
    ReplicaCreated,
    SnapshotInstalled,
)
from kvorum_server.storage.wal import WriteAheadLog
from kvorum_server.types import GroupId, HardState, NodeId, SnapshotMeta


def restored_space(group: GroupId) -> int:
    return group + 1


def write_restored_log(
    disk: FileDisk, identity: NodeId, bootstrap: Bootstrap, ends: Iterable[CommittedEntry]
) -> None:
    """Create the log in the empty `disk`. Raise DiskTooFull.

    Each partition is an installed snapshot that ends at its entry in `ends`. The catalog is built
    from `bootstrap`, as in any new cluster.
    """
    end_of = {end.group: end for end in ends}
    records: list[Record] = [BootstrapRecord(bootstrap.SerializeToString(deterministic=True))]
    for group, configuration in initial_configurations(bootstrap).items():
        replica = configuration.replica_of(identity)
        if replica is None:
            continue
        space = restored_space(group)
        records.append(ReplicaCreated(group, replica, space, configuration))
        if end := end_of.get(group):
            meta = SnapshotMeta(end.index, end.term, end.stamp, configuration)
            records += [
                HardStateChanged(group, replica, HardState(term=end.term)),
                SnapshotInstalled(group, replica, space, meta),
            ]
    try:
        log, _ = WriteAheadLog.open(
            disk, segment_bytes=Config().segment_bytes, new_identity=lambda: identity
        )
        log.append(records)
        log.sync()
        log.close()
    except NoSpaceLeft:
        raise DiskTooFull(str(disk.path), disk.free_bytes()) from None
