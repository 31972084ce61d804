"""Validation of peer handshakes, and the remedies in rejection messages."""

import dataclasses

import pytest

from kvorum_proto.levels import FEATURE_LEVEL, OLDEST_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember, LogPosition, PeerHello
from kvorum_server.peers.handshake import (
    HandshakeRejected,
    LocalNode,
    NotExpected,
    supersedes,
    validate_hello,
)
from kvorum_server.types import Contact

HASH = b"h" * 16
CERTIFICATE = Bootstrap(
    cluster_id=b"\xaa" * 16,
    members=[InitialMember(identity=identity, name=f"n{identity}") for identity in (1, 2, 3)],
    initial_cluster_hash=HASH,
)
FRESH = LocalNode("n1", 1, 1, FEATURE_LEVEL, HASH, None)
MEMBER = dataclasses.replace(FRESH, bootstrap=CERTIFICATE)
RECOVERED = dataclasses.replace(
    FRESH, bootstrap=Bootstrap(cluster_id=b"\xbb" * 16, recovered_from=CERTIFICATE.cluster_id)
)


def hello(own: LocalNode = MEMBER, **changes: object) -> PeerHello:
    """Return a valid hello of n2 with `changes` applied."""
    node = dataclasses.replace(own, name="n2", identity=2)
    output = node.hello()
    for name, value in changes.items():
        if isinstance(value, LogPosition):
            getattr(output, name).CopyFrom(value)
        else:
            setattr(output, name, value)
    return output


@pytest.mark.parametrize("own", [FRESH, MEMBER])
@pytest.mark.parametrize("other", [FRESH, MEMBER])
def test_members_and_fresh_nodes_are_accepted(own: LocalNode, other: LocalNode) -> None:
    validate_hello(own, hello(other))
    assert hello(other).fresh == (other.bootstrap is None)


def test_only_a_later_restored_cluster_supersedes_a_member() -> None:
    original = PeerHello(cluster_id=b"a")
    first = PeerHello(cluster_id=b"b", recovered_from=b"a")
    second = PeerHello(cluster_id=b"c", recovered_from=b"b")
    assert supersedes(first, original)
    assert supersedes(second, original)
    assert supersedes(second, first)
    # At its first start, a recovered node still lists the old members, which may be running.
    assert not supersedes(first, second)
    assert not supersedes(first, first)
    assert not supersedes(PeerHello(cluster_id=b"unrelated"), original)
    assert not supersedes(first, PeerHello(fresh=True))


def test_second_restore_of_a_backup_supersedes_the_first_but_another_token_does_not() -> None:
    def restored(cluster_id: bytes, **fields: object) -> PeerHello:
        return PeerHello(cluster_id=cluster_id, recovered_from=b"a", **fields)

    assert supersedes(restored(b"c"), restored(b"b"))
    assert not supersedes(restored(b"c", is_starting=True), restored(b"b"))


def test_wiped_initial_node_accepts_members_that_joined_later() -> None:
    validate_hello(FRESH, hello(MEMBER, joining=True, initial_cluster_hash=b""))
    with pytest.raises(NotExpected, match="not complete yet"):
        validate_hello(FRESH, hello(FRESH, joining=True, initial_cluster_hash=b""))


@pytest.mark.parametrize(
    ("own", "output", "reason"),
    [
        (
            MEMBER,
            hello(wire_version_min=3, wire_version_max=4),
            "n2 requires wire protocol version 3, .* upgrade kvorum-server on n1",
        ),
        (MEMBER, hello(wire_version_max=1), "n2 runs a release that is too old .*; stop all nodes"),
        (FRESH, hello(FRESH, identity=1), "n1 and n2 have the same identity.*a copy of the other"),
        (
            FRESH,
            hello(FRESH, identity=1, name="n1"),
            "n1 connected to itself or to a node with a copy",
        ),
        (FRESH, hello(FRESH, initial_cluster_hash=b"x"), "different --initial-cluster values"),
        (FRESH, hello(MEMBER, initial_cluster_hash=b"x"), "different --initial-cluster values"),
        (MEMBER, hello(FRESH, initial_cluster_hash=b"x"), "--initial-cluster value of n2 does not"),
        (MEMBER, hello(cluster_id=b"\xbb"), "belongs to cluster bb, but n1 belongs to aaaa"),
        (
            RECOVERED,
            hello(),
            "from which the cluster of n1 was restored or recovered .* empty --data directory",
        ),
        (MEMBER, hello(FRESH, identity=99), "was emptied or lost.*`kvorum member replace n2`"),
        (MEMBER, hello(name="n3"), "n3 uses the data directory of n2"),
        (
            dataclasses.replace(MEMBER, removed=frozenset({2})),
            hello(),
            "n2 was removed from the cluster of n1; .*`kvorum member add n2",
        ),
        (
            dataclasses.replace(
                MEMBER, removed=frozenset({2}), members=(Contact("h2:7400", "n2", 8),)
            ),
            hello(),
            "the node n2 was removed .* another node now has its name",
        ),
        (
            dataclasses.replace(MEMBER, level=FEATURE_LEVEL, expected=frozenset({"n4"})),
            hello(FRESH, name="n4", identity=4, joining=True, supported_level=OLDEST_LEVEL),
            f"{FEATURE_LEVEL}, but n4 supports only level {OLDEST_LEVEL}; upgrade kvorum-server",
        ),
    ],
)
def test_rejection_includes_remedy(own: LocalNode, output: PeerHello, reason: str) -> None:
    with pytest.raises(HandshakeRejected, match=reason) as refused:
        validate_hello(own, output)
    assert "\n" not in str(refused.value)


@pytest.mark.parametrize("address", ["old:7400", "0.0.0.0:7400"])
def test_node_with_reused_name_waits_unless_it_has_the_expected_address(address: str) -> None:
    own = dataclasses.replace(MEMBER, expected=frozenset({"n2"}), moved_names={"n2": "new:7400"})
    validate_hello(own, hello(FRESH, identity=9, joining=True, address="new:7400"))
    with pytest.raises(NotExpected, match=f"not at {address}; .* --advertise new:7400"):
        validate_hello(own, hello(FRESH, identity=9, joining=True, address=address))


def test_nodes_with_different_srv_records_wait() -> None:
    """The error must be NotExpected, which lets the nodes retry. A plain HandshakeRejected would
    stop both nodes.
    """
    own = dataclasses.replace(FRESH, discovers=True)
    with pytest.raises(NotExpected, match="have found different SRV records; waiting"):
        validate_hello(own, hello(FRESH, initial_cluster_hash=b"x"))


FIRST_NODE = dataclasses.replace(FRESH, choices={"consensus": "paxos", "write_quorum": "0"})


def test_node_without_consensus_options_accepts_those_of_cluster() -> None:
    bootstrapped = dataclasses.replace(MEMBER, choices=FIRST_NODE.choices)
    for own in (FIRST_NODE, bootstrapped):
        validate_hello(own, hello(FRESH))
        validate_hello(own, hello(FIRST_NODE))
    validate_hello(FRESH, hello(FIRST_NODE))
    assert hello(FRESH).choices == {}
    assert hello(FIRST_NODE).choices == FIRST_NODE.choices


def test_conflicting_consensus_options_are_rejected() -> None:
    configured = dataclasses.replace(FRESH, choices={"consensus": "raft"})
    for own, other in ((FIRST_NODE, configured), (configured, FIRST_NODE)):
        with pytest.raises(
            HandshakeRejected, match="started with different values of consensus; use"
        ):
            validate_hello(own, hello(other))
    bootstrapped = dataclasses.replace(MEMBER, choices={"consensus": "paxos", "write_quorum": "2"})
    with pytest.raises(
        HandshakeRejected, match="with consensus = raft, but the cluster of n1 has paxos"
    ):
        validate_hello(bootstrapped, hello(configured))
    newcomer = dataclasses.replace(configured, joining=True, choices={"write_quorum": "3"})
    with pytest.raises(
        HandshakeRejected, match="with write_quorum = 3, but the cluster of n1 has 2"
    ):
        validate_hello(bootstrapped, hello(newcomer))


def test_old_directory_copy_is_detected_by_log_end() -> None:
    """A node that starts from a recent copy of its data directory looks like a normal restart. The
    only difference is that its log ends before a position that the node reported earlier.
    """
    known = hello(boot=5, process=77)
    end = LogPosition(segment=3, offset=900)
    restarted = hello(boot=6, process=78, recovered_end=end)
    validate_hello(MEMBER, restarted, known, reached=(3, 800))
    for reached in ((3, 901), (4, 16)):
        with pytest.raises(
            HandshakeRejected, match=r"n2 is an old copy.*`kvorum member replace n2`"
        ):
            validate_hello(MEMBER, restarted, known, reached)
    further = LogPosition(segment=9, offset=16)
    has_grown = hello(boot=6, process=78, recovered_end=end, log_end=further)
    with pytest.raises(HandshakeRejected, match="is an old copy"):
        validate_hello(MEMBER, has_grown, known, reached=(4, 16))


def test_late_hello_of_same_process_is_accepted() -> None:
    """A handshake states where the sender's log ended at startup. A process that reconnects has
    written more since then, and must not be mistaken for an old copy of its data directory.
    """
    known = hello(boot=5, process=77, recovered_end=LogPosition(segment=1, offset=100))
    validate_hello(MEMBER, known, known, reached=(1, 900))
    with pytest.raises(HandshakeRejected, match="is an old copy"):
        validate_hello(MEMBER, hello(boot=6, process=78), known, reached=(1, 900))


def test_second_process_with_same_identity_is_rejected() -> None:
    known = hello(boot=5, process=77)
    validate_hello(MEMBER, hello(boot=5, process=77), known)
    validate_hello(MEMBER, hello(boot=6, process=78), known)
    for copy in (hello(boot=4, process=76), hello(boot=5, process=78)):
        with pytest.raises(HandshakeRejected, match="another process runs with the identity of n2"):
            validate_hello(MEMBER, copy, known)
