"""What a node decides about its streams with peers, without any stream."""

import dataclasses
from collections.abc import Mapping, Sequence

import pytest

from kvorum_proto.peer_pb2 import Bootstrap, InitialMember, PeerFrame, PeerHello
from kvorum_server.config import Config
from kvorum_server.events import Bootstrapped, Event, PeerConnected, PeerDisconnected
from kvorum_server.peers.codec import MalformedFrame
from kvorum_server.peers.handshake import Self
from kvorum_server.peers.peer_streams import (
    FALLBACK_DIAL_SECONDS,
    RETRY_SECONDS_MAX,
    Dialling,
    PeerStreams,
)
from kvorum_server.types import Contact
from tests.unit.server.clients.test_peers import HASH, Log

CLUSTER = Bootstrap(
    cluster_id=b"c",
    members=[
        InitialMember(identity=5, name="n1", address="n1:7400"),
        InitialMember(identity=2, name="n2", address="n2:7400"),
    ],
    initial_cluster_hash=HASH,
    partitions=1,
    replicas=2,
    protocol="raft",
)

FOREIGN = Bootstrap(cluster_id=b"another", members=CLUSTER.members)


class Node:
    """Node n1, with the identity 5, unless told otherwise."""

    def __init__(
        self, bootstrap: Bootstrap | None = CLUSTER, name: str = "n1", identity: int = 5
    ) -> None:
        self.myself = Self(name, identity, 1, 1, HASH, bootstrap, address=f"{name}:7400")
        self.events: list[Event] = []
        self.dialled: list[str] = []
        self.expelled: list[str] = []
        self.others = [Contact("n2:7400", "n2", 2)]
        self.streams = PeerStreams(
            config=Config(),
            member=self,
            post=self.events.append,
            dial=self.dialled.append,
            expelled=self.expelled.append,
            log=Log(),
        )

    def introduction(self) -> Self:
        return self.myself

    def contacts(self, connected: int) -> Sequence[Contact]:
        return self.others

    def found(self, fresh: Mapping[str, PeerHello]) -> Bootstrap | None:
        return None


def hello(name: str, identity: int, **changes: object) -> bytes:
    """The first frame of a member that listens at its name."""
    other = Self(name, identity, 1, 1, HASH, CLUSTER, address=f"{name}:7400")
    other = dataclasses.replace(other, **changes)  # type: ignore[arg-type]
    return PeerFrame(hello=other.hello()).SerializeToString()


def meet(dialler: Node, contact: Contact, acceptor: Node) -> tuple[bool, bool]:
    """Somebody answers where a node ought to be; whether a stream stands on either side."""
    accepted = acceptor.streams.accept(dialler.streams.hello(contact))
    assert not accepted.status, accepted.reason
    answer = acceptor.streams.answer(accepted)
    answered = dialler.streams.answered(contact, answer)
    for node, verdict in ((acceptor, accepted), (dialler, answered)):
        if verdict.stands:
            node.streams.begin(verdict.peer)
    return accepted.stands, answered.stands


def test_a_member_that_nobody_dials_keeps_the_stream_that_it_has_dialled() -> None:
    """Its peer may not know where it is, and take the stream with its last process for alive."""
    node, peer = Node(), Node(name="n2", identity=2)
    contact = Contact("n2:7400", "n2", 2)
    assert not node.streams.has_to_dial(contact)
    assert meet(node, contact, peer) == (True, True)
    assert meet(node, contact, peer) == (False, False), "one stream is enough"
    again = Node()
    again.myself = dataclasses.replace(again.myself, boot=2, process=7)
    assert meet(again, contact, peer) == (True, True)


def test_a_peer_of_an_earlier_release_does_not_keep_such_a_stream() -> None:
    node, contact = Node(), Contact("n2:7400", "n2", 2)
    assert not node.streams.answered(contact, hello("n2", 2)).stands


def test_who_was_dialled_with_its_stream_still_there_is_dialled_again_at_once() -> None:
    node = Node()
    node.streams.refresh()
    dialling = Dialling(node.streams, "n2:7400", lambda: 1.0)
    assert dialling.pause() == RETRY_SECONDS_MAX, "soon after the start"
    dialling.ended(0)
    assert dialling.pause() == RETRY_SECONDS_MAX
    assert dialling.pause() == FALLBACK_DIAL_SECONDS
    dialling.ended(2)
    assert dialling.pause() == node.streams.retry_seconds_max
    assert dialling.pause() == 0.0, "nobody else has to"
    assert dialling.contact() == Contact("n2:7400", "n2", 2)


@pytest.mark.parametrize("bootstrap", [CLUSTER, None])
@pytest.mark.parametrize("name", ["n1", "n2"])
def test_a_name_that_leads_to_another_node_for_a_while_changes_nothing(
    bootstrap: Bootstrap | None, name: str
) -> None:
    """To this node itself perhaps."""
    node = Node(bootstrap)
    other = node if name == "n1" else Node(bootstrap, name, 2)
    assert meet(node, Contact("n3:7400", "n3", 0), other) == (False, False)
    assert not node.expelled
    assert not other.events
    assert node.streams.known("n3:7400") is None, "nobody is thought to be there"


def test_a_new_node_stops_when_another_one_has_the_ip_address_of_a_third() -> None:
    node, other = Node(None), Node(None, "n2", 2)
    meet(node, Contact("10.0.0.3:7400", "n3", 0), other)
    assert "the node at 10.0.0.3:7400 is n2, not n3" in node.expelled[0]


@pytest.mark.parametrize(("cluster", "stops"), [(CLUSTER, True), (FOREIGN, False)])
def test_a_removed_node_believes_one_member_and_no_stranger(
    cluster: Bootstrap, stops: bool
) -> None:
    """Most of those that it knows may be gone."""
    removed, member = Node(), Node(name="n2", identity=2)
    removed.others = [Contact(f"n{number}:7400", f"n{number}", number) for number in (2, 3, 4)]
    removed.streams.refresh()
    member.myself = dataclasses.replace(
        member.myself, bootstrap=cluster, removed=frozenset({removed.myself.identity})
    )
    assert meet(removed, removed.others[0], member) == (False, False)
    assert bool(removed.expelled) is stops


def test_a_removed_node_of_an_earlier_release_hears_it_at_the_end_of_its_stream() -> None:
    member = Node()
    member.myself = dataclasses.replace(member.myself, removed=frozenset({9}))
    verdict = member.streams.accept(hello("n9", 9))
    assert verdict.status == "FAILED_PRECONDITION"
    assert "n9 was removed from the cluster of n1" in verdict.reason


def test_who_joined_while_we_were_away_is_dialled_when_it_has_waited_for_us() -> None:
    """Nobody else may be left who could tell us of it."""
    node = Node()
    verdict = node.streams.accept(hello("n9", 9))
    assert (verdict.status, verdict.stands) == ("", False), "it is on us to dial"
    assert "n9:7400" in node.dialled
    node.streams.refresh()
    assert node.streams.known("n9:7400") == Contact("n9:7400", "n9", 9)
    node.myself = dataclasses.replace(node.myself, removed=frozenset({9}))
    node.streams.refresh()
    assert node.streams.known("n9:7400") is None


def test_a_newcomer_dials_the_members_of_today_and_not_only_those_of_the_beginning() -> None:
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


def test_a_stream_that_carried_nonsense_is_lost_like_any_other() -> None:
    node = Node()
    dialling = Dialling(node.streams, "n2:7400", lambda: 0.5)
    node.streams.refresh()
    stream = node.streams.begin(node.streams.accept(hello("n2", 2)).peer)
    verdict = node.streams.end(stream, MalformedFrame("nonsense"))
    assert (verdict.status, verdict.reason) == ("INVALID_ARGUMENT", "nonsense")
    dialling.ended(verdict.peer.identity)
    assert node.events == [PeerConnected(2)], "one attempt is made first"
    dialling.ended(0)
    assert node.events == [PeerConnected(2), PeerDisconnected(2)]


def test_the_name_in_a_hello_has_to_be_that_of_the_certificate_on_both_sides() -> None:
    node, contact = Node(), Contact("n7:7400", "n7", 7)
    for verdict in (
        node.streams.accept(hello("n7", 7), "n8"),
        node.streams.answered(contact, hello("n7", 7), "n8"),
    ):
        assert not verdict.stands
    refused = node.streams.accept(hello("n7", 7), "n8")
    assert refused.status == "PERMISSION_DENIED"
    assert "n7 has the certificate of n8" in refused.reason
    assert not node.streams.hellos
    assert node.streams.accept(hello("n7", 7), "n7").status == ""
    assert node.streams.answered(contact, hello("n7", 7), "n7").stands


def test_who_was_removed_is_known_by_the_name_in_its_certificate() -> None:
    """It may say that it has another identity than the one that was removed."""
    node = Node()
    node.myself = dataclasses.replace(
        node.myself, removed=frozenset({9}), removed_names=frozenset({"n9"})
    )
    refused = node.streams.accept(hello("n9", 10), "n9")
    assert refused.status == "PERMISSION_DENIED", "it may have joined again, and we not know yet"
    assert "n9 was removed from the cluster of n1" in refused.reason
    for changes in (
        {"members": (Contact("n9:7400", "n9", 10),)},
        {"expected": frozenset({"n9"})},
    ):
        present = Node()
        present.myself = dataclasses.replace(node.myself, **changes)
        assert present.streams.accept(hello("n9", 10), "n9").status == ""


def test_only_who_is_a_member_by_name_can_say_that_this_node_is_none() -> None:
    """Another node with a certificate could else take the identity of a member."""
    removed, other = Node(), Node(name="n9", identity=2)
    removed.others = [Contact("n9:7400", "n9", 2), Contact("n3:7400", "n3", 3)]
    removed.streams.refresh()
    other.myself = dataclasses.replace(other.myself, removed=frozenset({removed.myself.identity}))
    assert meet(removed, removed.others[0], other) == (False, False)
    assert not removed.expelled
