"""``kvorum-server recover --force-new-cluster``: a new cluster from one surviving node."""

import shutil
from pathlib import Path

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.files.lost_nodes import read_lost_nodes
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.errors import ConfigError
from kvorum_server.events import Proposed
from kvorum_server.offline import ToolError
from kvorum_server.offline.new_cluster import force_new_cluster
from kvorum_server.offline.recover import EntryName, skip_entry
from kvorum_server.offline.verify import verify
from kvorum_server.storage.errors import DirectoryInUse
from kvorum_server.storage.filedisk import FileDisk
from kvorum_server.storage.record import ReplicaCreated, StateLost
from kvorum_server.types import CATALOG_GROUP, Configuration, Entry, EntryKind, Member
from tests.unit.server.multigroup.manager_setup import CLIENT, GROUP, encoded, put
from tests.unit.server.offline.offline_setup import (
    IDENTITY,
    MEMBERS,
    DiskNode,
    entry,
    fingerprint,
    survivor,
    value,
)

LOST = 2
"""The ID of a partition that had no replica on the only surviving node."""

THREE = Configuration.initial(MEMBERS)
NEW_ID = b"new cluster id.."
OLD_ID = (b"c" * 16).hex()
NOW = 1_700_000_000_000_000
LOG = [entry(number, put(b"key %d" % number)) for number in range(1, 6)]


def recovered(data: Path) -> str:
    """Force a new cluster and return the warning shown to the operator."""
    shown: list[str] = []

    def confirm(warning: str) -> str:
        shown.append(warning)
        return f" {OLD_ID}\n"

    done = force_new_cluster(data, confirm, NEW_ID, NOW)
    assert NEW_ID.hex() in done
    return shown[0]


@pytest.mark.parametrize("names", [("late", "started"), ("started", "late")])
@pytest.mark.parametrize("term", [3, 4])
def test_directories_with_different_histories_are_rejected(tmp_path, names, term):
    """One node has run on a snapshot of two entries, and has elected a leader of `term`."""
    no_op = Entry(3, term, EntryKind.NO_OP, 250, 1, b"")
    survivor(tmp_path / "started", [*LOG[:2], no_op], commit=3)
    survivor(tmp_path / "late", LOG, commit=5)
    data, donor = (tmp_path / name for name in names)
    before = fingerprint(data)
    with pytest.raises(ToolError, match="different histories of group 1"):
        force_new_cluster(data, lambda _: OLD_ID, NEW_ID, NOW, donors=[donor], may_lose_rows=True)
    assert fingerprint(data) == before


def test_uncommitted_entry_is_not_a_different_history(tmp_path):
    survivor(tmp_path / "old", [*LOG[:2], entry(3, put(b"uncommitted"))], commit=2)
    survivor(tmp_path / "new", [*LOG[:2], entry(3, put(b"committed", b"1"), term=4)], commit=3)
    force_new_cluster(tmp_path / "old", lambda _: OLD_ID, NEW_ID, NOW, donors=[tmp_path / "new"])
    node = DiskNode(tmp_path / "old")
    node.lead()
    assert (value(node, b"uncommitted"), value(node, b"committed")) == (None, b"1")
    node.stop()


def test_single_survivor_serves_all_its_data(tmp_path: Path) -> None:
    survivor(tmp_path, LOG, commit=3)
    recovered(tmp_path)
    assert verify(tmp_path, lambda what, done, count: None).is_clean
    node = DiskNode(tmp_path)
    node.lead()
    assert [value(node, b"key %d" % number) for number in range(1, 6)] == [b"v"] * 5
    (result,) = node.submit(put(b"after"))
    assert not result.HasField("error")
    for group in (CATALOG_GROUP, GROUP):
        configuration = node.manager.replicas[group].consensus.configuration
        assert (configuration.voters, configuration.outgoing) == ((2,), ())
        assert configuration.members == (Member(2, IDENTITY),)
        assert configuration.next_replica == THREE.next_replica, "replica IDs are not reused"
        assert configuration.version > THREE.version
        assert node.manager.directory.catalog is not None
        placement = node.manager.directory.catalog.placement(group)
        assert [seat.identity for seat in placement.seats] == [IDENTITY]
        assert placement.version == configuration.version
        assert node.manager.replicas[group].consensus.term > 5
    catalog = node.manager.directory.catalog
    assert catalog is not None
    assert [member.name for member in catalog.members()] == ["n2"]
    assert sorted(catalog.roster.removed) == [7, 9]
    for _ in range(40):
        node.tick()
    assert "members change" not in node.names, "no membership change remains"
    node.stop()


def test_a_learner_and_a_joint_configuration_are_recovered_as_well(tmp_path: Path) -> None:
    joint = Configuration(
        voters=(1, 4),
        outgoing=(1, 3),
        learners=(2,),
        members=(Member(1, 7), Member(2, IDENTITY), Member(3, 9), Member(4, 11)),
        next_replica=5,
        version=100,
    )
    change = Entry(6, 4, EntryKind.CONFIGURATION, 700, 1, joint.encode())
    survivor(tmp_path, [*LOG, change])
    recovered(tmp_path)
    node = DiskNode(tmp_path)
    node.lead()
    configuration = node.manager.replicas[GROUP].consensus.configuration
    assert (configuration.voters, configuration.outgoing, configuration.learners) == ((2,), (), ())
    assert configuration.next_replica == 5
    assert node.manager.directory.catalog is not None
    placement = node.manager.directory.catalog.placement(GROUP)
    assert configuration.version == placement.version, "the next placement will be followed"
    assert value(node, b"key 5") == b"v"
    node.stop()


def test_recovered_catalog_is_same_with_and_without_rows(tmp_path: Path) -> None:
    rosters = []
    for has_rows in (True, False):
        data = tmp_path / str(has_rows)
        survivor(data, LOG)
        DiskNode(data).stop()
        if not has_rows:
            shutil.rmtree(data / "state")
        recovered(data)
        node = DiskNode(data)
        node.lead()
        assert node.manager.directory.catalog is not None
        rosters.append(node.manager.directory.catalog.roster)
        node.stop()
    assert rosters[0] == rosters[1]


def test_the_new_cluster_has_another_id_and_remembers_the_old_one(tmp_path: Path) -> None:
    survivor(tmp_path, LOG)
    recovered(tmp_path)
    for _ in range(2):
        node = DiskNode(tmp_path)
        bootstrap = node.manager.bootstrap
        assert bootstrap is not None
        assert bootstrap.cluster_id == NEW_ID
        assert bootstrap.recovered_from == b"c" * 16
        assert [member.name for member in bootstrap.members] == ["n1", "n2", "n3"]
        assert bootstrap.initial_cluster_hash == b"h" * 16, "the node starts with its old options"
        node.stop()


def test_warning_lists_possible_loss_and_forbidden_actions(tmp_path: Path) -> None:
    survivor(tmp_path, LOG, commit=3)
    warning = recovered(tmp_path)
    assert "creates a NEW cluster on n2" in warning
    assert "ACKNOWLEDGED WRITES MAY BE LOST" in warning
    assert "group 1: every entry after 5 (term 3, log time 500 ms)" in warning
    assert "group 1: entries 4 to 5 were not known to be committed here" in warning
    assert "NEVER START THE OTHER NODES AGAIN with their data (n1, n3)" in warning


def test_members_added_since_last_checkpoint_are_listed(tmp_path: Path) -> None:
    """They are in the catalog log, but not yet in any row on disk."""
    node = DiskNode(tmp_path)
    node.found()
    add = wire.Submission(add_member=wire.AddMember(name="n9", address="h9:1"))
    join = wire.Submission(
        join_member=wire.JoinMember(
            identity=99, name="n9", address="h9:1", supported_level=FEATURE_LEVEL
        )
    )
    for request, command in enumerate((add, join), 900):
        node.turn(Proposed(CLIENT, CATALOG_GROUP, (request,), encoded(command)))
        assert node.answers[request].HasField("done")
    node.stop(flush=False)
    assert "NEVER START THE OTHER NODES AGAIN with their data (n9)" in recovered(tmp_path)


def test_partition_without_local_replica_is_recreated_empty(tmp_path: Path) -> None:
    survivor(tmp_path, LOG, partitions=2)
    assert "group 2: EVERYTHING; it has no replica here and is recreated empty" in recovered(
        tmp_path
    )
    assert verify(tmp_path, lambda what, done, count: None).is_clean
    for _ in range(2):
        node = DiskNode(tmp_path)
        node.lead()
        assert sorted(node.manager.replicas) == [CATALOG_GROUP, GROUP, LOST]
        keys = [b"key %d" % number for number in range(1, 6)]
        assert b"v" in [value(node, key) for key in keys]
        assert [value(node, key, LOST) for key in keys] == [None] * 5
        assert node.manager.directory.catalog is not None
        assert sorted(node.manager.directory.catalog.roster.placements) == [
            CATALOG_GROUP,
            GROUP,
            LOST,
        ]
        node.stop()


def test_partition_with_empty_learner_counts_as_lost(tmp_path: Path) -> None:
    """The surviving node had just become a learner of the partition and had received no data yet.
    Recovery must report all data of that partition as lost.
    """
    learner = Configuration(
        voters=(1, 2),
        outgoing=(),
        learners=(4,),
        members=(Member(1, 7), Member(2, 9), Member(4, IDENTITY)),
        next_replica=5,
        version=3,
    )
    survivor(tmp_path, LOG, more=[ReplicaCreated(LOST, 4, 9, learner)], partitions=2)
    assert "group 2: EVERYTHING" in recovered(tmp_path)
    node = DiskNode(tmp_path)
    node.lead()
    assert node.manager.replicas[LOST].replica == 5, "no replica id is used twice"
    node.stop()


def test_revisions_start_above_all_earlier_ones(tmp_path: Path) -> None:
    survivor(tmp_path, LOG, partitions=2)
    recovered(tmp_path)
    node = DiskNode(tmp_path)
    node.lead()
    for group in (GROUP, LOST):
        status = node.manager.replicas[group].machine.status()
        assert status.revision == status.compacted_revision == NOW
    (result,) = node.submit(put(b"after"))
    assert result.put.revision == NOW + 1
    history = wire.Query(get=wire.Get(key=b"key 1", revision=2))
    answer = node.manager.replicas[GROUP].machine.read(history)
    assert isinstance(answer, wire.Result)
    assert answer.error.code == wire.COMPACTED
    assert node.manager.directory.level == FEATURE_LEVEL
    node.stop()


def test_clock_behind_does_not_lower_revisions(tmp_path: Path) -> None:
    """Recovery raises the revision to a value taken from the system clock. A second recovery with a
    clock that is behind must not lower the revision.
    """
    survivor(tmp_path, LOG)
    recovered(tmp_path)
    force_new_cluster(tmp_path, lambda _: NEW_ID.hex(), b"a third cluster.", revision=7)
    node = DiskNode(tmp_path)
    node.lead()
    assert node.manager.replicas[GROUP].machine.status().revision > NOW
    node.stop()


def test_transactions_with_lost_partition_are_listed_and_resolved(tmp_path: Path) -> None:
    """There are two transactions. The first is waiting for a lost partition to decide its outcome.
    The second has committed, but some of its writes were in the lost partition.
    """
    in_doubt = wire.TransactionId(number=b"w" * 16, primary=LOST, not_after=9_000)
    prepare = wire.Prepare(
        transaction=in_doubt,
        part=wire.TransactionPart(writes=[wire.Operation(put=wire.Put(key=b"locked", value=b"1"))]),
    )
    done = wire.TransactionId(number=b"d" * 16, primary=GROUP, not_after=5_000)
    decide = wire.Decide(transaction=done, commit=True, participants=[LOST])
    survivor(
        tmp_path,
        [entry(1, wire.Submission(prepare=prepare)), entry(2, wire.Submission(decide=decide))],
        partitions=2,
    )
    warning = recovered(tmp_path)
    assert (
        f"transaction {in_doubt.number.hex()}-2-9000: its outcome was lost with group 2" in warning
    )
    committed = f"transaction {done.number.hex()}-1-5000: it was committed, but its writes in group"
    assert committed in warning
    node = DiskNode(tmp_path)
    node.lead()
    for _ in range(node.config.transaction_patience_ms // node.config.tick_ms + 4):
        node.tick()
    answer = node.manager.replicas[GROUP].machine.read(
        wire.Query(transactions=wire.TransactionsQuery())
    )
    assert isinstance(answer, wire.Result)
    assert not answer.transactions.transactions, "no lock or unsettled transaction remains"
    node.stop()


def test_lost_node_names_are_recorded(tmp_path: Path) -> None:
    survivor(tmp_path, LOG)
    recovered(tmp_path)
    assert read_lost_nodes(tmp_path) == {"n1", "n3"}


def test_a_wrong_cluster_id_changes_nothing(tmp_path: Path) -> None:
    survivor(tmp_path, LOG)
    before = fingerprint(tmp_path)
    with pytest.raises(ToolError, match="'yes' is not the id of the cluster; nothing was"):
        force_new_cluster(tmp_path, lambda warning: "yes", NEW_ID, NOW)
    assert fingerprint(tmp_path) == before


def test_lost_state_is_rebuilt_from_a_complete_log(tmp_path: Path) -> None:
    survivor(tmp_path, LOG, more=[StateLost(GROUP, 2)])
    recovered(tmp_path)
    report = verify(tmp_path, lambda *_: None)
    assert report.is_clean
    assert not any(group.state_lost for group in report.groups)


def test_corrupt_or_unbootstrapped_directory_is_rejected(tmp_path: Path) -> None:
    fresh = tmp_path / "fresh"
    DiskNode(fresh).stop()
    with pytest.raises(
        ToolError, match="belongs to no cluster yet, so there is nothing to recover"
    ):
        recovered(fresh)
    damaged = tmp_path / "damaged"
    survivor(damaged, LOG)
    path = damaged / "log/0000000000000001.wal"
    content = bytearray(path.read_bytes())
    content[200] ^= 1
    path.write_bytes(content)
    with pytest.raises(ToolError, match=r"is corrupt \(log/0+1\.wal at byte \d+: .*use another"):
        recovered(damaged)
    with pytest.raises(ToolError, match=r"write-ahead log is corrupt: log/.*nothing was changed"):
        skip_entry(damaged, EntryName(GROUP, 1, 1))
    assert path.read_bytes() == content
    with pytest.raises(ConfigError, match="it has no log/"):
        recovered(tmp_path / "nothing")


def test_a_running_node_is_not_recovered(tmp_path: Path) -> None:
    survivor(tmp_path, LOG)
    disk = FileDisk(tmp_path / "log")
    with pytest.raises(DirectoryInUse):
        recovered(tmp_path)
    with pytest.raises(DirectoryInUse):
        skip_entry(tmp_path, EntryName(GROUP, 1, 1))
    disk.close()
