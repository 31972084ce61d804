"""Decides when to open, accept and close the streams between nodes. This module performs no I/O.

One stream per pair of nodes carries the messages of all Raft groups. This layer has no retries or
acknowledgements, because the consensus protocol resends lost messages.

Normally the node with the smaller id dials. A node that belongs to no cluster yet knows no ids, so
it dials all peers. If the node with the larger id dials, the stream is usually closed after the
handshake. It stays open only if both nodes are members and have no other stream to each other. This
exception lets a node that has moved reconnect before DNS is updated.

If this node dials an address and reaches a different node than expected, it reacts as follows:

- If the address is a host name that the other node does not advertise, a DNS record may be stale.
  This node logs a warning and retries.
- Otherwise, if the other node is a member, this node records that the member has moved to that
  address.
- Otherwise, this node rejects the handshake. If this node belongs to no cluster yet, it also shuts
  down.

``peer_connections.py`` drives this module with asyncio; the simulator uses virtual time.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from kvorum_proto.net.endpoints import is_literal
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember, LogPosition, PeerFrame, PeerHello
from kvorum_server.config import Config
from kvorum_server.consensus import PROTOCOLS
from kvorum_server.events import (
    Bootstrapped,
    Event,
    JoinRequested,
    PeerConnected,
    PeerDisconnected,
    Received,
)
from kvorum_server.initial_cluster import is_wildcard, split_address
from kvorum_server.peers.codec import MalformedFrame, envelopes_of, parse_frame
from kvorum_server.peers.handshake import (
    HandshakeRejected,
    LocalNode,
    NotExpected,
    Removed,
    check_certificate,
    check_removed_name,
    is_member,
    position,
    validate_hello,
)
from kvorum_server.peers.peer_frames import Packet, encode_packets, envelope_bytes
from kvorum_server.placement.bootstrap import bootstrap_error
from kvorum_server.transport.frame_stream import QueuedStream
from kvorum_server.types import Contact, Envelope, NodeId, OperatorLog

RETRY_SECONDS_MAX = 0.4
ACCEPT_GRACE_SECONDS = 0.03
FALLBACK_DIAL_SECONDS = 4.0
WARNINGS_MAX = 256

# The gRPC status codes with which a peer stream can end.
REFUSED = "FAILED_PRECONDITION"
NOT_EXPECTED = "PERMISSION_DENIED"
MALFORMED = "INVALID_ARGUMENT"
REPLACED = "ABORTED"
"""The gRPC status code with which a node closes a peer stream that it no longer needs: a newer
stream has replaced it, the node is stopping, or the address led to the wrong peer.
"""


class RejectedByPeer(Exception):
    """A peer rejected this node. The message is the peer's reason and remedy."""


class LocalPeer(Protocol):
    """The interface through which the networking code accesses the local node. It provides the
    node's own details and the addresses of its peers. On the first startup, it also creates the
    cluster once all initial nodes have connected.
    """

    def introduction(self) -> LocalNode:
        """Return this node's data for peer handshakes, such as its name, its node id and the
        cluster's member list.
        """
        ...

    def contacts(self, connected: int) -> Sequence[Contact]:
        """Return the peers that this node should connect to. These are normally the cluster's
        members.

        `connected` is the number of peers connected now. If they are too few for a majority, the
        result also includes addresses from ``--initial-cluster`` and ``--join``.
        """
        ...

    def create_bootstrap(self, fresh: Mapping[str, PeerHello]) -> Bootstrap | None:
        """Return the record of a new cluster's initial members and settings, once all initial nodes
        have connected. Return None before that, or if this node is not responsible for creating the
        cluster.

        `fresh` has the handshakes of the connected nodes that belong to no cluster yet. The record
        is returned only once.
        """
        ...


@dataclass(frozen=True, slots=True)
class StreamDecision:
    """Whether a peer stream is established and, if not, the status and reason to close it with."""

    peer: PeerHello
    is_established: bool = False
    status: str = ""
    """The status with which this node ends the stream, or empty for a normal close."""
    reason: str = ""
    removal: str = ""
    """A message that notifies the peer of its removal from the cluster. Empty if there is no
    removal to report.
    """
    last_frame: bytes = b""
    """An encoded frame to send before closing the stream, or empty. If this node dialled the peer
    and rejected its handshake, the frame gives the peer the reason.
    """


class PeerStream(QueuedStream[Packet]):
    """An established stream to a peer."""

    __slots__ = ("_receive", "has_ended", "peer")

    batches_writes = False  # a turn sends one packet per peer and then waits for the disk

    def __init__(self, peer: PeerHello, receive: Callable[[NodeId, bytes], None]) -> None:
        super().__init__()
        self.peer = peer
        self._receive = receive
        self.has_ended = False
        """Whether the peer ended the stream."""

    def receive(self, data: bytes) -> None:
        """Handle the encoded PeerFrame `data` from the peer. Raise MalformedFrame if it is invalid,
        or RejectedByPeer if it reports that the peer rejects this node.
        """
        self._receive(self.peer.identity, data)

    def receive_end(self) -> None:
        """Close the stream, because the peer has ended it."""
        self.has_ended = True
        self.close()

    def frames(self) -> list[bytes]:
        """Return the queued messages as frames, with votes and heartbeats first."""
        return encode_packets(self.take())


class Dialling:
    """Decides when to connect, and reconnect, to the peer at one address.

    Use it in a loop: sleep for the time that :meth:`pause` returns, connect to the peer that
    :meth:`contact` returns, and pass the result to :meth:`ended`.
    """

    def __init__(self, streams: "PeerStreams", address: str, random: Callable[[], float]) -> None:
        self._streams = streams
        self._address = address
        self._random = random
        self._wanted: Contact | None = None
        self._lost: NodeId = 0
        self._backoff = 0.0
        self._wait = RETRY_SECONDS_MAX
        """How long to wait for the peer to dial, if dialling is its responsibility."""

    def pause(self) -> float | None:
        """Return the seconds to wait before the next attempt to connect to this peer. Return None
        to stop trying, because the peer's address is no longer listed or this node is shutting
        down.
        """
        if self._backoff:
            backoff, self._backoff, self._wanted = self._backoff, 0.0, None
            return backoff * self._random()
        self._wanted = self._streams.known(self._address)
        if self._wanted is None:
            self._streams.stop_dialling(self._address, self._lost)
            return None
        must_redial = bool(self._lost) and not self._streams.is_connected(self._wanted)
        if must_redial or self._streams.has_to_dial(self._wanted):
            return 0.0
        # The peer should open the connection, but it may have a wrong address for this node. This
        # node therefore tries too, soon after startup and then periodically.
        wait, self._wait = self._wait, FALLBACK_DIAL_SECONDS
        return wait * (1 + self._random()) / 2

    def contact(self) -> Contact | None:
        """Return the peer to connect to now, or None if no connection attempt is needed."""
        wanted, streams = self._wanted, self._streams
        if wanted is None or streams.is_connected(wanted) or streams.known(self._address) != wanted:
            return None
        return wanted

    def ended(self, identity: NodeId) -> None:
        """Record the end of an attempt to connect to this peer, and set the delay before the next
        attempt.

        Pass the peer's node id as `identity` if a stream was established and has now closed. Pass 0
        if the attempt failed.
        """
        if not identity:
            # `_lost` is the peer whose stream closed just before this attempt, if any. Report that
            # disconnect to the replicas only now that reconnecting has failed.
            self._streams.report_lost(self._lost)
        self._lost = identity
        self._backoff = self._streams.retry_seconds_max if identity else RETRY_SECONDS_MAX


class PeerStreams:
    """Manages all streams between a node and its peers.

    The callback `dial` takes a peer's address, and must keep connecting to that address. The
    callback `expelled` is called with the reason if the peers reject this node.
    """

    def __init__(
        self,
        *,
        config: Config,
        member: LocalPeer,
        post: Callable[[Event], None],
        dial: Callable[[str], None],
        expelled: Callable[[str], None],
        log: OperatorLog,
    ) -> None:
        self._bytes_max = config.peer_outbox_bytes_max
        self.retry_seconds_max = config.reconnect_wait_ms_max / 1000
        self._member = member
        self._post = post
        self._dial = dial
        self._expelled = expelled
        self._log = log
        self._contacts: dict[str, Contact] = {}
        self._dialled: set[str] = set()
        self._streams: dict[NodeId, PeerStream] = {}
        self._reported: set[NodeId] = set()
        self._moved: dict[NodeId, Contact] = {}
        """The new addresses of members that have moved, by node id. These addresses were learned in
        handshakes and override the stored ones. No two entries have the same address.
        """
        self._first_members: list[Contact] = []
        """The addresses of the cluster's other members at the time this node joined. They are used
        until this node has received the cluster's metadata, because the members that created the
        cluster may have been removed long ago.
        """
        self.hellos: dict[NodeId, PeerHello] = {}
        """The latest handshake message of each node that has connected to this process."""
        self.reached: dict[NodeId, tuple[int, int]] = {}
        """For each peer, the highest (segment, offset) that the peer has reported as durable in its
        write-ahead log. Used to detect a peer that restarts from an old copy of its data.
        """
        self._rejected_by: set[str] = set()
        self._warned: dict[tuple[str, str], str] = {}
        self._is_closing = False

    # --- Contacts ---

    def refresh(self) -> None:
        """Reload the addresses of the peers, and start connecting to each new address.

        An address that is no longer listed is dropped when its stream ends.
        """
        own = self._member.introduction()
        contacts = self._member.contacts(len(self._streams))
        if not own.members:
            contacts = [*contacts, *self._first_members]
        known = {contact.address: contact for contact in contacts}
        self._moved = {
            identity: contact
            for identity, contact in self._moved.items()
            if identity not in own.removed and not _is_at(known, contact.address, identity)
        }
        # An observed address takes precedence over a configured one.
        self._contacts = known | {contact.address: contact for contact in self._moved.values()}
        for address in self._contacts:
            if address not in self._dialled:
                self._dialled.add(address)
                self._dial(address)

    def known(self, address: str) -> Contact | None:
        """Return the name, id and address of the peer that this node expects at `address`, as a
        ``Contact``. Return None if no peer is expected there, or if this node is shutting down.
        """
        return None if self._is_closing else self._contacts.get(address)

    def stop_dialling(self, address: str, lost: NodeId) -> None:
        """Stop trying to connect to `address`, and notify this node's replicas that the peer there
        has disconnected.

        `lost` is the id of the node that was last connected at that address.
        """
        self._dialled.discard(address)
        self.report_lost(lost)

    def has_to_dial(self, contact: Contact) -> bool:
        """Return whether this node must open a stream to the peer `contact`. Return False if a
        stream exists, or if the peer is responsible for opening it.

        This node is responsible if it has the smaller identity, does not know the peer's identity,
        or belongs to no cluster yet.
        """
        own = self._member.introduction()
        is_ours = own.bootstrap is None or not contact.identity or contact.identity > own.identity
        return is_ours and not self.is_connected(contact)

    def is_connected(self, contact: Contact) -> bool:
        """Return whether there is a stream to the peer `contact`."""
        return contact.identity in self._streams

    def without_stream(self, members: Sequence[Contact]) -> list[str]:
        """Return the names of the `members`, other than this node, that are not connected."""
        connected = {self._member.introduction().identity, *self._streams}
        return [one.name for one in members if one.identity not in connected]

    # --- Sending ---

    def send(self, peer: NodeId, envelopes: list[Envelope]) -> None:
        """Queue Raft messages for sending to the node with the id `peer`. Drop the messages if that
        node is not connected or its send queue is full.
        """
        stream = self._streams.get(peer)
        if stream is not None and stream.waiting_bytes <= self._bytes_max:
            stream.put(envelopes, sum(map(envelope_bytes, envelopes)))

    def send_log_end(self) -> None:
        """Tell all connected peers how far this node's write-ahead log is synced to disk.

        The peers use it to detect that this node was restarted from an old copy of its data
        directory.
        """
        segment, offset = self._member.introduction().log_end
        frame = PeerFrame(log_end=LogPosition(segment=segment, offset=offset)).SerializeToString()
        for stream in self._streams.values():
            stream.put(frame, len(frame))

    def announce(self) -> None:
        """Send the record of the cluster's initial members and settings to all connected peers.

        The caller must first store the record durably. Otherwise this node could crash, lose the
        record and create a second one that conflicts with the peers' copies.
        """
        self.refresh()
        for stream in self._streams.values():
            self._send_bootstrap(stream)

    def _send_bootstrap(self, stream: PeerStream) -> None:
        own = self._member.introduction()
        if own.bootstrap is not None:
            members = [
                InitialMember(identity=one.identity, name=one.name, address=one.address)
                for one in own.members
            ]
            frame = PeerFrame(bootstrap=own.bootstrap, members=members).SerializeToString()
            stream.put(frame, len(frame))

    def close(self) -> None:
        """Close all streams and accept no new ones."""
        self._is_closing = True
        for stream in self._streams.values():
            stream.close()

    # --- Hellos ---

    def hello(self, contact: Contact) -> bytes:
        """Return the encoded handshake message that opens an outgoing connection to `contact`."""
        own = self._member.introduction()
        hello = own.hello()
        hello.expected_peer = contact.name
        hello.keeps_stream = own.bootstrap is not None and 0 < contact.identity < own.identity
        return PeerFrame(hello=hello).SerializeToString()

    def answer(self, decision: StreamDecision) -> bytes:
        """Return this node's handshake reply to an incoming connection that was not rejected."""
        hello = self._member.introduction().hello()
        hello.keeps_stream, hello.removal = decision.is_established, decision.removal
        return PeerFrame(hello=hello).SerializeToString()

    def accept(self, first: bytes, certified: str = "") -> StreamDecision:
        """Validate `first`, the handshake message of an incoming peer connection, and return a
        StreamDecision. `certified` is the name in the peer's certificate, or empty without TLS.

        If the result's ``status`` field holds an error code, the caller must close the stream with
        that code. Otherwise the caller must send the handshake reply that :meth:`answer` returns.
        """
        hello = PeerHello(name="an unknown node")
        try:
            hello = _hello_in(first)
            if hello.expected_peer not in ("", self._member.introduction().name):
                return StreamDecision(hello)
            self._record_hello(hello, certified)
        except NotExpected as rejection:
            return self._reject(hello, "peer not expected", NOT_EXPECTED, rejection)
        except Removed as rejection:
            previous = self._reject(hello, "peer refused", REFUSED, rejection)
            return (
                StreamDecision(hello, removal=previous.reason) if hello.expected_peer else previous
            )
        except HandshakeRejected as rejection:
            return self._reject(hello, "peer refused", REFUSED, rejection)
        except MalformedFrame as error:
            return self._reject(hello, "malformed peer frame", MALFORMED, error)
        own = self._member.introduction()
        if not self._may_exchange(hello):
            # Replying with a hello would make the joining node open streams repeatedly until it is
            # admitted.
            reason = f"the cluster of {own.name} has not admitted {hello.name} yet"
            return StreamDecision(hello, status=NOT_EXPECTED, reason=reason)
        is_established = not self._is_closing
        if hello.identity > own.identity:
            self._learn_address(hello)
            is_established = (
                is_established and hello.keeps_stream and not self._has_stream_with(hello)
            )
        return StreamDecision(hello, is_established=is_established)

    def _has_stream_with(self, hello: PeerHello) -> bool:
        """Return whether this node already has a stream to the peer process that sent the handshake
        message `hello`.

        A stream to an earlier process of the same node does not count, because it is dead.
        """
        stream = self._streams.get(hello.identity)
        return stream is not None and stream.peer.process == hello.process

    def _reject(
        self, hello: PeerHello, event: str, status: str, error: Exception
    ) -> StreamDecision:
        self._warn_once(event, hello.name, str(error), str(error))
        return StreamDecision(hello, status=status, reason=str(error))

    def answered(self, contact: Contact, first: bytes, certified: str = "") -> StreamDecision:
        """Validate a peer's handshake reply on a stream that this node has opened. Return whether
        to keep the stream and, if not, the reason for closing it.

        `contact` is the peer that this node expected to reach. `first` is the encoded reply.
        `certified` is the name in the peer's certificate, or empty without TLS.
        """
        peer = contact.name or contact.address
        hello = PeerHello(name=peer)
        try:
            hello = _hello_in(first)
            check_certificate(hello, certified)
            if hello.removal:
                self._handle_removal_notice(peer, hello)
                return StreamDecision(hello)
            is_elsewhere = bool(contact.name) and hello.name != contact.name
            own = self._member.introduction()
            if is_elsewhere and _is_misrouted(contact, hello):
                reason = f"{contact.address} leads to {hello.name}, not to {contact.name}"
                remedy = "unless a DNS update is pending, check --initial-cluster and --advertise"
                self._warn_once("peer unreachable", peer, "", f"{reason}; {remedy}")
                return StreamDecision(hello, status=REPLACED, reason=reason)
            if is_elsewhere and (
                hello.identity == own.identity or not is_member(own, hello.identity)
            ):
                self._reject_dialled_peer(
                    peer,
                    HandshakeRejected(
                        f"the node at {contact.address} is {hello.name}, not {contact.name}; check "
                        "--listen and --initial-cluster"
                    ),
                )
                return StreamDecision(hello)
            self._record_hello(hello, certified)
        except HandshakeRejected as rejection:
            self._reject_dialled_peer(peer, rejection)
            # The peer may be running on an old copy of its data, and must learn that it has to
            # stop.
            should_notify = not isinstance(rejection, NotExpected)
            last = PeerFrame(refusal=str(rejection)).SerializeToString() if should_notify else b""
            return StreamDecision(hello, last_frame=last)
        except MalformedFrame as error:
            return self._reject(hello, "malformed peer frame", MALFORMED, error)
        if is_elsewhere:
            self._record_move(contact.address, hello)
            reason = f"expected {contact.name} at {contact.address}, but reached {hello.name}"
            return StreamDecision(hello, status=REPLACED, reason=reason)
        is_kept = hello.keeps_stream and hello.identity not in self._streams
        is_established = (hello.identity > own.identity or is_kept) and self._may_exchange(hello)
        return StreamDecision(hello, is_established=is_established and not self._is_closing)

    def failed(self, contact: Contact, status: str, reason: str) -> None:
        """Log that a connection to a peer failed before the handshake completed. `status` and
        `reason` are the gRPC status and its message.

        A rejection by the peer also stops this node if this node has not joined a cluster yet, or
        if most peers reject it and none is connected.
        """
        peer = contact.name or contact.address
        if status == REFUSED:
            self._rejected_by_peer(peer, reason)
        elif status == NOT_EXPECTED:
            self._warn_once("waiting to be let in", peer, reason, reason)
        else:
            self._warn_once("peer unreachable", peer, "", reason)

    def _record_hello(self, hello: PeerHello, certified: str) -> None:
        """Validate and store a peer's handshake message `hello`, or raise HandshakeRejected. If the
        peer is a new node that is not a member yet, post a JoinRequested event for it.

        `certified` is the name in the peer's certificate, or empty without TLS.
        """
        reached = self.reached.get(hello.identity, (0, 0))
        own = self._member.introduction()
        check_certificate(hello, certified)
        validate_hello(own, hello, self.hellos.get(hello.identity), reached)
        if certified:
            check_removed_name(own, hello)
        self.hellos[hello.identity] = hello
        self.reached[hello.identity] = max(reached, position(hello.log_end))
        self._rejected_by.discard(hello.name)
        if hello.fresh and not self._may_exchange(hello):
            self._post(
                JoinRequested(
                    hello.identity,
                    hello.name,
                    hello.address,
                    hello.supported_level,
                    hello.zone,
                    hello.weight,
                )
            )

    def _may_exchange(self, hello: PeerHello) -> bool:
        """Return whether this node may exchange messages with the peer that sent the handshake
        `hello`.

        If this node belongs to a cluster, return False for a new node that is still waiting to be
        added to the member list. Return True in all other cases.
        """
        own = self._member.introduction()
        return own.bootstrap is None or not hello.fresh or is_member(own, hello.identity)

    def _learn_address(self, hello: PeerHello) -> None:
        """Store the address that a connecting member advertises in its handshake `hello`, if this
        node does not know that address yet.

        An address can be unknown because the member has moved, or because it joined while this node
        was down.
        """
        if hello.identity in self._streams or self._member.introduction().bootstrap is None:
            return
        # The handshake can be the only source of the address, because all other members that this
        # node knows may have left the cluster.
        if not is_wildcard(hello.address) and not self._is_address_known(hello):
            self._record_move(hello.address, hello)

    def _is_address_known(self, hello: PeerHello) -> bool:
        """Return whether this node already has an up-to-date entry for ``hello.address`` in its
        list of peer addresses. `hello` is a peer's handshake message.
        """
        dialled = self._contacts.get(hello.address)
        if dialled is None or dialled.identity in (0, hello.identity):
            return dialled is not None
        # The address is listed for a node other than the sender of `hello`. That entry is up to
        # date only if the listed node is connected and still advertises this address.
        other = self.hellos.get(dialled.identity)
        return (
            dialled.identity in self._streams
            and other is not None
            and (other.address == hello.address)
        )

    def _record_move(self, address: str, hello: PeerHello) -> None:
        """Record that the member that sent the handshake `hello` has moved to `address`, and start
        connecting to the new address.
        """
        self._moved = {
            identity: contact
            for identity, contact in self._moved.items()
            if contact.address != address
        }
        self._moved[hello.identity] = Contact(address, hello.name, hello.identity)
        self._log.info("peer has moved", peer=hello.name, address=address)
        self.refresh()

    # --- Rejections ---

    def _handle_removal_notice(self, peer: str, hello: PeerHello) -> None:
        """Handle a peer's notice, in its handshake `hello`, that this node was removed from the
        cluster.

        If the peer is a member of this node's cluster, stop this node. Otherwise treat the notice
        as an ordinary rejection of the handshake.
        """
        own = self._member.introduction()
        ours = own.bootstrap.cluster_id if own.bootstrap is not None else b""
        # Do not wait for a second member to confirm the notice. The cluster has already decided the
        # removal, and the other members that this node knows may no longer exist.
        if hello.cluster_id == ours and is_member(own, hello.identity, hello.name):
            self._warn_once("refused by peer", peer, hello.removal, hello.removal)
            self._expelled(hello.removal)
        else:
            self._rejected_by_peer(peer, hello.removal)

    def _rejected_by_peer(self, name: str, reason: str) -> None:
        """Log that the peer `name` has rejected this node's handshake. Stop this node if it has not
        joined a cluster yet, or if most peers reject it and none is connected.

        A single rejection does not stop a member, so that an outsider cannot stop a healthy one.
        """
        self._warn_once("refused by peer", name, reason, reason)
        self._rejected_by.add(name)
        others = len(self._contacts)
        if self._member.introduction().bootstrap is None or (
            len(self._rejected_by) * 2 > others and not self._reported
        ):
            self._expelled(reason)

    def _reject_dialled_peer(self, name: str, rejection: HandshakeRejected) -> None:
        """Log that this node connected to the peer `name` and rejected its handshake.

        Also stop this node if it has not joined a cluster yet and `rejection` is permanent.
        """
        self._warn_once("peer refused", name, str(rejection), str(rejection))
        is_fresh = self._member.introduction().bootstrap is None
        # Every rejection except NotExpected is treated as permanent.
        if is_fresh and not isinstance(rejection, NotExpected):
            self._expelled(str(rejection))

    def _warn_once(self, event: str, peer: str, kind: str, reason: str) -> None:
        """Log a warning about `peer`, unless the last such warning had the same cause.

        `event` is the name of the log event. `kind` is a string that identifies the cause.
        """
        if self._warned.get((event, peer)) == kind:
            return
        if len(self._warned) >= WARNINGS_MAX:  # unauthenticated peers can choose any name
            self._warned.clear()
        self._warned[event, peer] = kind
        self._log.warning(event, peer=peer, reason=reason)

    # --- Established streams ---

    def begin(self, hello: PeerHello) -> PeerStream:
        """Register an established stream, replacing any older stream to the same peer."""
        identity = hello.identity
        for previous in [previous for previous in self._warned if previous[1] == hello.name]:
            del self._warned[previous]
        self._log.info("peer connected", peer=hello.name)
        older = self._streams.get(identity)
        if older is not None:
            older.close()
        stream = self._streams[identity] = PeerStream(hello, self._receive)
        self._reported.add(identity)
        plaintext = hello.accepts_plaintext if hello.HasField("accepts_plaintext") else None
        self._post(PeerConnected(identity, plaintext))
        self._send_bootstrap(stream)
        self._bootstrap_when_complete()
        return stream

    def _bootstrap_when_complete(self) -> None:
        """Create the cluster once all initial nodes are connected, if this node is listed first in
        ``initial_cluster``.
        """
        if self._member.introduction().bootstrap is None:
            # Skip peers that have disconnected since their handshake, because they may have
            # stopped.
            present = [self.hellos[identity] for identity in self._streams]
            bootstrap = self._member.create_bootstrap(
                {one.name: one for one in present if one.fresh}
            )
            if bootstrap is not None:
                self._post(Bootstrapped(bootstrap))

    def _receive(self, identity: NodeId, data: bytes) -> None:
        frame = parse_frame(data)
        if frame.refusal:
            raise RejectedByPeer(frame.refusal)
        if frame.HasField("bootstrap"):
            self._adopt_bootstrap(frame.bootstrap, frame.members)
        if frame.HasField("log_end"):
            self.reached[identity] = max(self.reached[identity], position(frame.log_end))
        if envelopes := envelopes_of(frame):
            self._post(Received(identity, envelopes))

    def _adopt_bootstrap(self, bootstrap: Bootstrap, members: Sequence[InitialMember]) -> None:
        """Make this new node a member of the cluster that another node has described in a message.

        `bootstrap` is the record of that cluster's creation: its id, initial members and settings.
        `members` lists its current members, and is sent only to a node that joins an existing
        cluster.

        Do nothing if this node already belongs to a cluster, if its ``--initial-cluster`` option
        describes a different cluster, or if it is neither an initial nor a current member.
        """
        own = self._member.introduction()
        is_ours = own.joining or bootstrap.initial_cluster_hash == own.initial_cluster_hash
        is_named = any(one.identity == own.identity for one in (*bootstrap.members, *members))
        if own.bootstrap is None and is_ours and is_named:
            problem = bootstrap_error(bootstrap, PROTOCOLS)
            if problem:
                raise MalformedFrame(
                    "the peer sent an invalid bootstrap record (the cluster's initial members and "
                    f"settings): {problem}"
                )
            self._first_members = [
                Contact(one.address, one.name, one.identity)
                for one in members
                if one.identity != own.identity
            ]
            self._post(Bootstrapped(bootstrap))

    def end(self, stream: PeerStream, error: BaseException | None) -> StreamDecision:
        """Unregister a stream to a peer after the stream has ended. `error` is the exception that
        ended it, or None.

        Return the status and reason that the caller should send to the peer, so that both nodes can
        log why the stream ended.
        """
        peer = stream.peer
        if self._streams.get(peer.identity) is stream:
            del self._streams[peer.identity]
        if isinstance(error, RejectedByPeer):
            self.report_lost(peer.identity)
            if is_member(self._member.introduction(), peer.identity):
                self._rejected_by_peer(peer.name, str(error))
            return StreamDecision(peer)
        if isinstance(error, MalformedFrame):
            return self._reject(peer, "malformed peer frame", MALFORMED, error)
        ours = ""
        if error is None and not stream.has_ended:
            ours = (
                "the node is stopping"
                if self._is_closing
                else "a newer stream has replaced this one"
            )
        reason = ours or str(error or "the peer closed the stream")
        self._log.info("peer lost", peer=peer.name, reason=reason)
        return StreamDecision(peer, status=REPLACED if ours else "", reason=ours)

    def grace_seconds(self, random: float) -> float:
        """Return the seconds that a disconnected peer has to reconnect before it counts as lost."""
        return ACCEPT_GRACE_SECONDS + random * self.retry_seconds_max

    def report_lost(self, identity: NodeId) -> None:
        """Notify this node's replicas that a peer has disconnected, unless the peer has already
        reconnected. `identity` is the peer's node id.
        """
        if identity in self._reported and identity not in self._streams:
            self._reported.discard(identity)
            self._post(PeerDisconnected(identity))


def _is_misrouted(contact: Contact, hello: PeerHello) -> bool:
    """Return whether a peer's host name led to the wrong node, as happens with stale DNS records.
    The node is wrong if its handshake advertises an address other than ``contact.address``. Always
    return False if ``contact.address`` is an IP address.
    """
    is_name = not is_literal(split_address(contact.address)[0])
    return is_name and hello.address != contact.address


def _is_at(contacts: Mapping[str, Contact], address: str, identity: NodeId) -> bool:
    return address in contacts and contacts[address].identity == identity


def _hello_in(frame: bytes) -> PeerHello:
    parsed = parse_frame(frame)
    if not parsed.HasField("hello"):
        raise MalformedFrame("the first frame of the stream is not a handshake message")
    return parsed.hello
