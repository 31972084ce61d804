"""Streams between simulated nodes, driven by the product's ``PeerStreams`` on both sides.

``PeerStreams`` decides which node dials, which peers are accepted and how lost streams are handled.
This module simulates the transport. Consensus messages may be lost, duplicated and reordered,
although a real stream would not do that. Control frames, such as the hellos of the handshake,
arrive exactly once, because the product never retransmits them. Each side detects a broken stream
independently, sometimes late.

The run fails if a node rejects a valid member, or accepts a peer that was started from an outdated
copy of its disk.
"""

import itertools
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.peers.codec import MalformedFrame, decode_frame
from kvorum_server.peers.peer_frames import ENVELOPE_BYTES, encode_envelopes, envelope_bytes
from kvorum_server.peers.peer_streams import (
    REFUSED,
    Dialling,
    PeerStream,
    RejectedByPeer,
    StreamDecision,
)
from kvorum_server.types import Contact, Envelope
from tests.simulator.checks.checkers import require
from tests.simulator.options import Options
from tests.simulator.world.frames import Frame, PeerFrame
from tests.simulator.world.network import Network
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND, SECOND, Scheduler
from tests.simulator.world.trace import Trace

Payload = bytes | tuple[Envelope, ...]

LOST = "the connection is lost"


@dataclass(slots=True, eq=False)
class End:
    """One side of a link: its process and, once established, its stream."""

    node: Node
    incarnation: int
    dialling: Dialling | None = None
    stream: PeerStream | None = None
    early: list[Payload] = field(default_factory=list)
    """The payloads that arrived before the handshake finished."""
    is_over: bool = False
    is_close_pending: bool = False

    @property
    def is_alive(self) -> bool:
        """Whether the process of this side is still running."""
        return self.node.alive and self.node.incarnation == self.incarnation


@dataclass(frozen=True, slots=True, eq=False)
class Link:
    """A connection from a dialling node to an accepting node."""

    number: int
    dialler: End
    acceptor: End

    def at(self, node: int) -> End:
        """Return the end of this link that belongs to the node with the number `node`."""
        return self.dialler if self.dialler.node.number == node else self.acceptor

    def other(self, end: End) -> End:
        """Return the side opposite to `end`."""
        return self.acceptor if end is self.dialler else self.dialler


@dataclass(slots=True)
class PeerLinks:
    """All links of a cluster. ``nodes`` is the cluster's own list."""

    options: Options
    scheduler: Scheduler
    network: Network[Frame]
    trace: Trace
    generator: random.Random
    nodes: Sequence[Node]
    count: Callable[[str], None]
    addresses: dict[str, int] = field(default_factory=dict)
    """The number of the node that listens at each address."""
    _links: dict[int, Link] = field(default_factory=dict)
    _numbers: itertools.count[int] = field(default_factory=lambda: itertools.count(1))

    # --- Dialling ---

    def dial(self, node: Node, address: str) -> None:
        """Maintain a stream from `node` to `address`."""
        self._redial_later(node, Dialling(node.core.peers, address, self.generator.random))

    def _redial_later(self, node: Node, dialling: Dialling) -> None:
        pause = dialling.pause()
        if pause is not None:
            wait = 1 + int(pause * SECOND)
            node.later(wait, lambda: self._try(node, dialling, dialling.contact()))

    def _try(self, node: Node, dialling: Dialling, contact: Contact | None) -> None:
        if contact is None:
            self._redial_later(node, dialling)
            return
        number = self.addresses.get(contact.address)
        peer = None if number is None else self.nodes[number - 1]
        if peer is None or not peer.alive or peer.paused or not self._connected(node, peer):
            self._fail(node, dialling, contact, "", "no node listens at the address")
        else:
            self.exchange_hello(node, peer, contact, dialling)

    def _fail(
        self, node: Node, dialling: Dialling | None, contact: Contact, status: str, reason: str
    ) -> None:
        node.core.peers.failed(contact, status, reason)
        if dialling is not None:
            dialling.ended(0)
            self._redial_later(node, dialling)

    def send_hello(self, node: Node, peer: Node) -> None:
        """Start a handshake from `node` to `peer`, even if `peer` would normally open the link."""
        if self._connected(node, peer):
            self.exchange_hello(node, peer, Contact(peer.address, peer.name, peer.identity))

    def exchange_hello(
        self, node: Node, peer: Node, contact: Contact, dialling: Dialling | None = None
    ) -> None:
        """Send a hello for `peer` to validate, and schedule the response.

        Each node is assumed to have a certificate for its name.
        """
        verdict = peer.core.peers.accept(node.core.peers.hello(contact), node.name)
        self._check(peer, node, verdict)
        if verdict.status:
            self._fail(node, dialling, contact, verdict.status, verdict.reason)
            return
        link = Link(
            next(self._numbers), End(node, node.incarnation, dialling), End(peer, peer.incarnation)
        )
        self._links[link.number] = link
        response = peer.core.peers.answer(verdict)
        if verdict.is_established:
            self._begin(link, link.acceptor, verdict)
        node.later(self._delay(), lambda: self._handle_hello_response(link, contact, response))

    def _handle_hello_response(self, link: Link, contact: Contact, response: bytes) -> None:
        """Handle the response to a hello on the dialling node."""
        end, other = link.dialler, link.acceptor
        if not self._is_up(link) or other.is_over:
            end.is_over = True
            self._notify_closed(link, other, LOST)
            self._fail(end.node, end.dialling, contact, "", LOST)
            return
        verdict = end.node.core.peers.answered(contact, response, other.node.name)
        self._check(end.node, other.node, verdict)
        if verdict.last_frame and other.stream is not None:
            self._handle_payload(link, other, verdict.last_frame)
        if verdict.is_established and other.stream is not None:
            self._begin(link, end, verdict)
            return
        end.is_over = True
        self._notify_closed(link, other, verdict.reason)
        if end.dialling is not None:
            end.dialling.ended(0)
            self._redial_later(end.node, end.dialling)

    def _check(self, node: Node, peer: Node, verdict: StreamDecision) -> None:
        """Check a node's decision about a peer's hello."""
        if verdict.status != REFUSED and not verdict.last_frame:
            return
        self.count("hellos rejected")
        self.trace.note(peer.name, f"rejected by {node.name}: {verdict.reason}")
        own = node.core.member.introduction()
        knows = any(contact.identity == peer.identity for contact in own.members)
        removed = peer.core.member.introduction().removed
        wrong = knows and not peer.is_copy and node.identity not in removed
        require(not wrong, f"{node.name} rejected the member {peer.name}: {verdict}")

    # --- Established links ---

    def _begin(self, link: Link, end: End, verdict: StreamDecision) -> None:
        other = link.other(end).node
        require(not other.is_copy, f"{end.node.name} accepted an old copy of {other.name}")
        stream = end.stream = end.node.core.peers.begin(verdict.peer)
        stream.wake = lambda: self._write(link, end)
        self._write(link, end)
        for payload in end.early:
            self._handle_payload(link, end, payload)

    def _write(self, link: Link, end: End) -> None:
        """Send as many of the stream's frames as the network accepts."""
        stream, source, target = end.stream, end.node.number, link.other(end).node.number
        assert stream is not None
        if end.is_over:
            return
        while stream.is_due:
            if self.network.in_flight(source, target) >= self.options.outbox_frames_max:
                self.count("writes that wait")
                end.node.later(MILLISECOND, lambda: self._write(link, end))
                return
            for packet in stream.take():
                if isinstance(packet, bytes):
                    self._send_reliably(link, link.other(end), packet)
                    continue
                payload: Payload = tuple(packet)
                if self.generator.random() < self.options.encode_frames:
                    payload = encode_envelopes(packet)
                self.network.send(source, target, PeerFrame(link.number, payload))
        if stream.is_closed:
            self._end(link, end, None)

    def _send_reliably(self, link: Link, end: End, frame: bytes) -> None:
        """Deliver `frame` to `end` exactly once, without simulated packet loss.

        The frame is dropped only if `end` closes or its process exits first.
        """

        def arrive() -> None:
            if end.is_over or not end.is_alive:
                return
            source, target = link.other(end).node.number, end.node.number
            is_clogged = self.network.is_clogged(source, target)
            if self._is_up(link) and not end.node.paused and not is_clogged:
                self._receive(link, end, frame)
            else:
                self.scheduler.after(10 * MILLISECOND, arrive)

        self.scheduler.after(self._delay(), arrive)

    def deliver(self, target: int, frame: PeerFrame) -> None:
        """Deliver a frame to its target."""
        link = self._links.get(frame.link)
        if link is None:
            return
        end = link.at(target)
        if end.is_over or not end.is_alive:
            return
        if _largest_message(frame.payload) > self.options.largest_messages.of_nodes:
            self.count("streams broken by large messages")
            self._end(link, end, StreamBroken("a frame is too large"))
        elif end.node.paused:
            end.node.later(0, lambda: self._receive(link, end, frame.payload))
        else:
            self._receive(link, end, frame.payload)

    def damage(self, target: int, frame: PeerFrame, damaged: bytes) -> None:
        """Deliver the corrupt bytes `damaged` in place of a frame."""
        link = self._links.get(frame.link)
        if link is not None and (end := link.at(target)).is_alive and not end.is_over:
            self._receive(link, end, damaged)

    def _receive(self, link: Link, end: End, payload: Payload) -> None:
        if end.stream is None:
            end.early.append(payload)
        elif not end.is_over:
            self._handle_payload(link, end, payload)

    def _handle_payload(self, link: Link, end: End, payload: Payload) -> None:
        assert end.stream is not None
        try:
            end.node.receive(end.stream, payload)
        except (MalformedFrame, RejectedByPeer) as error:
            self._end(link, end, error)

    # --- Closing ---

    def _end(self, link: Link, end: End, error: Exception | None) -> None:
        """Close one side of a link, whose process has detected the end of the stream."""
        if end.is_over:
            return
        assert end.stream is not None
        end.is_over = True
        node, peers = end.node, end.node.core.peers
        verdict = peers.end(end.stream, error)
        self._notify_closed(link, link.other(end), verdict.reason)
        if end.dialling is not None:
            end.dialling.ended(verdict.peer.identity)
            self._redial_later(node, end.dialling)
        elif end is link.acceptor:
            grace = int(peers.grace_seconds(self.generator.random()) * SECOND)
            node.later(grace, lambda: peers.report_lost(verdict.peer.identity))

    def _notify_closed(self, link: Link, other: End, reason: str) -> None:
        """Notify the other side of a closed stream, if the network allows it."""
        if other.stream is None or other.is_over or not other.is_alive:
            self._links.pop(link.number, None)
        elif self._is_up(link):
            error = StreamBroken(reason or "it has ended the stream")
            self.scheduler.after(self._delay(), lambda: self._lose(link, other, error))
        else:
            self._detect_close_later(link, other)

    def _lose(self, link: Link, end: End, error: StreamBroken) -> None:
        if end.is_alive and not end.is_over:
            end.node.when_running(lambda: self._end(link, end, error))

    def links_changed(self) -> None:
        """Let both sides of each broken link detect the break, some with a delay."""
        for link in list(self._links.values()):
            if not self._is_up(link):
                for end in (link.dialler, link.acceptor):
                    self._detect_close_later(link, end)
            if not link.dialler.is_alive and not link.acceptor.is_alive:
                del self._links[link.number]

    def _detect_close_later(self, link: Link, end: End) -> None:
        if end.is_close_pending or end.is_over or end.stream is None or not end.is_alive:
            return
        end.is_close_pending = True

        def notice() -> None:
            end.is_close_pending = False
            if not self._is_up(link) or link.other(end).is_over:
                self._lose(link, end, StreamBroken(LOST))

        is_late = self.generator.random() < self.options.silence
        longest = 5 * SECOND if is_late else 20 * MILLISECOND
        self.scheduler.after(self.generator.randrange(longest), notice)

    # --- The network ---

    def _connected(self, one: Node, other: Node) -> bool:
        return self.network.connected(one.number, other.number)

    def _is_up(self, link: Link) -> bool:
        """Return whether both processes are running and frames pass in both directions."""
        one, other = link.dialler, link.acceptor
        return one.is_alive and other.is_alive and self._connected(one.node, other.node)

    def _delay(self) -> int:
        options = self.options
        return options.delay_min + int(self.generator.expovariate(1 / options.delay_mean))


def _largest_message(payload: Payload) -> int:
    """Return the estimated size in bytes of the largest message in `payload`.

    The size excludes the message's header.
    """
    # The size limit applies to each message, because a real node sends each one separately. The
    # limit already leaves space for the header.
    envelopes = decode_frame(payload) if isinstance(payload, bytes) else payload
    return max(map(envelope_bytes, envelopes), default=ENVELOPE_BYTES) - ENVELOPE_BYTES
