"""What a node can say about its cluster, and what clients are told first."""

from kvorum_proto.command_pb2 import WRONG_GROUP, GroupReport, RaiseLevel, Submission
from kvorum_server.clients.hello import HelloCache
from kvorum_server.events import Asked, Bootstrapped, Proposed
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


def test_members_and_leaders_are_those_of_the_replicas_here() -> None:
    cluster = trio()
    for machine in cluster.machines:
        directory = machine.manager.directory
        assert directory.addresses() == {n * 11: (f"n{n}", f"n{n}:7400") for n in (1, 2, 3)}
        assert directory.leader_of(GROUP) == 11
        assert directory.leaders() == {0: 1, GROUP: 1}
        assert directory.leader_address(GROUP) == "n1:7400"
        assert [contact.name for contact in directory.contacts()] == ["n1", "n2", "n3"]


def test_who_leaves_is_named_first_because_another_one_may_have_its_address() -> None:
    directory = trio().machines[0].manager.directory
    assert directory.catalog is not None
    directory.catalog.roster.members[33].leaving_since = 1
    assert [contact.name for contact in directory.contacts()] == ["n3", "n1", "n2"]


def test_who_holds_a_group_is_what_its_leader_has_reported_last() -> None:
    machine = trio().machines[0]
    directory = machine.manager.directory
    assert directory.holders(GROUP) == [11, 22, 33], "the one that should lead comes first"
    assert directory.catalog is not None
    report = GroupReport(group=GROUP, index=1000, voters=[44, 33], learners=[22])
    directory.catalog.roster.reports[GROUP] = report
    assert directory.holders(GROUP) == [22, 33, 44], "who has no seat any more comes last"
    assert directory.holders(99) == []
    assert directory.holder_address(GROUP) == "n2:7400"


def test_without_a_catalog_nobody_is_known() -> None:
    directory = ClusterView({})
    assert directory.catalog is None
    assert directory.addresses() == {}
    assert directory.contacts() == ()
    assert directory.leader_of(GROUP) is None
    assert directory.holders(GROUP) == []
    assert directory.leader_address(GROUP) == directory.name_of(None) == ""


def test_the_greeting_changes_with_the_leader_and_counts_its_changes() -> None:
    cluster = trio()
    _, second, third = cluster.machines
    hello_cache = HelloCache(third.manager, "n3")
    before = hello_cache.hello
    assert [partition.leader for partition in before.table.partitions] == ["n1:7400"]
    assert not hello_cache.refresh()
    cluster.elect(second)
    cluster.tick(2)
    assert hello_cache.refresh()
    assert [partition.leader for partition in hello_cache.hello.table.partitions] == ["n2:7400"]
    assert hello_cache.hello.table.version > before.table.version
    assert sorted(hello_cache.hello.addresses) == ["n1:7400", "n2:7400", "n3:7400"]


def test_the_greeting_says_who_holds_a_group() -> None:
    cluster = trio()
    machine = cluster.machines[0]
    hello_cache = HelloCache(machine.manager, "n1")
    (partition,) = hello_cache.hello.table.partitions
    assert partition.replicas == ["n1:7400", "n2:7400", "n3:7400"]
    before = hello_cache.hello.table
    ids = machine.request()
    machine.turn(Proposed(CLIENT, 0, ids, encoded(Submission(raise_level=RaiseLevel(level=1)))))
    cluster.settle()
    assert hello_cache.refresh(), "the catalog has changed"
    assert hello_cache.hello.table == before, "and nothing that concerns clients"


def test_a_node_without_a_cluster_has_no_greeting() -> None:
    hello_cache = HelloCache(Machine(11).manager, "n1")
    assert not hello_cache.refresh()
    assert not hello_cache.hello.cluster_id


def test_who_asks_for_a_group_that_is_elsewhere_is_told_where() -> None:
    machine = Machine(11)
    machine.turn(Bootstrapped(bootstrap_record([11, 22, 33], partitions=3, replicas=1)))
    machine.settle()
    held = set(machine.manager.replicas)
    for group in {1, 2, 3} - held:
        (request,) = machine.request()
        machine.turn(Asked(CLIENT, group, (request,), (get(b"k"),)))
        assert machine.error(request).code == WRONG_GROUP
        (holder,) = machine.manager.directory.holders(group)
        assert machine.error(request).leader == f"n{holder // 11}:7400"
