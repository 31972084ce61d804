"""Streams between nodes, without I/O: who dials whom, who is let in, what a lost stream means.

One stream per pair of nodes carries the envelopes of all groups. The smaller identity dials. While
a node is fresh it knows no identities, so it dials everybody; a stream dialled the wrong way round
ends after both hellos. Between members it stays when there is no other, so who has moved is with
the others before DNS leads them to it. Nothing here is repeated or acknowledged: what a broken
stream swallows, the protocol sends again.

As long as DNS is old a name may lead to a node that was not meant. That is no reason to stop, and
does not tell where that node is to be reached; behind an IP address it would be both.

``peers.py`` drives it with asyncio, the simulator in virtual time.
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
from kvorum_server.initial_cluster import is_everywhere, split_address
from kvorum_server.peers.codec import MalformedFrame, envelopes_of, parse_frame
from kvorum_server.peers.handshake import (
    HandshakeRejected,
    NotExpected,
    Removed,
    Self,
    check_certificate,
    is_member,
    judge,
    judge_name,
    position,
)
from kvorum_server.peers.peer_frames import Packet, encode_packets, envelope_bytes
from kvorum_server.placement.bootstrap import flaw_in
from kvorum_server.transport.frame_stream import QueuedStream
from kvorum_server.types import Contact, Envelope, NodeId, OperatorLog

RETRY_SECONDS_MAX = 0.4
ACCEPT_GRACE_SECONDS = 0.03
FALLBACK_DIAL_SECONDS = 4.0
NOTICES_MAX = 256

REFUSED = "FAILED_PRECONDITION"
NOT_EXPECTED = "PERMISSION_DENIED"
MALFORMED = "INVALID_ARGUMENT"
REPLACED = "ABORTED"
"""With which status of gRPC a stream ends, by its reason."""


class RefusedByPeer(Exception):
    """The other node will not speak with this one; the message is its reason and remedy."""


class LocalPeer(Protocol):
    """This node as its peers get to know it."""

    def introduction(self) -> Self:
        """What it says of itself."""
        ...

    def contacts(self, connected: int) -> Sequence[Contact]:
        """The nodes that it wants a stream with; it has one with so many."""
        ...

    def found(self, fresh: Mapping[str, PeerHello]) -> Bootstrap | None:
        """The record of a new cluster, once, if it is on this node to found it with these."""
        ...


@dataclass(frozen=True, slots=True)
class StreamDecision:
    """What becomes of a stream after both hellos, or at its end."""

    peer: PeerHello
    stands: bool = False
    status: str = ""
    """With which status this node ends the stream; empty: in peace."""
    reason: str = ""
    removal: str = ""
    """Why the other side is no member any more, for the answer."""
    last_frame: bytes = b""
    """What is said before the end: who has dialled can refuse with a frame only."""


class PeerStream(QueuedStream[Packet]):
    """A stream that stands."""

    __slots__ = ("_receive", "has_ended", "peer")

    gathers = False  # a turn has one packet for each peer, and its disk is waited for after that

    def __init__(self, peer: PeerHello, receive: Callable[[NodeId, bytes], None]) -> None:
        super().__init__()
        self.peer = peer
        self._receive = receive
        self.has_ended = False
        """Whether it was the other side that ended it."""

    def receive(self, data: bytes) -> None:
        """A frame has arrived. Raises MalformedFrame and RefusedByPeer."""
        self._receive(self.peer.identity, data)

    def receive_end(self) -> None:
        """The other side has ended the stream."""
        self.has_ended = True
        self.close()

    def frames(self) -> list[bytes]:
        """Everything that waits; votes and heartbeats first."""
        return encode_packets(self.take())


class Dialling:
    """The attempts to keep a stream to whom an address belongs.

    Who waits in vain to be dialled dials itself, soon after its start and then now and then: the
    others may not know where it is, or take it for somebody else. The driver waits for
    :meth:`pause`, dials :meth:`contact`, and says with whom the stream stood (:meth:`ended`).
    """

    def __init__(self, streams: "PeerStreams", address: str, chance: Callable[[], float]) -> None:
        self._streams = streams
        self._address = address
        self._chance = chance
        self._wanted: Contact | None = None
        self._lost: NodeId = 0
        self._rest = 0.0
        self._wait = RETRY_SECONDS_MAX
        """How long the other side has to dial, where that is on it."""

    def pause(self) -> float | None:
        """How many seconds to wait now; None: nobody is to be reached at this address any more."""
        if self._rest:
            rest, self._rest, self._wanted = self._rest, 0.0, None
            return rest * self._chance()
        self._wanted = self._streams.known(self._address)
        if self._wanted is None:
            self._streams.let_go(self._address, self._lost)
            return None
        has_kept = bool(self._lost) and not self._streams.is_connected(self._wanted)
        if has_kept or self._streams.has_to_dial(self._wanted):
            return 0.0
        wait, self._wait = self._wait, FALLBACK_DIAL_SECONDS
        return wait * (1 + self._chance()) / 2

    def contact(self) -> Contact | None:
        """Whom to dial now, if anybody."""
        wanted, streams = self._wanted, self._streams
        if wanted is None or streams.is_connected(wanted) or streams.known(self._address) != wanted:
            return None
        return wanted

    def ended(self, stood: NodeId) -> None:
        """An attempt is over, and the stream that came of it; 0: there was none.

        A broken stream is a hint that the other node is gone: one attempt is made before it counts.
        """
        if not stood:
            self._streams.report_lost(self._lost)
        self._lost = stood
        self._rest = self._streams.retry_seconds_max if stood else RETRY_SECONDS_MAX


class PeerStreams:
    """All streams of a node with its peers.

    ``dial`` has the driver begin to keep a stream to an address; ``expelled`` hears why the peers
    will not have this node.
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
        """Members who listen elsewhere than this node knew, each at an address of its own."""
        self._first_members: list[Contact] = []
        """The members when the cluster let this node in, whose own catalog comes later: those of
        the bootstrap record may be long gone."""
        self.hellos: dict[NodeId, PeerHello] = {}
        """The last of each node that this process has met."""
        self.reached: dict[NodeId, tuple[int, int]] = {}
        """How far the log of each node was durable, as this process has been told."""
        self._refused_by: set[str] = set()
        self._told: dict[tuple[str, str], str] = {}
        self._is_closing = False

    # --- Whom to reach ---

    def refresh(self) -> None:
        """Begins to dial those whom this node should reach and does not dial yet; who is none of
        them any more is let go when its stream ends.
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
        # Where somebody was met counts more than where somebody else ought to be.
        self._contacts = known | {contact.address: contact for contact in self._moved.values()}
        for address in self._contacts:
            if address not in self._dialled:
                self._dialled.add(address)
                self._dial(address)

    def known(self, address: str) -> Contact | None:
        """Who ought to be at an address; None: it is not dialled any more."""
        return None if self._is_closing else self._contacts.get(address)

    def let_go(self, address: str, lost: NodeId) -> None:
        """An address is dialled no more, and whoever was there last is lost."""
        self._dialled.discard(address)
        self.report_lost(lost)

    def has_to_dial(self, contact: Contact) -> bool:
        """Whether it is on this node to dial: the smaller identity does, and who has no cluster."""
        own = self._member.introduction()
        is_ours = own.bootstrap is None or not contact.identity or contact.identity > own.identity
        return is_ours and not self.is_connected(contact)

    def is_connected(self, contact: Contact) -> bool:
        """Whether there is a stream with this node."""
        return contact.identity in self._streams

    def without_stream(self, members: Sequence[Contact]) -> list[str]:
        """The names of those, this node aside, with whom there is no stream."""
        there = {self._member.introduction().identity, *self._streams}
        return [one.name for one in members if one.identity not in there]

    # --- What is said ---

    def send(self, peer: NodeId, envelopes: list[Envelope]) -> None:
        """Sends what may leave; dropped when there is no stream or too much waits for it."""
        stream = self._streams.get(peer)
        if stream is not None and stream.waiting_bytes <= self._bytes_max:
            stream.put(envelopes, sum(map(envelope_bytes, envelopes)))

    def tell_log_end(self) -> None:
        """This node's log has grown: its peers will know an older copy of it."""
        segment, offset = self._member.introduction().log_end
        frame = PeerFrame(log_end=LogPosition(segment=segment, offset=offset)).SerializeToString()
        for stream in self._streams.values():
            stream.put(frame, len(frame))

    def announce(self) -> None:
        """The bootstrap record of the cluster is durable here: who is connected should have it,
        too. Only nodes that hold it durably pass it on, so it cannot be made twice.
        """
        self.refresh()
        for stream in self._streams.values():
            self._pass_on_bootstrap(stream)

    def _pass_on_bootstrap(self, stream: PeerStream) -> None:
        own = self._member.introduction()
        if own.bootstrap is not None:
            members = [
                InitialMember(identity=one.identity, name=one.name, address=one.address)
                for one in own.members
            ]
            frame = PeerFrame(bootstrap=own.bootstrap, members=members).SerializeToString()
            stream.put(frame, len(frame))

    def close(self) -> None:
        """The node stops: ends all streams, and begins no other."""
        self._is_closing = True
        for stream in self._streams.values():
            stream.close()

    # --- Hellos ---

    def hello(self, contact: Contact) -> bytes:
        """The first frame to whom this node dials."""
        own = self._member.introduction()
        hello = own.hello()
        hello.expected_peer = contact.name
        hello.keeps_stream = own.bootstrap is not None and 0 < contact.identity < own.identity
        return PeerFrame(hello=hello).SerializeToString()

    def answer(self, verdict: StreamDecision) -> bytes:
        """The first frame to who has dialled, and was not refused."""
        hello = self._member.introduction().hello()
        hello.keeps_stream, hello.removal = verdict.stands, verdict.removal
        return PeerFrame(hello=hello).SerializeToString()

    def accept(self, first: bytes, certified: str = "") -> StreamDecision:
        """Somebody has dialled. Unless the verdict has a status, our hello is the answer.

        ``certified`` is the name in the certificate of the other side; none without TLS.
        """
        hello = PeerHello(name="a stranger")
        try:
            hello = _hello_in(first)
            if hello.expected_peer not in ("", self._member.introduction().name):
                return StreamDecision(hello)
            self._meet(hello, certified)
        except NotExpected as refusal:
            return self._reject(hello, "peer not expected", NOT_EXPECTED, refusal)
        except Removed as refusal:
            told = self._reject(hello, "peer refused", REFUSED, refusal)
            return StreamDecision(hello, removal=told.reason) if hello.expected_peer else told
        except HandshakeRejected as refusal:
            return self._reject(hello, "peer refused", REFUSED, refusal)
        except MalformedFrame as error:
            return self._reject(hello, "malformed peer frame", MALFORMED, error)
        own = self._member.introduction()
        if not self._may_exchange(hello):
            # A hello would have the newcomer begin a stream, again and again until it is in.
            reason = f"the cluster of {own.name} has yet to let {hello.name} in"
            return StreamDecision(hello, status=NOT_EXPECTED, reason=reason)
        stands = not self._is_closing
        if hello.identity > own.identity:
            self._has_waited(hello)
            stands = stands and hello.keeps_stream and not self._has_stream_with(hello)
        return StreamDecision(hello, stands=stands)

    def _has_stream_with(self, hello: PeerHello) -> bool:
        """Whether there is a stream with this process; one with an earlier process is dead."""
        stream = self._streams.get(hello.identity)
        return stream is not None and stream.peer.process == hello.process

    def _reject(
        self, hello: PeerHello, event: str, status: str, error: Exception
    ) -> StreamDecision:
        self._warn_once(event, hello.name, str(error), str(error))
        return StreamDecision(hello, status=status, reason=str(error))

    def answered(self, contact: Contact, first: bytes, certified: str = "") -> StreamDecision:
        """Whom we have dialled has said hello, too; ``certified`` is as for :meth:`accept`."""
        peer = contact.name or contact.address
        hello = PeerHello(name=peer)
        try:
            hello = _hello_in(first)
            check_certificate(hello, certified)
            if hello.removal:
                self._removed(peer, hello)
                return StreamDecision(hello)
            is_elsewhere = bool(contact.name) and hello.name != contact.name
            own = self._member.introduction()
            if is_elsewhere and _is_led_astray(contact, hello):
                reason = f"{contact.address} leads to {hello.name}, not to {contact.name}"
                remedy = "if it should, check --initial-cluster and --advertise"
                self._warn_once("peer unreachable", peer, "", f"{reason}; {remedy}")
                return StreamDecision(hello, status=REPLACED, reason=reason)
            if is_elsewhere and (
                hello.identity == own.identity or not is_member(own, hello.identity)
            ):
                self._refuse(
                    peer,
                    HandshakeRejected(
                        f"the node at {contact.address} is {hello.name}, not {contact.name}; check "
                        "--listen and --initial-cluster"
                    ),
                )
                return StreamDecision(hello)
            self._meet(hello, certified)
        except HandshakeRejected as refusal:
            self._refuse(peer, refusal)
            # It may run on an old copy of its data, and not hear otherwise that it must stop.
            is_told = not isinstance(refusal, NotExpected)
            last = PeerFrame(refusal=str(refusal)).SerializeToString() if is_told else b""
            return StreamDecision(hello, last_frame=last)
        except MalformedFrame as error:
            return self._reject(hello, "malformed peer frame", MALFORMED, error)
        if is_elsewhere:
            self._is_found_at(contact.address, hello)
            reason = f"{contact.name} was expected at {contact.address}"
            return StreamDecision(hello, status=REPLACED, reason=reason)
        is_kept = hello.keeps_stream and hello.identity not in self._streams
        stands = (hello.identity > own.identity or is_kept) and self._may_exchange(hello)
        return StreamDecision(hello, stands=stands and not self._is_closing)

    def failed(self, contact: Contact, status: str, reason: str) -> None:
        """Whom we have dialled has not said hello, but ended the stream, or was not there."""
        peer = contact.name or contact.address
        if status == REFUSED:
            self._refused(peer, reason)
        elif status == NOT_EXPECTED:
            self._warn_once("waiting to be let in", peer, reason, reason)
        else:
            self._warn_once("peer unreachable", peer, "", reason)

    def _meet(self, hello: PeerHello, certified: str) -> None:
        """A peer has introduced itself; one that is expected may be let in. Raises Refused."""
        reached = self.reached.get(hello.identity, (0, 0))
        own = self._member.introduction()
        check_certificate(hello, certified)
        judge(own, hello, self.hellos.get(hello.identity), reached)
        if certified:
            judge_name(own, hello)
        self.hellos[hello.identity] = hello
        self.reached[hello.identity] = max(reached, position(hello.log_end))
        self._refused_by.discard(hello.name)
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
        """Whether there is more to say than hello: not to a node that is no member yet."""
        own = self._member.introduction()
        return own.bootstrap is None or not hello.fresh or is_member(own, hello.identity)

    def _has_waited(self, hello: PeerHello) -> None:
        """A member has waited in vain to be dialled: it may listen elsewhere than we think, or have
        joined while we were away, when nobody else may be left who could tell us of it.
        """
        if hello.identity in self._streams or self._member.introduction().bootstrap is None:
            return
        if not is_everywhere(hello.address) and not self._is_taken(hello):
            self._is_found_at(hello.address, hello)

    def _is_taken(self, hello: PeerHello) -> bool:
        """Whether the address that a node gives is dialled for it already, or is certainly that of
        another one: we are connected with that, and it says so itself.
        """
        dialled = self._contacts.get(hello.address)
        if dialled is None or dialled.identity in (0, hello.identity):
            return dialled is not None
        other = self.hellos.get(dialled.identity)
        return (
            dialled.identity in self._streams
            and other is not None
            and (other.address == hello.address)
        )

    def _is_found_at(self, address: str, hello: PeerHello) -> None:
        """A member is where nobody, or another one, was thought to be."""
        self._moved = {
            identity: contact
            for identity, contact in self._moved.items()
            if contact.address != address
        }
        self._moved[hello.identity] = Contact(address, hello.name, hello.identity)
        self._log.info("peer has moved", peer=hello.name, address=address)
        self.refresh()

    # --- Refusals ---

    def _removed(self, peer: str, hello: PeerHello) -> None:
        """A member says that this node is none any more. That was decided by the cluster, so one is
        enough: the others that this node knows may be long gone.
        """
        own = self._member.introduction()
        ours = own.bootstrap.cluster_id if own.bootstrap is not None else b""
        if hello.cluster_id == ours and is_member(own, hello.identity, hello.name):
            self._warn_once("refused by peer", peer, hello.removal, hello.removal)
            self._expelled(hello.removal)
        else:
            self._refused(peer, hello.removal)

    def _refused(self, name: str, reason: str) -> None:
        """A fresh node stops; a member stops only when most of its cluster will not speak with it:
        no stranger can stop a healthy one.
        """
        self._warn_once("refused by peer", name, reason, reason)
        self._refused_by.add(name)
        others = len(self._contacts)
        if self._member.introduction().bootstrap is None or (
            len(self._refused_by) * 2 > others and not self._reported
        ):
            self._expelled(reason)

    def _refuse(self, name: str, refusal: HandshakeRejected) -> None:
        """A fresh node stops, because its operator is watching; a member says so and goes on."""
        self._warn_once("peer refused", name, str(refusal), str(refusal))
        is_fresh = self._member.introduction().bootstrap is None
        if is_fresh and not isinstance(refusal, NotExpected):
            self._expelled(str(refusal))

    def _warn_once(self, event: str, peer: str, kind: str, reason: str) -> None:
        """What is repeated several times a second is told when it begins and when it changes."""
        if self._told.get((event, peer)) == kind:
            return
        if len(self._told) >= NOTICES_MAX:  # the names are those that strangers give themselves
            self._told.clear()
        self._told[event, peer] = kind
        self._log.warning(event, peer=peer, reason=reason)

    # --- A stream that stands ---

    def begin(self, hello: PeerHello) -> PeerStream:
        """A stream stands; it takes the place of an older one with the same peer."""
        identity = hello.identity
        for told in [told for told in self._told if told[1] == hello.name]:
            del self._told[told]
        self._log.info("peer connected", peer=hello.name)
        older = self._streams.get(identity)
        if older is not None:
            older.close()
        stream = self._streams[identity] = PeerStream(hello, self._receive)
        self._reported.add(identity)
        plaintext = hello.accepts_plaintext if hello.HasField("accepts_plaintext") else None
        self._post(PeerConnected(identity, plaintext))
        self._pass_on_bootstrap(stream)
        self._found_when_complete()
        return stream

    def _found_when_complete(self) -> None:
        """The first-named node founds the cluster once all have reported; only those count with
        whom a stream stands: others may be gone by now.
        """
        if self._member.introduction().bootstrap is None:
            present = [self.hellos[identity] for identity in self._streams]
            bootstrap = self._member.found({one.name: one for one in present if one.fresh})
            if bootstrap is not None:
                self._post(Bootstrapped(bootstrap))

    def _receive(self, identity: NodeId, data: bytes) -> None:
        frame = parse_frame(data)
        if frame.refusal:
            raise RefusedByPeer(frame.refusal)
        if frame.HasField("bootstrap"):
            self._learn(frame.bootstrap, frame.members)
        if frame.HasField("log_end"):
            self.reached[identity] = max(self.reached[identity], position(frame.log_end))
        if envelopes := envelopes_of(frame):
            self._post(Received(identity, envelopes))

    def _learn(self, bootstrap: Bootstrap, members: Sequence[InitialMember]) -> None:
        """Taken by a node without a cluster, if it is the one it was started for and names it."""
        own = self._member.introduction()
        is_ours = own.joining or bootstrap.initial_cluster_hash == own.initial_cluster_hash
        is_named = any(one.identity == own.identity for one in (*bootstrap.members, *members))
        if own.bootstrap is None and is_ours and is_named:
            flaw = flaw_in(bootstrap, PROTOCOLS)
            if flaw:
                raise MalformedFrame(f"no cluster can begin with this bootstrap record: {flaw}")
            self._first_members = [
                Contact(one.address, one.name, one.identity)
                for one in members
                if one.identity != own.identity
            ]
            self._post(Bootstrapped(bootstrap))

    def end(self, stream: PeerStream, error: BaseException | None) -> StreamDecision:
        """A stream is over, because of this error or without one. Whoever ends a stream that stood
        says why, so that the reason is in the logs of both.
        """
        peer = stream.peer
        if self._streams.get(peer.identity) is stream:
            del self._streams[peer.identity]
        if isinstance(error, RefusedByPeer):
            self.report_lost(peer.identity)
            if is_member(self._member.introduction(), peer.identity):
                self._refused(peer.name, str(error))
            return StreamDecision(peer)
        if isinstance(error, MalformedFrame):
            return self._reject(peer, "malformed peer frame", MALFORMED, error)
        ours = ""
        if error is None and not stream.has_ended:
            ours = "the node stops" if self._is_closing else "a newer stream has taken its place"
        reason = ours or str(error or "it has ended the stream")
        self._log.info("peer lost", peer=peer.name, reason=reason)
        return StreamDecision(peer, status=REPLACED if ours else "", reason=ours)

    def grace_seconds(self, chance: float) -> float:
        """How long the other side, which dials, has for one attempt before its silence counts."""
        return ACCEPT_GRACE_SECONDS + chance * self.retry_seconds_max

    def report_lost(self, identity: NodeId) -> None:
        """There is no stream with a node any more, unless there is."""
        if identity in self._reported and identity not in self._streams:
            self._reported.discard(identity)
            self._post(PeerDisconnected(identity))


def _is_led_astray(contact: Contact, hello: PeerHello) -> bool:
    """Whether a name has led to a node that is to be reached elsewhere, as it says itself."""
    is_name = not is_literal(split_address(contact.address)[0])
    return is_name and hello.address != contact.address


def _is_at(contacts: Mapping[str, Contact], address: str, identity: NodeId) -> bool:
    return address in contacts and contacts[address].identity == identity


def _hello_in(frame: bytes) -> PeerHello:
    parsed = parse_frame(frame)
    if not parsed.HasField("hello"):
        raise MalformedFrame("the first frame of a stream is no hello")
    return parsed.hello
