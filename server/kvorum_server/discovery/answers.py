"""A question of DNS as bytes, and the answer as bytes.

A node answers for its own zones, and for nothing else: who asks for another one is REFUSED, it
never asks anybody on behalf of others, and it gives its records to nobody as a whole (no AXFR).
What it says is as true as its view of the cluster, so everything is short-lived (``TTL_SECONDS``).
A node that has no view to rely on says SERVFAIL, as it does for a leader that it does not know:
most resolvers then ask the next server.
"""

import struct
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import dns.exception
import dns.message
import dns.name
from dns.flags import Flag
from dns.message import Message
from dns.name import Name
from dns.opcode import Opcode
from dns.rcode import Rcode
from dns.rdataclass import RdataClass
from dns.rdatatype import RdataType

from kvorum_server.discovery.records import Records, ZoneView, encode_record, to_bytes

QUERY_BYTES_MAX = 512
"""The longest name and a few options of EDNS; what is longer makes a parser work for nothing."""
UDP_BYTES_MAX = 1232
"""What passes every network in one piece (dnsflagday.net/2020)."""
UDP_BYTES_MIN = 512
"""What everybody can take."""
TCP_BYTES_MAX = 65_535

WHOLE_ZONES = (RdataType.AXFR, RdataType.IXFR)
ANYTHING = encode_record(RdataType.HINFO, '"RFC8482" ""')
"""Who asks for whatever there is gets the smallest thing that RFC 8482 allows."""

_HEADER = struct.Struct("!HHHHHH")
_KINDS = struct.Struct("!HH")
_OPTIONS = struct.Struct("!BHHBBHH")
_SAME_NAME = b"\xc0\x0c"
"""Points to the name in the question, which begins behind the header."""


class MalformedQuestion(Exception):
    """These bytes are no question.

    They deserve no answer: there might be two nodes that answer each other for ever.
    """


@dataclass(frozen=True, slots=True)
class DnsReply:
    """What a question deserves: answers without their name, the other records with it."""

    rcode: Rcode = Rcode.NOERROR
    flags: int = 0
    answers: Sequence[bytes] = ()
    authority: Sequence[bytes] = ()
    additional: Sequence[bytes] = ()


class DnsResponder:
    """Answers for some zones, ``kvorum.internal`` for instance, which all have the same names."""

    def __init__(self, *zones: str) -> None:
        self._turns: Counter[tuple[Name, RdataType]] = Counter()
        self._seen = ZoneView(())
        self._zones = {zone: Records(zone, self._seen) for zone in map(dns.name.from_text, zones)}

    def answer(self, query: bytes, view: ZoneView | None, *, over_tcp: bool = False) -> bytes:
        """What to say to ``query`` while the cluster is as in ``view``; None = that is not known.

        Over UDP it has at most UDP_BYTES_MAX, and never more than who asks says that it can take;
        the rest it gets over TCP.

        Raises Malformed.
        """
        question = _parse(query)
        size_max = max(UDP_BYTES_MIN, min(question.payload, UDP_BYTES_MAX))
        return _encode(
            question, self._judge(question, view), TCP_BYTES_MAX if over_tcp else size_max
        )

    def point_to_tcp(self, query: bytes) -> bytes:
        """An answer without records, no longer than the question: "ask again over TCP".

        Raises Malformed.
        """
        return _encode(_parse(query), DnsReply(flags=Flag.TC), UDP_BYTES_MIN)

    def _judge(self, question: Message, view: ZoneView | None) -> DnsReply:
        asked = question.question[0]
        name, kind = asked.name, asked.rdtype
        if question.opcode() != Opcode.QUERY:
            return DnsReply(Rcode.NOTIMP)
        if question.edns > 0:
            return DnsReply(Rcode.BADVERS)
        zone = next(filter(name.is_subdomain, self._zones), None)
        if zone is None or asked.rdclass != RdataClass.IN or kind in WHOLE_ZONES:
            return DnsReply(Rcode.REFUSED)
        if view is None:
            return DnsReply(Rcode.SERVFAIL)
        if view != self._seen:
            self._seen, self._zones = view, {zone: Records(zone, view) for zone in self._zones}
        records = self._zones[zone]
        if name == records.leader and not view.knows_leader:
            return DnsReply(Rcode.SERVFAIL)
        if not records.exists(name):
            return DnsReply(Rcode.NXDOMAIN, Flag.AA, authority=records.authority)
        found = [ANYTHING] if kind == RdataType.ANY else self._take_turns(records, name, kind)
        if not found:
            return DnsReply(flags=Flag.AA, authority=records.authority)
        has_targets = kind in (RdataType.SRV, RdataType.NS)
        return DnsReply(
            flags=Flag.AA, answers=found, additional=records.targets if has_targets else ()
        )

    def _take_turns(self, records: Records, name: Name, kind: RdataType) -> Sequence[bytes]:
        """Records take turns in being the first, since many programs take the first one. Each set
        of records has a count of its own: programs ask for A and AAAA in pairs, and a common count
        would show every other node only.
        """
        found = records.find(name, kind)
        if len(found) < 2:
            return found
        first = self._turns[name, kind] % len(found)
        self._turns[name, kind] += 1
        return [*found[first:], *found[:first]]


def _parse(query: bytes) -> Message:
    if len(query) > QUERY_BYTES_MAX:
        raise MalformedQuestion(f"{len(query)} bytes; no question has more than {QUERY_BYTES_MAX}")
    try:
        message = dns.message.from_wire(query)
    except dns.exception.DNSException as error:
        raise MalformedQuestion(str(error)) from None
    if message.flags & Flag.QR or len(message.question) != 1:
        raise MalformedQuestion("it is not one question")
    return message


def _encode(question: Message, reply: DnsReply, size_max: int) -> bytes:
    """A reply as bytes. If there is no room for all of it, the additional records go first, and
    after them there has to be a flag that says so.

    Its records are bytes already, and an answer is but a header, the question, and pieces in a row:
    dnspython would take the event loop of the node for milliseconds.
    """
    asked = question.question[0]
    parts = [to_bytes(asked.name) + _KINDS.pack(asked.rdtype, asked.rdclass)]
    options = b""
    if question.edns >= 0:
        options = _OPTIONS.pack(0, RdataType.OPT, UDP_BYTES_MAX, reply.rcode >> 4, 0, 0, 0)
    room = size_max - _HEADER.size - len(parts[0]) - len(options)
    flags = Flag.QR | reply.flags | (question.flags & (Flag.RD | 0x7800)) | (reply.rcode & 0xF)
    counts = []
    answers = [_SAME_NAME + record for record in reply.answers]
    for records in (answers, reply.authority, reply.additional):
        count = 0
        for record in records:
            room -= len(record)
            if room < 0:
                break
            parts.append(record)
            count += 1
        if count < len(records) and records is not reply.additional:
            flags |= Flag.TC
        counts.append(count)
    counts[2] += bool(options)
    return _HEADER.pack(question.id, flags, 1, *counts) + b"".join(parts) + options
