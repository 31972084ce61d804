"""Decisions about peer streams, tested without connections."""

import dataclasses

import pytest

from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember, PeerFrame
from kvorum_server.events import Bootstrapped, PeerConnected, PeerDisconnected
from kvorum_server.peers.codec import MalformedFrame
from kvorum_server.peers.handshake import LocalNode
from kvorum_server.peers.peer_streams import (
    FALLBACK_DIAL_SECONDS,
    RETRY_SECONDS_MAX,
    Dialling,
)
from kvorum_server.types import Contact
from tests.unit.server.peers.peer_setup import HASH
from tests.unit.server.peers.peer_streams_setup import CLUSTER, Node

FOREIGN = Bootstrap(cluster_id=b"another", members=CLUSTER.members)


def hello(name: str, identity: int, **changes: object) -> bytes:
    """Return the first frame of a member whose host is its name."""
    other = LocalNode(name, identity, 1, FEATURE_LEVEL, HASH, CLUSTER, address=f"{name}:7400")
    other = dataclasses.replace(other, **changes)  # type: ignore[arg-type]
    return PeerFrame(hello=other.hello()).SerializeToString()


def handshake(dialler: Node, contact: Contact, acceptor: Node) -> tuple[bool, bool]:
    """Perform a handshake and return whether the acceptor and the dialler keep the stream."""
    accepted = acceptor.streams.accept(dialler.streams.hello(contact))
    assert not accepted.status, accepted.reason
    answer = acceptor.streams.answer(accepted)
    answered = dialler.streams.answered(contact, answer)
    for node, verdict in ((acceptor, accepted), (dialler, answered)):
        if verdict.is_established:
            node.streams.begin(verdict.peer)
    return accepted.is_established, answered.is_established


def test_member_that_is_not_dialled_keeps_its_own_stream() -> None:
    """Normally n2 would open the stream to n1, but a stream that n1 opens is kept too. n2 might
    never dial, because it lacks n1's address or believes that an old stream is still open.
    """
    node, peer = Node(), Node(name="n2", identity=2)
    contact = Contact("n2:7400", "n2", 2)
    assert not node.streams.has_to_dial(contact)
    assert handshake(node, contact, peer) == (True, True)
    assert handshake(node, contact, peer) == (False, False), "one stream is enough"
    again = Node()
    again.myself = dataclasses.replace(again.myself, boot=2, process=7)
    assert handshake(again, contact, peer) == (True, True)


@pytest.mark.parametrize("identity", [2, 9])
def test_last_node_of_new_cluster_connects_without_waiting_for_its_peer(identity: int) -> None:
    last, waiting = Node(None), Node(None, "n2", identity)
    assert handshake(last, Contact("n2:7400", "n2"), waiting) == (True, True)


@pytest.mark.parametrize("identity", [2, 9])
@pytest.mark.parametrize("is_named", [True, False])
def test_restored_node_connects_to_an_empty_member_that_cannot_dial_it(identity, is_named):
    """An address from --join has no name, and the empty node knows only its own options."""
    cluster = Bootstrap()
    cluster.CopyFrom(CLUSTER)
    cluster.members[1].identity = identity
    node, empty = Node(cluster), Node(None, "n2", identity)
    empty.myself = dataclasses.replace(empty.myself, joining=True)
    contact = Contact("n2:7400", "n2", identity) if is_named else Contact("n2:7400")
    assert handshake(node, contact, empty) == (True, True)


def test_fallback_stream_to_older_release_is_not_kept() -> None:
    node, contact = Node(), Contact("n2:7400", "n2", 2)
    assert not node.streams.answered(contact, hello("n2", 2)).is_established


def test_fallback_dial_is_immediate_after_its_stream_ends() -> None:
    node = Node()
    node.streams.refresh()
    dialling = Dialling(node.streams, "n2:7400", lambda: 1.0)
    assert dialling.pause() == RETRY_SECONDS_MAX, "soon after the start"
    dialling.ended(0)
    assert dialling.pause() == RETRY_SECONDS_MAX
    assert dialling.pause() == FALLBACK_DIAL_SECONDS
    dialling.ended(2)
    assert dialling.pause() == node.streams.retry_seconds_max
    assert dialling.pause() == 0.0, "the peer will not dial"
    assert dialling.contact() == Contact("n2:7400", "n2", 2)


@pytest.mark.parametrize("bootstrap", [CLUSTER, None])
@pytest.mark.parametrize("name", ["n1", "n2"])
def test_name_temporarily_resolving_to_other_node_is_ignored(
    bootstrap: Bootstrap | None, name: str
) -> None:
    """The name may even resolve to this node."""
    node = Node(bootstrap)
    other = node if name == "n1" else Node(bootstrap, name, 2)
    assert handshake(node, Contact("n3:7400", "n3", 0), other) == (False, False)
    assert not node.expelled
    assert not other.events
    assert node.streams.known("n3:7400") is None, "no node is recorded at that address"


def test_new_node_stops_when_ip_address_has_wrong_node() -> None:
    node, other = Node(None), Node(None, "n2", 2)
    handshake(node, Contact("10.0.0.3:7400", "n3", 0), other)
    assert "the node at 10.0.0.3:7400 is n2, not n3" in node.expelled[0]


@pytest.mark.parametrize(("cluster", "stops"), [(CLUSTER, True), (FOREIGN, False)])
def test_removal_notice_is_accepted_only_from_own_cluster(cluster: Bootstrap, stops: bool) -> None:
    """A node stops as soon as one member of its cluster reports that the node was removed. It
    cannot wait for a majority, because most members that it knows might no longer exist.
    """
    removed, member = Node(), Node(name="n2", identity=2)
    removed.others = [Contact(f"n{number}:7400", f"n{number}", number) for number in (2, 3, 4)]
    removed.streams.refresh()
    member.myself = dataclasses.replace(
        member.myself, bootstrap=cluster, removed=frozenset({removed.myself.identity})
    )
    assert handshake(removed, removed.others[0], member) == (False, False)
    assert bool(removed.expelled) is stops


def test_removal_notice_reaches_a_node_that_dials_a_join_address() -> None:
    removed, member = Node(), Node(name="n2", identity=2)
    removed.others = [Contact(f"n{number}:7400", f"n{number}", number) for number in (2, 3, 4)]
    removed.streams.refresh()
    member.myself = dataclasses.replace(member.myself, removed=frozenset({removed.myself.identity}))
    assert handshake(removed, Contact("n2:7400"), member) == (False, False)
    assert removed.expelled


def test_unknown_member_is_dialled_after_its_hello() -> None:
    """The node takes the new member's address from that member's own handshake, because all the
    members that could have passed on the address might be gone.
    """
    node = Node()
    verdict = node.streams.accept(hello("n9", 9))
    assert (verdict.status, verdict.is_established) == ("", False), "this node must dial"
    assert "n9:7400" in node.dialled
    node.streams.refresh()
    assert node.streams.known("n9:7400") == Contact("n9:7400", "n9", 9)
    node.myself = dataclasses.replace(node.myself, removed=frozenset({9}))
    node.streams.refresh()
    assert node.streams.known("n9:7400") is None


def test_new_node_dials_current_members() -> None:
    node = Node(bootstrap=None)
    stream = node.streams.begin(node.streams.accept(hello("n2", 2)).peer)
    members = [
        InitialMember(identity=identity, name=name, address=f"{name}:7400")
        for identity, name in ((5, "n1"), (7, "n7"))
    ]
    stream.receive(PeerFrame(bootstrap=CLUSTER, members=members).SerializeToString())
    assert node.events[-1] == Bootstrapped(CLUSTER)
    node.streams.refresh()
    assert node.dialled == ["n2:7400", "n7:7400"]


@pytest.mark.parametrize("has_catalog", [False, True])
def test_restarted_node_dials_reported_members_only_without_catalog(has_catalog) -> None:
    node = Node()
    known = (Contact("n2:7400", "n2", 2),) if has_catalog else ()
    node.myself = dataclasses.replace(node.myself, members=known)
    stream = node.streams.begin(node.streams.accept(hello("n2", 2)).peer)
    members = [InitialMember(identity=7, name="n7", address="n7:7400")]
    stream.receive(PeerFrame(bootstrap=CLUSTER, members=members).SerializeToString())
    assert ("n7:7400" in node.dialled) is not has_catalog


@pytest.mark.parametrize("is_initial", [False, True])
@pytest.mark.parametrize(
    "replaced",
    [Contact("n1:7400", "n1", 4), Contact("n1:7400", "n0", 4), Contact("10.0.0.1:7400", "n1", 4)],
)
def test_fresh_replacement_does_not_dial_its_predecessor(replaced, is_initial) -> None:
    node = Node(bootstrap=None)
    stream = node.streams.begin(node.streams.accept(hello("n2", 2)).peer)
    member = InitialMember(identity=4, name=replaced.name, address=replaced.address)
    stream.receive(PeerFrame(bootstrap=CLUSTER, members=[member]).SerializeToString())
    if is_initial:
        node.others.append(replaced)
    node.streams.refresh()
    assert node.dialled == ["n2:7400"]

    node.myself = dataclasses.replace(node.myself, bootstrap=CLUSTER)
    node.streams.announce()
    if replaced.address != node.myself.address:
        assert node.dialled == ["n2:7400", replaced.address], "it may still run elsewhere"


def test_malformed_frame_counts_as_lost_stream() -> None:
    node = Node()
    dialling = Dialling(node.streams, "n2:7400", lambda: 0.5)
    node.streams.refresh()
    stream = node.streams.begin(node.streams.accept(hello("n2", 2)).peer)
    verdict = node.streams.end(stream, MalformedFrame("nonsense"))
    assert (verdict.status, verdict.reason) == ("INVALID_ARGUMENT", "nonsense")
    dialling.ended(verdict.peer.identity)
    assert node.events == [PeerConnected(2)], "one reconnect is attempted first"
    dialling.ended(0)
    assert node.events == [PeerConnected(2), PeerDisconnected(2)]


def test_hello_name_must_match_certificate_on_both_sides() -> None:
    node, contact = Node(), Contact("n7:7400", "n7", 7)
    for verdict in (
        node.streams.accept(hello("n7", 7), "n8"),
        node.streams.answered(contact, hello("n7", 7), "n8"),
    ):
        assert not verdict.is_established
    refused = node.streams.accept(hello("n7", 7), "n8")
    assert refused.status == "PERMISSION_DENIED"
    assert "n7 has the certificate of n8" in refused.reason
    assert not node.streams.hellos
    assert node.streams.accept(hello("n7", 7), "n7").status == ""
    assert node.streams.answered(contact, hello("n7", 7), "n7").is_established


def test_removed_node_is_recognized_by_certificate_name() -> None:
    """A removed node is rejected even if it presents a new node ID, because its certificate still
    has the removed name.
    """
    node = Node()
    node.myself = dataclasses.replace(
        node.myself, removed=frozenset({9}), removed_names=frozenset({"n9"})
    )
    refused = node.streams.accept(hello("n9", 10), "n9")
    assert refused.status == "PERMISSION_DENIED", "it may have rejoined without our knowledge"
    assert "n9 was removed from the cluster of n1" in refused.reason
    for changes in (
        {"members": (Contact("n9:7400", "n9", 10),)},
        {"expected": frozenset({"n9"})},
    ):
        present = Node()
        present.myself = dataclasses.replace(node.myself, **changes)
        assert present.streams.accept(hello("n9", 10), "n9").status == ""


def test_removal_notice_requires_member_name() -> None:
    """The sender uses the node ID of a member but has a different name, so its notice must not stop
    the node. Certificates prove only names, so any node could send a false ID.
    """
    removed, other = Node(), Node(name="n9", identity=2)
    removed.others = [Contact("n9:7400", "n9", 2), Contact("n3:7400", "n3", 3)]
    removed.streams.refresh()
    other.myself = dataclasses.replace(other.myself, removed=frozenset({removed.myself.identity}))
    assert handshake(removed, removed.others[0], other) == (False, False)
    assert not removed.expelled
