"""``kvorum-server restore``: the data directory of a node of a new cluster, made from a backup.

Each node restores for itself, from the same file and the same few words, without a network.
Everything that the nodes of a cluster must agree on is therefore a function of these: cluster id
and identities are hashes of the file's checksum, the initial cluster, the options and a *token*, a
text that names this restore. Who restores twice takes another token, and the two clusters refuse
each other; so do nodes that were given different words by mistake.
"""

import argparse
import contextlib
import hashlib
import json
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from kvorum_proto.backup_pb2 import BackupHeader, BackupUsers
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_proto.wire.backup_file import (
    BackupError,
    BackupReader,
)
from kvorum_server.config import MIB, Config, ConfigError
from kvorum_server.consensus import PROTOCOLS
from kvorum_server.initial_cluster import InitialCluster
from kvorum_server.kv.group_view import COUNTER_MAX, REVISION_BUMP_DEFAULT
from kvorum_server.offline import ToolOptions, path_of, refuse
from kvorum_server.offline.loading import Loading, Report, RestoredGroup, RestoreRefused
from kvorum_server.placement.bootstrap import (
    initial_configurations,
    make_bootstrap,
    with_cluster_settings,
)
from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.filedisk import FileDisk
from kvorum_server.storage.record import (
    BootstrapRecord,
    HardStateChanged,
    Record,
    ReplicaCreated,
    SnapshotInstalled,
)
from kvorum_server.storage.wal import WriteAheadLog
from kvorum_server.types import (
    FEATURE_LEVEL,
    GroupId,
    HardState,
    SnapshotMeta,
)

REVISION_BUMP_MAX = 1 << 48
REPLICAS_DEFAULT = 3
PARTITIONS_MAX = 1 << 16
STAGING_SUFFIX = ".restoring"
FLUSH_BYTES = 64 * MIB
"""Rows that gather in memory before they are flushed."""
PROGRESS_BYTES = 4 * MIB
CLUSTER_ID_BYTES = 16
IDENTITY_BYTES = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Restore:
    """What is to be restored, and as what."""

    file: Path
    data: Path
    name: str
    cluster: InitialCluster
    token: str
    replicas: int
    partitions: int | None = None
    """None: as many as the old cluster had."""
    revision_bump: int = REVISION_BUMP_DEFAULT
    revision_min: int = 0
    write_quorum: int = 0
    with_users: bool = True

    def derive(self, purpose: str, checksum: bytes, size_bytes: int) -> bytes:
        """Bytes that every node of this restore, and nobody else, comes to for a purpose."""
        digest = hashlib.blake2b(digest_size=size_bytes, person=b"kvorum restore")
        numbers = f"{self.replicas} {self.revision_bump} {self.partitions or 0} {self.write_quorum}"
        if self.revision_min:  # Earlier releases know none, and come to the same cluster without.
            numbers += f" {self.revision_min}"
        if not self.with_users:
            numbers += " without users"
        for part in (purpose, self.token, self.cluster.text, numbers):
            encoded = part.encode()
            digest.update(len(encoded).to_bytes(4, "big") + encoded)
        digest.update(checksum)
        return digest.digest()

    def identity(self, name: str, checksum: bytes) -> int:
        """The identity of a node of the new cluster."""
        return int.from_bytes(self.derive(f"node {name}", checksum, IDENTITY_BYTES), "big") or 1

    def bootstrap(self, header: BackupHeader, checksum: bytes) -> Bootstrap:
        """The bootstrap record of the new cluster. Raises ConfigError."""
        names = [name for name, _ in self.cluster.members]
        return make_bootstrap(
            cluster_id=self.derive("cluster", checksum, CLUSTER_ID_BYTES),
            members=self.cluster.members,
            identities={name: self.identity(name, checksum) for name in names},
            partitions=self.partitions or header.partitions,
            replicas=self.replicas,
            protocol=header.protocol,
            write_quorum=self.write_quorum,
            initial_cluster_hash=self.cluster.hash,
            settings=with_cluster_settings(Config(), Bootstrap(settings=header.settings)),
            users=self._users(header),
            level=header.level,
        )

    def _users(self, header: BackupHeader) -> BackupUsers | None:
        if self.with_users:
            return header.users if header.HasField("users") else None
        # Without users any valid certificate may do everything, so revocations must stay.
        revoked = header.users.revoked_certificates
        return BackupUsers(revoked_certificates=revoked) if revoked else None


def main(arguments: Sequence[str]) -> int:
    """The subcommand: progress as lines of JSON, then a last line about what was restored."""
    try:
        restored = restore(_wanted(arguments), _print_progress)
    except (BackupError, RestoreRefused) as error:
        return refuse(str(error), 1)
    print(json.dumps({"restored": restored}), flush=True)
    return 0


def restore(wanted: Restore, report: Report) -> dict[str, object]:
    """Makes the directory; what it holds, for people and programs.

    Raises BackupError for the file, RestoreRefused, StorageError or OSError for the directory,
    ConfigError for the options. Then nothing is left behind.
    """
    _check_place(wanted.data)
    with wanted.file.open("rb") as file:
        reader = BackupReader(file, str(wanted.file))
        _check_header(reader.header, str(wanted.file))
        bootstrap = wanted.bootstrap(reader.header, reader.stated_checksum)
        identity = wanted.identity(wanted.name, reader.stated_checksum)
        places = {
            group: RestoredGroup(configuration, configuration.replica_of(identity), space)
            for space, (group, configuration) in enumerate(
                initial_configurations(bootstrap).items(), 1
            )
        }
        with _staging(wanted.data) as staging:
            loading = Loading(
                staging / "state",
                reader,
                wanted.revision_bump,
                wanted.revision_min,
                places,
                report,
            )
            items = loading.run()
            _write_log(staging / "log", identity, bootstrap, loading.places)
    return {
        "cluster_id": bootstrap.cluster_id.hex(),
        "identity": f"{identity:016x}",
        "items": items,
        "file_items": sum(count.items for count in reader.counts),
        "revisions": {
            str(group): place.meta.revision
            for group, place in loading.places.items()
            if place.meta is not None
        },
    }


def _check_place(data: Path) -> None:
    """A restore fills a directory that does not exist yet or is empty, and nothing else."""
    if data.is_mount():
        raise RestoreRefused(
            f"{data} is a mount point, which cannot be replaced in one step; "
            f"restore into a directory below it, --data {data / 'data'}"
        )
    if data.exists() and (not data.is_dir() or any(data.iterdir())):
        raise RestoreRefused(f"{data} is not empty; choose another --data directory")
    staging = data.with_name(data.name + STAGING_SUFFIX)
    if staging.exists():
        raise RestoreRefused(
            f"{staging} is there: another restore is under way, or one has crashed; "
            "remove it when none is"
        )


def _check_header(header: BackupHeader, name: str) -> None:
    if header.level > FEATURE_LEVEL:
        raise RestoreRefused(
            f"{name} comes from a cluster of feature level {header.level}, this program knows "
            f"{FEATURE_LEVEL}; upgrade kvorum"
        )
    if header.protocol not in PROTOCOLS:
        raise RestoreRefused(
            f"{name} comes from a cluster that agrees by {header.protocol!r}, "
            "which this program does not know; upgrade kvorum"
        )
    if not 1 <= header.partitions <= PARTITIONS_MAX:
        raise RestoreRefused(f"{name} comes from a cluster of {header.partitions} partitions")


@contextlib.contextmanager
def _staging(data: Path) -> Iterator[Path]:
    """A directory that becomes ``data`` at the end, or nothing.

    It is made beside its place, under the name ``<data>.restoring``, synced, and renamed: there is
    a whole data directory or none. A failure removes what it has begun, a crash leaves a name that
    no node is started with.
    """
    staging = data.with_name(data.name + STAGING_SUFFIX)
    staging.mkdir(parents=True)
    try:
        yield staging
        _sync_directory(staging)
        staging.rename(data)
    except BaseException:
        shutil.rmtree(staging, ignore_errors=True)
        raise
    _sync_directory(data.parent)


def _sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _write_log(
    path: Path, identity: int, bootstrap: Bootstrap, places: dict[GroupId, RestoredGroup]
) -> None:
    """The log of a node that was born, and then installed a snapshot of each of its groups.

    It has the bootstrap record and one installed snapshot for each group, at an index that the old
    cluster never reached (see ``kv/group_view.py``): what a running node would have left behind.
    The catalog has no rows: as in every new cluster it makes them from the bootstrap record.
    """
    records: list[Record] = [BootstrapRecord(bootstrap.SerializeToString(deterministic=True))]
    for group, place in places.items():
        replica = place.replica
        if replica is None:
            continue
        records.append(ReplicaCreated(group, replica, place.space, place.configuration))
        if place.meta is not None:
            meta = SnapshotMeta(
                place.meta.index, place.meta.term, place.meta.stamp, place.configuration
            )
            records += [
                HardStateChanged(group, replica, HardState(term=place.meta.term)),
                SnapshotInstalled(group, replica, place.space, meta),
            ]
    disk = FileDisk(path)
    try:
        log, _ = WriteAheadLog.open(
            disk, segment_bytes=Config().segment_bytes, new_identity=lambda: identity
        )
        log.append(records)
        log.sync()
        log.close()
    except NoSpaceLeft as error:
        raise RestoreRefused(
            f"cannot write {path}: its disk has {disk.free_bytes()} free bytes; free some space"
        ) from error
    finally:
        disk.close()


def _print_progress(items: int, read_bytes: int) -> None:
    print(json.dumps({"items": items, "read_bytes": read_bytes}), flush=True)


def _number(least: int, most: int) -> Callable[[str], int]:
    def number(word: str) -> int:
        if not (word.isascii() and word.isdigit() and least <= int(word) <= most):
            raise argparse.ArgumentTypeError(f"{word!r} must be a number from {least} to {most}")
        return int(word)

    return number


def _wanted(arguments: Sequence[str]) -> Restore:
    """The command line. Raises ConfigError."""
    options = ToolOptions("restore", "Make a node of a new cluster from a backup.")
    options.add_argument("file", type=path_of, help="What 'kvorum backup save' has written.")
    options.add_argument("--data", type=path_of, required=True, help="Directory to make.")
    options.add_argument("--name", required=True, help="Name of this node.")
    options.add_argument(
        "--initial-cluster",
        required=True,
        metavar="NAME=HOST:PORT,...",
        help="The nodes of the new cluster, the same text on each.",
    )
    options.add_argument(
        "--token", required=True, help="Names this restore: the same on each node, never again."
    )
    options.add_argument(
        "--replicas",
        type=_number(1, 1 << 16),
        help=f"Replicas of each partition. [{REPLICAS_DEFAULT}, or fewer with fewer nodes]",
    )
    options.add_argument(
        "--partitions",
        type=_number(1, PARTITIONS_MAX),
        help="Partitions of the new cluster. [those of the old one]",
    )
    _add_changes(options)
    given = options.parse_args(arguments)
    cluster = InitialCluster.parse(given.initial_cluster)
    if given.name not in cluster.addresses:
        raise ConfigError(f"name is {given.name!r}, which initial_cluster does not name")
    return Restore(
        file=given.file,
        data=given.data.absolute(),
        name=given.name,
        cluster=cluster,
        token=given.token,
        replicas=given.replicas or min(REPLICAS_DEFAULT, len(cluster.members)),
        partitions=given.partitions,
        revision_bump=given.revision_bump,
        revision_min=given.revision_min,
        write_quorum=given.write_quorum,
        with_users=not given.without_users,
    )


def _add_changes(options: ToolOptions) -> None:
    """What the new cluster shall have other than the old one."""
    options.add_argument(
        "--revision-bump",
        type=_number(1, REVISION_BUMP_MAX),
        default=REVISION_BUMP_DEFAULT,
        help=f"Added to the revision of every group. [{REVISION_BUMP_DEFAULT}]",
    )
    options.add_argument(
        "--revision-min",
        type=_number(0, COUNTER_MAX),
        default=0,
        help="Revisions begin here at least: the same on each node.",
    )
    options.add_argument(
        "--write-quorum",
        type=_number(0, 1 << 16),
        default=0,
        help="With paxos: how many replicas have a write before it is acknowledged. "
        "[more than half]",
    )
    options.add_argument(
        "--without-users",
        action="store_true",
        help="Leave out users and roles: whoever reaches the new cluster may do everything. "
        "The same on each node.",
    )
