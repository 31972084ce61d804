"""Restoring a backup creates a complete data directory or none at all."""

import contextlib
import dataclasses
import json
from pathlib import Path

import pytest

from kvorum_proto.backup_pb2 import BackupGroup, BackupUsers
from kvorum_proto.files.restore_request import REVISION_BUMP_DEFAULT
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.wire.backup_file import (
    BackupItem,
    BackupLease,
    CorruptBackup,
)
from kvorum_proto.wire.tokens import TokenRange
from kvorum_server import offline
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.initial_cluster import InitialCluster
from kvorum_server.config.options import Config
from kvorum_server.kv.sessions.lease import LeaseTable
from kvorum_server.offline.loading import RestoreError
from kvorum_server.offline.restore import (
    STAGING_SUFFIX,
    main,
    restore,
)
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.rows import Table
from tests.unit.server.offline.restore_setup import (
    CLUSTER,
    GROUP,
    ITEMS,
    _with_prefix,
    bootstrap_record,
    file_of,
    ignore_progress,
    opened,
    request,
    restore_options,
)


def test_restored_nodes_form_one_cluster_with_all_items(tmp_path: Path) -> None:
    file_of(tmp_path / "a.kvb")
    report = [
        restore(restore_options(tmp_path, name), ignore_progress) for name in ("n1", "n2", "n3")
    ]
    assert len({answer["cluster_id"] for answer in report}) == 1
    certificates = [bootstrap_record(tmp_path / name) for name in ("n1", "n2", "n3")]
    assert certificates[0] == certificates[1] == certificates[2]
    members = {member.name: member for member in certificates[0].members}
    assert len({member.identity for member in members.values()}) == 3
    for name, answer in zip(("n1", "n2", "n3"), report, strict=True):
        recovered, manager, items = opened(tmp_path / name)
        assert recovered.identity == members[name].identity
        assert f"{recovered.identity:016x}" == answer["identity"]
        assert items == ITEMS
        assert (answer["items"], answer["revisions"]) == (10, {"1": 1_000_000_011})
        status = manager.replicas[1].machine.status()
        assert (status.applied_index, status.applied_term) == (1_000_000_020, 4)
        assert (status.revision, status.log_time) == (1_000_000_011, 5000)
        assert recovered.replicas[1].hard_state.vote == 0
        assert manager.replicas[0].machine.status().applied_index == 0


def test_the_new_cluster_has_another_id_and_the_old_settings(tmp_path: Path) -> None:
    file_of(tmp_path / "a.kvb")
    restore(restore_options(tmp_path), ignore_progress)
    record = bootstrap_record(tmp_path / "n1")
    assert record.cluster_id != b"old" * 5
    assert len(record.cluster_id) == 16
    assert record.settings["session_window"] == 64
    assert record.initial_cluster_hash == InitialCluster.parse(CLUSTER).hash


@pytest.mark.parametrize(
    "changes",
    [
        {"token": "another token"},
        {"revision_bump": 5},
        {"revision_min": 10**15},
        {"replicas": 2},
        {"cluster": InitialCluster.parse(CLUSTER + ",n4=127.0.0.1:7403")},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_different_restore_options_give_different_clusters(
    tmp_path: Path, changes: dict[str, object]
) -> None:
    file_of(tmp_path / "a.kvb")
    one = restore(restore_options(tmp_path), ignore_progress)
    changed = {"data": tmp_path / "other", **changes}
    other = restore(dataclasses.replace(restore_options(tmp_path), **changed), ignore_progress)  # type: ignore[arg-type]
    assert one["cluster_id"] != other["cluster_id"]
    assert one["identity"] != other["identity"]


def test_different_backup_files_give_different_clusters(tmp_path: Path) -> None:
    file_of(tmp_path / "a.kvb")
    one = restore(restore_options(tmp_path), ignore_progress)
    file_of(tmp_path / "a.kvb", ITEMS[:9])
    other = restore(restore_options(tmp_path, data=tmp_path / "other"), ignore_progress)
    assert one["cluster_id"] != other["cluster_id"]


def test_a_node_without_a_replica_of_the_partition_gets_the_catalog_only(tmp_path: Path) -> None:
    file_of(tmp_path / "a.kvb")
    report = restore(restore_options(tmp_path, "n3", replicas=2), ignore_progress)
    assert (report["items"], report["file_items"]) == (0, len(ITEMS))
    recovered, manager, _ = opened(tmp_path / "n3")
    assert list(recovered.replicas) == [0]
    assert manager.view(1) is None


def test_several_partitions_keep_their_number(tmp_path: Path) -> None:
    second = BackupGroup(group=2, revision=500, index=600, term=2)
    file_of(tmp_path / "a.kvb", partitions=2, groups=(GROUP, second))
    report = restore(restore_options(tmp_path, revision_bump=1000), ignore_progress)
    assert report["items"] == 20
    assert report["revisions"] == {"1": 1011, "2": 1500}
    assert bootstrap_record(tmp_path / "n1").partitions == 2


def test_revisions_may_begin_above_those_of_an_earlier_restore(tmp_path: Path) -> None:
    file_of(tmp_path / "a.kvb")
    report = restore(restore_options(tmp_path, revision_min=10**15), ignore_progress)
    assert report["revisions"] == {"1": 10**15}
    lower = restore(
        restore_options(tmp_path, revision_min=5, data=tmp_path / "lower"), ignore_progress
    )
    assert lower["revisions"] == {"1": GROUP.revision + REVISION_BUMP_DEFAULT}


def test_the_number_of_partitions_may_change(tmp_path: Path) -> None:
    """Keys are assigned to the new partitions by their hash, and their leases get new IDs."""
    leases = [BackupLease(5, 2000, False, False), BackupLease(6, 2000, False, False)]
    items = [item._replace(lease=5) if item.key < b"k05" else item for item in ITEMS]
    second = BackupGroup(group=2, revision=500, index=600, term=2)
    groups = (GROUP, second)
    file_of(tmp_path / "a.kvb", items, partitions=2, groups=groups, leases=leases, prefix=b"other ")
    report = restore(
        restore_options(tmp_path, partitions=3, revision_bump=1000, accepts_loss=True),
        ignore_progress,
    )
    assert report["items"] == 20
    assert report["revisions"] == {"1": 1500, "2": 1500, "3": 1500}
    assert bootstrap_record(tmp_path / "n1").partitions == 3
    found: list[BackupItem] = []
    for group in (1, 2, 3):
        _, _, group_items = opened(tmp_path / "n1", group)
        tokens = TokenRange.of_partition(group - 1, 3)
        assert group_items, "every partition gets some of the twenty keys"
        assert all(tokens.holds(item.key) for item in group_items)
        found += group_items
    expected = {item.key: item.value for item in (*items, *_with_prefix(items, b"other "))}
    assert {item.key: item.value for item in found} == expected
    leased = {item.lease for item in found if item.lease}
    assert len(leased) == 2, "one lease from each old group"
    assert not leased & {5, 6}


def test_an_empty_cluster_can_be_restored(tmp_path: Path) -> None:
    file_of(tmp_path / "a.kvb", [], groups=(BackupGroup(group=1, revision=1),))
    assert restore(restore_options(tmp_path), ignore_progress)["items"] == 0
    _, manager, items = opened(tmp_path / "n1")
    assert items == []
    assert manager.replicas[1].machine.status().revision == 1_000_000_001


# --- Atomicity ---


def leftover_files(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir() if path.name != "a.kvb")


def test_corrupt_file_leaves_nothing_behind(tmp_path: Path) -> None:
    data = file_of(tmp_path / "a.kvb").read_bytes()
    for offset in (20, len(data) // 2, len(data) - 1):
        damaged = bytearray(data)
        damaged[offset] ^= 1
        (tmp_path / "a.kvb").write_bytes(bytes(damaged))
        with pytest.raises(CorruptBackup, match=r"a\.kvb is corrupt at byte \d+"):
            restore(restore_options(tmp_path), ignore_progress)
        assert leftover_files(tmp_path) == []


def test_incomplete_restore_uses_staging_directory(
    tmp_path: Path,
) -> None:
    large = [item._replace(value=b"v" * 1_000_000) for item in ITEMS]
    file_of(tmp_path / "a.kvb", large)
    seen: list[list[str]] = []

    def interrupt(items: int, read_bytes: int) -> None:
        assert items > 0
        assert read_bytes > 4_000_000
        seen.append(leftover_files(tmp_path))
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        restore(restore_options(tmp_path), interrupt)
    assert seen == [[f"n1{STAGING_SUFFIX}"]]
    assert leftover_files(tmp_path) == []


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"groups": ()}, "has no data for group 1"),
        (
            {"groups": (BackupGroup(group=2, revision=11),)},
            "group 2, which its header does not list",
        ),
        (
            {"groups": (BackupGroup(group=0, revision=11),)},
            "group 0, which its header does not list",
        ),
        ({"groups": (BackupGroup(group=1, revision=5),)}, "its group is only at revision 5"),
        ({"groups": (BackupGroup(group=1, revision=-5),)}, "invalid position: revision -5"),
        ({"groups": (BackupGroup(group=1, revision=9, index=1 << 63),)}, "has an invalid position"),
        ({"items": ITEMS[::-1]}, "the keys are out of order"),
        ({"items": [*ITEMS[:3], *ITEMS[:3]]}, "the keys are out of order"),
    ],
)
def test_inconsistent_backup_leaves_nothing_behind(
    tmp_path: Path, options: dict[str, object], reason: str
) -> None:
    file_of(tmp_path / "a.kvb", **options)  # type: ignore[arg-type]
    with pytest.raises(CorruptBackup, match=reason):
        restore(restore_options(tmp_path), ignore_progress)
    assert leftover_files(tmp_path) == []


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"level": FEATURE_LEVEL + 1}, "upgrade"),
        ({"protocol": "telepathy"}, "protocol 'telepathy'"),
        ({"partitions": 0, "groups": ()}, "lists 0 partitions"),
        ({"partitions": 1 << 30}, "lists 1073741824 partitions"),
    ],
)
def test_unsupported_backup_is_rejected(
    tmp_path: Path, options: dict[str, object], reason: str
) -> None:
    file_of(tmp_path / "a.kvb", **options)  # type: ignore[arg-type]
    with pytest.raises(RestoreError, match=reason):
        restore(restore_options(tmp_path), ignore_progress)
    assert leftover_files(tmp_path) == []


def test_non_empty_target_is_rejected(tmp_path: Path) -> None:
    file_of(tmp_path / "a.kvb")
    (tmp_path / "n1").mkdir()
    restore(restore_options(tmp_path), ignore_progress)
    with pytest.raises(RestoreError, match="is not empty; choose another --data"):
        restore(restore_options(tmp_path), ignore_progress)
    with pytest.raises(RestoreError, match="is not empty"):
        restore(restore_options(tmp_path, data=tmp_path / "a.kvb"), ignore_progress)
    (tmp_path / f"n2{STAGING_SUFFIX}").mkdir()
    with pytest.raises(RestoreError, match="another restore is running or has crashed"):
        restore(restore_options(tmp_path, "n2"), ignore_progress)
    with pytest.raises(RestoreError, match="mount point"):
        restore(restore_options(tmp_path, data=Path("/")), ignore_progress)


# --- Leases ---


def test_leases_are_restored_with_their_keys(tmp_path: Path) -> None:
    leased = [item._replace(lease=5) for item in ITEMS[:2]] + ITEMS[2:]
    leases = [BackupLease(5, 1000, False, False), BackupLease(7, 2000, False, False)]
    file_of(tmp_path / "a.kvb", leased, leases=leases)
    restore(restore_options(tmp_path), ignore_progress)
    _, manager, items = opened(tmp_path / "n1")
    assert items == leased
    (due,) = manager.replicas[1].machine.maintenance(GROUP.log_time + 1000)
    assert list(due.lease_expire.leases) == [5]


def test_key_with_a_ttl_is_restored_with_its_remaining_time(tmp_path: Path) -> None:
    leases = [BackupLease(5, 9000, False, True, 0, remaining_ms=1000)]
    file_of(tmp_path / "a.kvb", [ITEMS[0]._replace(lease=5)], leases=leases, level=8)
    restore(restore_options(tmp_path), ignore_progress)
    with contextlib.closing(RocksEngine(tmp_path / "n1" / "state", Config())) as engine:
        (space,) = engine.spaces()
        lease = LeaseTable(space, Overlay(engine), Config()).find(5)
    assert (lease.ttl_ms, lease.deadline) == (9000, GROUP.log_time + 1000)


@pytest.mark.parametrize(
    ("leases", "reason"),
    [
        ([BackupLease(5, 9, False, True, 0, remaining_ms=10)], "10 ms left, but a ttl of 9 ms"),
        ([], "lease 5, which is not in the backup"),
        ([BackupLease(5, 0, False, False)], "an invalid ttl of 0 ms"),
        ([BackupLease(5, 9, False, False), BackupLease(4, 9, False, False)], "are out of order"),
    ],
)
def test_invalid_leases_are_rejected(
    tmp_path: Path, leases: list[BackupLease], reason: str
) -> None:
    file_of(tmp_path / "a.kvb", [ITEMS[0]._replace(lease=5)], leases=leases)
    with pytest.raises(CorruptBackup, match=reason):
        restore(restore_options(tmp_path), ignore_progress)
    assert leftover_files(tmp_path) == []


# --- The subcommand ---


@pytest.mark.parametrize(
    ("more", "replicas"), [({}, 5), ({"partitions": 2, "accepts_loss": True}, 3)]
)
def test_default_replicas_are_those_of_a_new_cluster(tmp_path, more, replicas) -> None:
    file_of(tmp_path / "a.kvb")
    five = f"{CLUSTER},n4=127.0.0.1:7504,n5=127.0.0.1:7505"
    assert main(request(tmp_path, target={"initial_cluster": five}, **more)) == 0
    assert bootstrap_record(tmp_path / "n1").replicas == replicas


def test_subcommand_prints_progress_and_result_as_json(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    large = [item._replace(value=b"v" * 1_000_000) for item in ITEMS]
    file_of(tmp_path / "a.kvb", large)
    assert main(request(tmp_path, revision_bump=100)) == 0
    *progress, last = map(json.loads, capsys.readouterr().out.splitlines())
    assert progress
    assert all({"items", "read_bytes"} == set(line) for line in progress)
    assert last["restored"]["revisions"] == {"1": 111}
    assert bootstrap_record(tmp_path / "n1").replicas == 3


@pytest.mark.parametrize(
    ("more", "code", "report"),
    [
        ({}, 1, "a.kvb is not a kvorum backup"),
        ({"name": "n9"}, 2, "--name 'n9' is not listed in --initial-cluster"),
        ({"target": {"initial_cluster": "n1"}}, 2, "must be name=host:port"),
        ({"replicas": 4}, 2, "initial_cluster names 3 nodes"),
        ({"target": {"data": f"{__file__}/x"}}, 1, f"{__file__}/x"),
    ],
)
def test_invalid_input_gives_one_line_error(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    more: dict,
    code: int,
    report: str,
) -> None:
    if code == 1 and not more:
        (tmp_path / "a.kvb").write_text("hello")
    else:
        file_of(tmp_path / "a.kvb")
    assert offline.run("restore", request(tmp_path, **more)) == code
    captured = capsys.readouterr()
    assert captured.err.count("\n") == 1
    assert report in captured.err
    assert leftover_files(tmp_path) == []


@pytest.mark.parametrize("arguments", [[], ["a.kvb", "--data", "new"], ["12"]])
def test_subcommand_without_a_request_names_the_cli(arguments: list[str]) -> None:
    with pytest.raises(ConfigError, match="run 'kvorum backup restore'"):
        main(arguments)


@pytest.mark.parametrize(("with_users", "owners"), [(True, {2: {5}}), (False, {})])
def test_restored_leases_keep_only_owners_that_the_cluster_knows(
    tmp_path: Path, with_users: bool, owners: dict[int, set[int]]
) -> None:
    leases = [BackupLease(5, 2000, False, False, 2), BackupLease(6, 2000, False, False, 3)]
    file_of(tmp_path / "a.kvb", level=5, leases=leases, users=BackupUsers(last_number=2))
    restore(restore_options(tmp_path, without_users=not with_users), ignore_progress)
    with contextlib.closing(RocksEngine(tmp_path / "n1" / "state", Config())) as engine:
        (space,) = engine.spaces()
        table = LeaseTable(space, Overlay(engine), Config())
        assert (len(table), table.owners.by_user) == (2, owners)


def test_large_values_are_restored_into_files_without_their_keys(tmp_path: Path) -> None:
    """Large values must get RocksDB files of their own. A file that also held their keys would
    overlap the key range of every other file, and RocksDB would have to rewrite them all.
    """
    items = [item._replace(value=bytes(2000)) for item in ITEMS]
    file_of(tmp_path / "a.kvb", items, level=5)
    restore(restore_options(tmp_path), ignore_progress)
    with contextlib.closing(
        RocksEngine(tmp_path / "n1" / "state", Config(), read_only=True)
    ) as engine:
        tables = {(one["start_key"][4], one["end_key"][4]) for one in engine._database.live_files()}
    assert (Table.VALUE, Table.VALUE) in tables
    assert opened(tmp_path / "n1")[2] == items
