"""Write backup files, restore them and open the result."""

import io
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random

from kvorum_proto.backup_pb2 import BackupGroup, BackupHeader, BackupUsers
from kvorum_proto.files.restore_request import RestoreOptions, RestoreTarget, encode_request
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_proto.wire.backup_file import (
    BackupItem,
    BackupLease,
    BackupWriter,
    ItemsBlock,
    encode_item,
    encode_lease,
)
from kvorum_server.config.initial_cluster import InitialCluster
from kvorum_server.config.options import Config
from kvorum_server.kv.versions.group_view import slices
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.offline.restore import (
    Restore,
)
from kvorum_server.storage.filedisk import FileDisk
from kvorum_server.storage.recovery import Recovered
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.wal import WriteAheadLog

CLUSTER = "n1=127.0.0.1:7400,n2=127.0.0.1:7401,n3=127.0.0.1:7402"
ITEMS = [BackupItem(b"k%02d" % n, b"v%d" % n, n + 2, n + 2, 1, 0) for n in range(10)]
GROUP = BackupGroup(group=1, revision=11, index=20, term=4, log_time=5000)


def file_of(
    path: Path,
    items: Sequence[BackupItem] = ITEMS,
    *,
    level: int = FEATURE_LEVEL,
    protocol: str = "raft",
    partitions: int = 1,
    groups: Sequence[BackupGroup] = (GROUP,),
    leases: Sequence[BackupLease] = (),
    prefix: bytes = b"",
    users: BackupUsers | None = None,
) -> Path:
    """Write a backup with `leases` and `items` in every group, three items per block.

    `prefix` is prepended to the keys of all groups but the first.
    """
    opened = io.BytesIO()
    writer = BackupWriter(opened.write)
    writer.begin(
        BackupHeader(
            cluster_id=b"old" * 5,
            partitions=partitions,
            level=level,
            protocol=protocol,
            settings={"session_window": 64},
            users=users,
        )
    )
    for group in groups:
        writer.group(group)
        for lease in leases:
            writer.leases(1, encode_lease(*lease))
        group_items = items if group is groups[0] else _with_prefix(items, prefix)
        for first in range(0, len(items), 3):
            block = group_items[first : first + 3]
            writer.items(len(block), b"".join(encode_item(*item) for item in block))
    writer.finish()
    path.write_bytes(opened.getvalue())
    return path


def _with_prefix(items: Sequence[BackupItem], prefix: bytes) -> Sequence[BackupItem]:
    return [item._replace(key=prefix + item.key) for item in items]


def restore_options(directory: Path, name: str = "n1", **changes: object) -> Restore:
    values: dict[str, object] = {
        "file": directory / "a.kvb",
        "data": directory / name,
        "name": name,
        "cluster": InitialCluster.parse(CLUSTER),
        "token": "a token",
        "replicas": 3,
    }
    return Restore(**(values | changes))  # type: ignore[arg-type]


def ignore_progress(items: int, read_bytes: int) -> None:
    """Ignore progress reports."""


def opened(data: Path, group: int = 1) -> tuple[Recovered, ReplicaManager, list[BackupItem]]:
    """Return the recovered log, the ReplicaManager and the items of `group`."""
    with ExitStack() as resources:
        disk = FileDisk(data / "log")
        resources.callback(disk.close)
        log, recovered = WriteAheadLog.open(disk, segment_bytes=64 * 1024, new_identity=lambda: 0)
        resources.callback(log.close)
        engine = RocksEngine(data / "state", Config())
        resources.callback(engine.close)
        manager = ReplicaManager(
            config=Config(), engine=engine, recovered=recovered, randomness=Random(1)
        )
        manager.turn(0, [])
        manager.check_invariants()
        view = manager.view(group)
        items: list[BackupItem] = []
        if view is not None:
            for part in slices(view.items(), rows_max=100, bytes_max=10_000):
                items += ItemsBlock("", 0, part.count, part.payload).items()
        return recovered, manager, items


def bootstrap_record(data: Path) -> Bootstrap:
    recovered, _, _ = opened(data)
    assert recovered.bootstrap is not None
    return Bootstrap.FromString(recovered.bootstrap)


def request(directory: Path, name: str = "n1", target=None, **options) -> list[str]:
    """Return the arguments of ``kvorum-server restore``. `target` overrides fields of the node."""
    node = {"data": str(directory / name), "name": name, "initial_cluster": CLUSTER, "token": "t"}
    selected = RestoreTarget(**node | (target or {}))
    return [encode_request(str(directory / "a.kvb"), selected, RestoreOptions(**options))]
