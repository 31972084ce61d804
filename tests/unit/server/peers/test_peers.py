"""Peer streams over real sockets, with a list of events in place of the ReplicaManager.

The tests use the same event loop as a node.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from pathlib import Path

import pytest

from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.net.tls import Tls
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember, PeerFrame, PeerHello
from kvorum_proto.wire.stream import StreamBroken, dial
from kvorum_server.config.options import Config
from kvorum_server.events import (
    Bootstrapped,
    JoinRequested,
    PeerConnected,
    PeerDisconnected,
    Received,
)
from kvorum_server.peers.codec import decode_frame
from kvorum_server.peers.handshake import LocalNode
from kvorum_server.peers.peer_connections import EXCHANGE
from kvorum_server.peers.peer_frames import (
    FRAME_BYTES_MAX,
    PEER_MESSAGE_BYTES_MAX,
    encode_packets,
)
from kvorum_server.transport.listener import PortInUse
from kvorum_server.types import (
    AppendRequest,
    Configuration,
    Contact,
    Entry,
    EntryKind,
    Envelope,
    HeartbeatRequest,
    SnapshotChunk,
    SnapshotMeta,
    TimeoutNow,
    VoteRequest,
)
from tests.kit.certificates import Authority
from tests.kit.cluster import eventually, free_ports
from tests.unit.server.peers.peer_setup import HASH, Log, Node

pytestmark = pytest.mark.uvloop

PING = Envelope(1, 1, 2, TimeoutNow(7))


def bootstrap_record(*nodes: Node) -> Bootstrap:
    return Bootstrap(
        cluster_id=b"c",
        members=[InitialMember(identity=n.myself.identity, name=n.name) for n in nodes],
        initial_cluster_hash=HASH,
        partitions=1,
        replicas=len(nodes),
        protocol="raft",
    )


@contextlib.asynccontextmanager
async def network(
    *identities: int,
    bootstrapped: bool = True,
    prepare: Callable[[Node], None] = lambda node: None,
) -> AsyncIterator[list[Node]]:
    """Yield nodes n1, n2, ... with these identities, optionally already bootstrapped."""
    ports = free_ports(len(identities))
    addresses = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(ports, 1)}
    nodes = [
        Node(name, identity, addresses)
        for name, identity in zip(addresses, identities, strict=True)
    ]
    if bootstrapped:
        for node in nodes:
            myself = node.myself
            node.myself = LocalNode(
                myself.name, myself.identity, 1, FEATURE_LEVEL, HASH, bootstrap_record(*nodes)
            )
    try:
        for node in nodes:
            prepare(node)
            await node.start()
        yield nodes
    finally:
        for node in nodes:
            await node.stop()


async def until(condition: Callable[[], bool], what: str) -> None:
    async def holds() -> bool:
        return condition()

    await eventually(holds, what)


async def connected(first: Node, second: Node) -> None:
    await until(
        lambda: (
            first.saw(PeerConnected(second.myself.identity))
            and second.saw(PeerConnected(first.myself.identity))
        ),
        "both nodes report the stream",
    )


@pytest.mark.parametrize("identities", [(1, 2), (2, 1)])
async def test_one_stream_carries_messages_in_both_directions(
    identities: tuple[int, int],
) -> None:
    async with network(*identities) as (first, second):
        await connected(first, second)
        first.peers.send(second.myself.identity, [PING])
        second.peers.send(first.myself.identity, [PING, PING])
        await until(
            lambda: (
                second.saw(Received(first.myself.identity, (PING,)))
                and first.saw(Received(second.myself.identity, (PING, PING)))
            ),
            "the messages arrived",
        )
        assert first.peers._streams.keys() == {second.myself.identity}


@pytest.mark.parametrize("identities", [(1, 2, 3), (3, 2, 1), (2, 3, 1)])
async def test_cluster_is_bootstrapped_once_and_all_nodes_get_record(
    identities: tuple[int, int, int],
) -> None:
    async with network(*identities, bootstrapped=False) as nodes:
        first_node = nodes[0]
        created: list[Bootstrap] = []

        def create_once(fresh: Mapping[str, PeerHello]) -> Bootstrap | None:
            if created or not {"n2", "n3"} <= set(fresh):
                return None
            created.append(bootstrap_record(*nodes))
            return created[0]

        first_node.bootstrap_factory = create_once
        await until(
            lambda: all(node.myself.bootstrap is not None for node in nodes),
            "all hold the bootstrap record",
        )
        assert all(node.myself.bootstrap == created[0] for node in nodes)


async def test_bootstrap_record_is_not_shared_before_it_is_durable() -> None:
    async with network(1, 2, bootstrapped=False) as (first_node, other):
        created = bootstrap_record(first_node, other)
        first_node.is_durable = False
        first_node.bootstrap_factory = lambda fresh: created if "n2" in fresh else None
        await until(lambda: first_node.saw(Bootstrapped(created)), "the cluster is bootstrapped")
        await connected(first_node, other)
        first_node.peers.send(2, [PING])
        await until(lambda: other.saw(Received(1, (PING,))), "the stream works")
        assert not other.saw(Bootstrapped(created))
        first_node.certify(created)
        await until(lambda: other.saw(Bootstrapped(created)), "the durable record arrives")


@pytest.mark.parametrize("identities", [(1, 2), (2, 1)])
async def test_disconnect_and_reconnect_are_reported(identities: tuple[int, int]) -> None:
    async with network(*identities) as (first, second):
        await connected(first, second)
        await second.stop()
        lost = PeerDisconnected(second.myself.identity)
        await until(lambda: first.saw(lost), "the loss is reported")
        first.events.clear()
        await second.start()
        await until(lambda: first.saw(PeerConnected(second.myself.identity)), "the stream is back")


@pytest.mark.parametrize("addresses", [("n3", "n2"), ("n3", "n3"), ("n2", "n2")])
@pytest.mark.slow
async def test_members_are_found_despite_wrong_addresses(addresses: tuple[str, str]) -> None:
    """Two members have swapped addresses, or both are listed at the same address."""

    async with network(1, 2, 3) as (first, *others):
        correct_addresses = dict(first._addresses)
        for node in others:
            await connected(first, node)
            await node.stop()
            address = correct_addresses[node.name]
            node.myself = dataclasses.replace(node.myself, address=address)
        first._addresses = {
            "n1": correct_addresses["n1"],
            "n2": correct_addresses[addresses[0]],
            "n3": correct_addresses[addresses[1]],
        }
        first.peers.refresh()
        for node in others:
            await node.start()
        await until(lambda: first.peers._streams.keys() == {2, 3}, "both peers are found")
        first.log.lines.clear()
        await asyncio.sleep(1.0)
        # If both sides dial concurrently, the stream of n1 replaces the other one.
        events = [line.partition(":")[0] for line in first.log.lines]
        once = {f"peer {what} {name}" for what in ("connected", "lost") for name in ("n2", "n3")}
        assert sorted(events) == sorted(once.intersection(events))
        await until(lambda: first.peers._streams.keys() == {2, 3}, "both peers stay connected")


async def test_unreachable_peer_is_logged_once() -> None:
    async with network(1, 2) as (first, second):
        await connected(first, second)
        first.log.lines.clear()
        await second.stop()
        await until(
            lambda: any(line.startswith("peer unreachable n2") for line in first.log.lines),
            "the unreachable peer is logged",
        )
        attempts = 0
        dial_once = first.driver._dial_once

        async def counted(contact: Contact) -> int:
            nonlocal attempts
            attempts += 1
            return await dial_once(contact)

        first.driver._dial_once = counted  # type: ignore[method-assign]
        await until(lambda: attempts >= 3, "three more attempts")
        unreachable = [line for line in first.log.lines if "unreachable" in line]
        assert len(unreachable) == 1
        await second.start()


async def test_rejected_fresh_node_stops_with_reason() -> None:
    async with network(1, 2) as (member, lost):
        await connected(member, lost)
        await lost.stop()
        lost.myself = LocalNode("n2", 99, 1, FEATURE_LEVEL, HASH, None)
        await lost.start()
        await until(lambda: bool(lost.expelled), "the wiped node is rejected")
        assert "`kvorum member replace n2`" in lost.expelled[0]
        assert not member.expelled


@pytest.mark.parametrize("identity", [1, 99])
async def test_expected_node_retries_until_admitted_and_logs_once(identity: int) -> None:
    async with network(5, identity) as (member, newcomer):
        await connected(member, newcomer)
        await newcomer.stop()
        alone = bootstrap_record(member)
        member.myself = dataclasses.replace(
            member.myself, bootstrap=alone, expected=frozenset({"n2"})
        )
        newcomer.myself = dataclasses.replace(
            newcomer.myself, identity=identity + 1, bootstrap=None, joining=True
        )
        member._addresses = {}
        member.peers.refresh()
        newcomer.log.lines.clear()
        member.events.clear()
        await newcomer.start()
        await until(
            lambda: sum(isinstance(event, JoinRequested) for event in member.events) >= 3,
            "the node has retried several times",
        )
        assert newcomer.log.lines == [
            "waiting to be let in n1: the cluster of n1 has not admitted n2 yet"
        ]
        assert not newcomer.expelled


async def test_old_directory_copy_is_rejected() -> None:
    """A node restarts from an old copy of its data directory. Its peer detects the copy because the
    log is shorter than the node reported before the restart.
    """

    async with network(2, 1) as (copied, witness):
        await connected(copied, witness)
        copied.myself = dataclasses.replace(copied.myself, log_end=(4, 400))
        copied.peers.send_log_end()
        await until(lambda: witness.peers.reached[2] == (4, 400), "the log end arrives")
        await copied.stop()
        copied.myself = dataclasses.replace(copied.myself, boot=2, recovered_end=(3, 900))
        await copied.start()
        await until(
            lambda: any("n1 is an old copy" in line for line in witness.log.lines),
            "the copy is rejected",
        )
        assert witness.events.count(PeerConnected(2)) == 1, "the copy is not accepted"
        await until(lambda: bool(copied.expelled), "the copy is notified without dialling")
        assert "n1 is an old copy" in copied.expelled[0]


def has_rejection(log: Log) -> bool:
    return any("belongs to cluster" in line for line in log.lines)


async def test_node_that_is_never_dialled_dials_and_logs_rejection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each node believes that the other has the lower identity and therefore must dial."""
    monkeypatch.setattr("kvorum_server.peers.peer_streams.FALLBACK_DIAL_SECONDS", 0.02)

    async with network(5, 6, bootstrapped=False) as nodes:
        for node, assumed in zip(nodes, ((5, 1), (2, 6)), strict=True):
            await node.stop()
            members = [
                InitialMember(identity=identity, name=other.name)
                for identity, other in zip(assumed, nodes, strict=True)
            ]
            cluster = Bootstrap(cluster_id=node.name.encode(), members=members)
            node.myself = dataclasses.replace(node.myself, bootstrap=cluster)
        for node in nodes:
            await node.start()
        for node in nodes:
            await until(partial(has_rejection, node.log), f"{node.name} logs the rejection")
            assert not node.peers._streams.keys()


@pytest.mark.parametrize(("identity", "expelled"), [(2, ["you are an old copy"]), (3, [])])
async def test_member_stops_only_when_rejected_by_most_members(
    identity: int, expelled: list[str]
) -> None:
    """In a two-node cluster, the test sends a rejection to one node. The node stops if the sender
    has the identity of the other member, but not if the sender is unknown.
    """

    async with network(5, 2) as (node, other):
        await connected(node, other)
        await other.stop()
        await until(lambda: node.saw(PeerDisconnected(2)), "its stream has ended")
        node.events.clear()
        sender = dataclasses.replace(other.myself, identity=identity, boot=2)
        stream = await dial(node._addresses["n1"], EXCHANGE)
        await stream.write(PeerFrame(hello=sender.hello()).SerializeToString())
        await stream.read()
        await stream.write(PeerFrame(refusal="you are an old copy").SerializeToString())
        await until(lambda: node.saw(PeerDisconnected(identity)), "the stream has ended")
        await stream.close()
        assert node.expelled == expelled
        await other.start()


async def test_the_older_of_two_processes_with_one_identity_stops() -> None:
    async with network(1, 2) as (original, witness):
        await connected(original, witness)
        await original.stop()
        original.myself = LocalNode("n1", 1, 9, FEATURE_LEVEL, HASH, original.myself.bootstrap)
        await original.start()
        await until(lambda: witness.peers.hellos[1].boot == 9, "the newer process was seen")
        await original.stop()
        original.myself = LocalNode("n1", 1, 8, FEATURE_LEVEL, HASH, original.myself.bootstrap)
        await original.start()
        await until(lambda: bool(original.expelled), "the older process is rejected")
        assert "another process runs with the identity of n1" in original.expelled[0]
        assert not witness.expelled


@pytest.mark.parametrize(
    "data",
    [
        b"\xff",
        b"",
        PeerFrame().SerializeToString(),
        PeerFrame(bootstrap=Bootstrap()).SerializeToString(),
    ],
)
async def test_stream_without_initial_hello_is_closed(data: bytes) -> None:
    async with network(1, 2) as (node, _):
        stream = await dial(node._addresses["n1"], EXCHANGE)
        await stream.write(data)
        with pytest.raises(StreamBroken) as broken:
            await stream.read()
        assert broken.value.status == "INVALID_ARGUMENT"
        await stream.close()


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (b"\xff", "a frame that cannot be parsed"),
        (
            bytes(PEER_MESSAGE_BYTES_MAX + 1),
            "a frame has 16,777,217 bytes; the limit is 16,777,216",
        ),
    ],
)
@pytest.mark.parametrize("identities", [(1, 2), (2, 1)])
async def test_invalid_frame_closes_stream_and_both_sides_log_reason(
    identities: tuple[int, int], frame: bytes, reason: str
) -> None:
    async with network(*identities) as (first, second):
        await connected(first, second)
        first.events.clear()
        first.peers._streams[second.myself.identity].put(frame, len(frame))
        again = PeerConnected(second.myself.identity)
        await until(lambda: first.saw(again), "the pair found each other again")
        assert any("peer lost" in line and reason in line for line in first.log.lines)
        assert any(reason in line for line in second.log.lines)


@pytest.mark.parametrize("identities", [(1, 2), (2, 1)])
async def test_stopping_node_notifies_peer(identities: tuple[int, int]) -> None:
    async with network(*identities) as (first, second):
        await connected(first, second)
        await second.stop()
        await until(
            lambda: "peer lost n2: the node is stopping" in first.log.lines,
            "the reason is in the log",
        )
        await second.start()


async def test_port_in_use_is_reported() -> None:
    async with network(1, 2) as (first, _):
        config = Config(listen=first._addresses["n1"])
        server = first.new_server(config)
        with pytest.raises(PortInUse, match=r"cannot listen on 127.0.0.1:.*--listen"):
            await server.start()


def test_votes_and_heartbeats_go_first_and_frames_stay_small() -> None:
    payload = b"x" * (FRAME_BYTES_MAX // 2)
    entry = Entry(1, 1, EntryKind.COMMANDS, 0, 1, payload)
    append = Envelope(1, 1, 2, AppendRequest(1, 0, 0, (entry,), 0))
    meta = SnapshotMeta(1, 1, 0, Configuration.initial((1,)))
    chunk = Envelope(1, 1, 2, SnapshotChunk(1, 1, 0, meta, ((b"k", payload),), 0, last=True))
    vote = Envelope(1, 1, 2, VoteRequest(2, 0, 0))
    heartbeat = Envelope(2, 1, 2, HeartbeatRequest(2, 0))
    frames = encode_packets([[append, chunk], b"encoded", [append, vote], [append, heartbeat]])
    assert frames[0] == b"encoded"
    envelopes = [envelope for frame in frames[1:] for envelope in decode_frame(frame)]
    assert envelopes[:2] == [heartbeat, vote]
    assert envelopes[2:] == [append, chunk, append, append]
    assert all(len(frame) < 2 * FRAME_BYTES_MAX for frame in frames)


@pytest.mark.parametrize("transport", ["frames", "grpc"])
async def test_tls_peer_requires_certificate_with_its_name(transport: str, tmp_path: Path) -> None:
    """n3 has the certificate of n4, and n4 has one from an untrusted CA."""
    authority, foreign_ca = Authority(tmp_path / "ours"), Authority(tmp_path / "other")
    files = {
        "n1": authority.node("n1"),
        "n2": authority.node("n2"),
        "n3": authority.node("n4"),
        "n4": foreign_ca.node("n4"),
    }

    def with_tls(node: Node) -> None:
        own = files[node.name]
        node.open_tls = lambda: Tls(own)
        node.config = dataclasses.replace(
            node.config,
            peer_transport=transport,
            tls_ca=own.ca,
            tls_certificate=own.certificate,
            tls_key=own.key,
        )

    async with network(4, 3, 2, 1, prepare=with_tls) as nodes:
        first, second, wrong, foreign = nodes
        await connected(first, second)
        first.peers.send(second.myself.identity, [PING])
        await until(
            lambda: second.saw(Received(first.myself.identity, (PING,))), "the message arrived"
        )
        for node in (first, second):
            await until(
                lambda node=node: any(  # type: ignore[misc]
                    "n3 has the certificate of n4" in line for line in node.log.lines
                ),
                "n3 is rejected",
            )
        await until(
            lambda: any(
                "certificate is signed by an unknown CA" in line for line in foreign.log.lines
            ),
            "n4 rejects the unknown CA",
        )
        outsiders = {wrong.myself.identity, foreign.myself.identity}
        assert not outsiders & (first.peers._streams.keys() | second.peers._streams.keys())
