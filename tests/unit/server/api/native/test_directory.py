"""A node's view of its cluster, and the hello that clients receive."""

from kvorum_proto.command_pb2 import WRONG_GROUP, GroupReport, RaiseLevel, Submission
from kvorum_server.api.native.hello import HelloCache
from kvorum_server.events import Bootstrapped, Proposed, Queried
from kvorum_server.multigroup.cluster_view import ClusterView
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    GROUP,
    Machine,
    bootstrap_record,
    encoded,
    get,
    trio,
)


def test_members_and_leaders_come_from_local_replicas() -> None:
    cluster = trio()
    for machine in cluster.machines:
        directory = machine.manager.directory
        assert directory.addresses() == {n * 11: (f"n{n}", f"n{n}:7400") for n in (1, 2, 3)}
        assert directory.leader_of(GROUP) == 11
        assert directory.leaders() == {0: 1, GROUP: 1}
        assert directory.leader_address(GROUP) == "n1:7400"
        assert [contact.name for contact in directory.contacts()] == ["n1", "n2", "n3"]


def test_leaving_member_is_listed_first() -> None:
    # Another member may already have the address of the leaving one.
    directory = trio().machines[0].manager.directory
    assert directory.catalog is not None
    directory.catalog.roster.members[33].leaving_since = 1
    assert [contact.name for contact in directory.contacts()] == ["n3", "n1", "n2"]


def test_holders_come_from_latest_group_report() -> None:
    machine = trio().machines[0]
    directory = machine.manager.directory
    assert directory.holders(GROUP) == [11, 22, 33], "the preferred leader comes first"
    assert directory.catalog is not None
    report = GroupReport(group=GROUP, index=1000, voters=[44, 33], learners=[22])
    directory.catalog.roster.reports[GROUP] = report
    assert directory.holders(GROUP) == [22, 33, 44], "a node without a replica comes last"
    assert directory.holders(99) == []
    assert directory.holder_address(GROUP) == "n2:7400"


def test_view_without_catalog_is_empty() -> None:
    directory = ClusterView({})
    assert directory.catalog is None
    assert directory.addresses() == {}
    assert directory.contacts() == ()
    assert directory.leader_of(GROUP) is None
    assert directory.holders(GROUP) == []
    assert directory.leader_address(GROUP) == directory.name_of(None) == ""


def test_hello_and_table_version_change_with_leader() -> None:
    cluster = trio()
    _, second, third = cluster.machines
    hello_cache = HelloCache(third.manager, "n3", 1000)
    before = hello_cache.hello
    assert [partition.leader for partition in before.table.partitions] == ["n1:7400"]
    assert not hello_cache.refresh()
    cluster.elect(second)
    cluster.tick(2)
    assert hello_cache.refresh()
    assert [partition.leader for partition in hello_cache.hello.table.partitions] == ["n2:7400"]
    assert hello_cache.hello.table.version > before.table.version
    assert sorted(hello_cache.hello.addresses) == ["n1:7400", "n2:7400", "n3:7400"]


def test_hello_lists_replicas_of_group() -> None:
    cluster = trio()
    machine = cluster.machines[0]
    hello_cache = HelloCache(machine.manager, "n1", 1000)
    (partition,) = hello_cache.hello.table.partitions
    assert partition.replicas == ["n1:7400", "n2:7400", "n3:7400"]
    before = hello_cache.hello.table
    ids = machine.request()
    machine.turn(Proposed(CLIENT, 0, ids, encoded(Submission(raise_level=RaiseLevel(level=1)))))
    cluster.settle()
    assert hello_cache.refresh(), "the catalog has changed"
    assert hello_cache.hello.table == before, "the change does not affect clients"


def test_node_without_cluster_has_empty_hello() -> None:
    hello_cache = HelloCache(Machine(11).manager, "n1", 1000)
    assert not hello_cache.refresh()
    assert not hello_cache.hello.cluster_id


def test_request_for_remote_group_is_redirected() -> None:
    machine = Machine(11)
    machine.turn(Bootstrapped(bootstrap_record([11, 22, 33], partitions=3, replicas=1)))
    machine.settle()
    held = set(machine.manager.replicas)
    for group in {1, 2, 3} - held:
        (request,) = machine.request()
        machine.turn(Queried(CLIENT, group, (request,), (get(b"k"),)))
        assert machine.error(request).code == WRONG_GROUP
        (holder,) = machine.manager.directory.holders(group)
        assert machine.error(request).leader == f"n{holder // 11}:7400"
