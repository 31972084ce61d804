"""Turns the bytes of a DNS query into the bytes of its response.

A node is authoritative only for its own zones. It returns REFUSED for other zones and for zone
transfers (AXFR and IXFR), and never recurses. Records reflect the node's current view of the
cluster, so their TTL is short (``records.TTL_SECONDS``). DNSSEC and dynamic updates are not
supported.

A node returns SERVFAIL if it has no reliable view of the cluster. The name ``leader.<zone>``
resolves to the leader of the first partition, and also gets SERVFAIL if the node knows no healthy
leader. After SERVFAIL, most resolvers try the next server.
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
"""The size limit of a DNS query, which fits the longest name and a few EDNS options."""
UDP_BYTES_MAX = 1232
"""The largest UDP response that avoids fragmentation on any network (dnsflagday.net/2020)."""
UDP_BYTES_MIN = 512
"""The UDP response size that every resolver accepts."""
TCP_BYTES_MAX = 65_535

WHOLE_ZONES = (RdataType.AXFR, RdataType.IXFR)
ANY_QUERY_RECORD = encode_record(RdataType.HINFO, '"RFC8482" ""')
"""The minimal response to an ANY query, as allowed by RFC 8482."""

_HEADER = struct.Struct("!HHHHHH")
"""The id, the flags, and the number of entries in each of the four sections (RFC 1035, 4.1.1)."""
_OPCODE_BITS = 0x7800
_KINDS = struct.Struct("!HH")
"""The type and class of the question."""
_OPTIONS = struct.Struct("!BHHBBHH")
"""The OPT record of EDNS: root name, type, UDP size, upper bits of the response code, version,
flags and data length (RFC 6891, 6.1).
"""
_QUESTION_NAME_POINTER = b"\xc0\x0c"
"""A compression pointer to the name in the question, which follows the header."""


class MalformedQuery(Exception):
    """The received bytes are not a valid DNS query.

    No response is sent, because two servers could otherwise reply to each other forever.
    """


@dataclass(frozen=True, slots=True)
class DnsReply:
    """The response code, flags and encoded records of a DNS response.

    The records in ``authority`` and ``additional`` start with their domain name. Those in
    ``answers`` omit it, because it is the name that was queried.
    """

    rcode: Rcode = Rcode.NOERROR
    flags: int = 0
    answers: Sequence[bytes] = ()
    authority: Sequence[bytes] = ()
    additional: Sequence[bytes] = ()


class DnsResponder:
    """Answers queries for zones such as ``kvorum.internal``. All zones contain the same names."""

    def __init__(self, *zones: str) -> None:
        self._rotations: Counter[tuple[Name, RdataType]] = Counter()
        self._seen = ZoneView(())
        self._zones = {zone: Records(zone, self._seen) for zone in map(dns.name.from_text, zones)}

    def answer(self, query: bytes, view: ZoneView | None, *, over_tcp: bool = False) -> bytes:
        """Return the response to `query`. `view` is None if the node has no reliable view.

        A UDP response is limited to UDP_BYTES_MAX and to the size that the client advertises; the
        client must use TCP for more. Raise MalformedQuery for an invalid query.
        """
        question = _parse(query)
        size_max = max(UDP_BYTES_MIN, min(question.payload, UDP_BYTES_MAX))
        return _encode(
            question, self._resolve(question, view), TCP_BYTES_MAX if over_tcp else size_max
        )

    def point_to_tcp(self, query: bytes) -> bytes:
        """Return an empty, truncated response, which makes the client retry over TCP.

        The response is no longer than the query. Raise MalformedQuery for an invalid query.
        """
        return _encode(_parse(query), DnsReply(flags=Flag.TC), UDP_BYTES_MIN)

    def _resolve(self, question: Message, view: ZoneView | None) -> DnsReply:
        first_question = question.question[0]
        name, kind = first_question.name, first_question.rdtype
        if question.opcode() != Opcode.QUERY:
            return DnsReply(Rcode.NOTIMP)
        if question.edns > 0:  # only version 0 of EDNS exists
            return DnsReply(Rcode.BADVERS)
        zone = next(filter(name.is_subdomain, self._zones), None)
        if zone is None or first_question.rdclass != RdataClass.IN or kind in WHOLE_ZONES:
            return DnsReply(Rcode.REFUSED)
        if view is None:
            return DnsReply(Rcode.SERVFAIL)
        if view != self._seen:
            self._zones = {zone: Records(zone, view) for zone in self._zones}
            self._seen = view
        records = self._zones[zone]
        if name == records.leader and not view.knows_leader:
            return DnsReply(Rcode.SERVFAIL)
        if not records.exists(name):
            return DnsReply(Rcode.NXDOMAIN, Flag.AA, authority=records.authority)
        found = [ANY_QUERY_RECORD] if kind == RdataType.ANY else self._rotate(records, name, kind)
        if not found:
            return DnsReply(flags=Flag.AA, authority=records.authority)
        has_targets = kind in (RdataType.SRV, RdataType.NS)
        return DnsReply(
            flags=Flag.AA, answers=found, additional=records.targets if has_targets else ()
        )

    def _rotate(self, records: Records, name: Name, kind: RdataType) -> Sequence[bytes]:
        """Return the DNS records of `name` with type `kind`, starting at the next record on each
        call (round-robin). Many programs use only the first record.

        Each record set has its own counter. Programs query A and AAAA in pairs, so a shared counter
        would skip every second node.
        """
        found = records.find(name, kind)
        if len(found) < 2:
            return found
        first = self._rotations[name, kind] % len(found)
        self._rotations[name, kind] += 1
        return [*found[first:], *found[:first]]


def _parse(query: bytes) -> Message:
    if len(query) > QUERY_BYTES_MAX:
        raise MalformedQuery(
            f"the DNS query has {len(query)} bytes; the limit is {QUERY_BYTES_MAX}"
        )
    try:
        message = dns.message.from_wire(query)
    except dns.exception.DNSException as error:
        raise MalformedQuery(str(error)) from None
    if message.flags & Flag.QR or len(message.question) != 1:
        raise MalformedQuery("the DNS message is not a query with exactly one question")
    return message


def _encode(question: Message, reply: DnsReply, size_max: int) -> bytes:
    """Encode `reply` as the DNS response to `question`, in at most `size_max` bytes.

    Records that do not fit are omitted, starting with the DNS "additional" section. If an answer or
    authority record is omitted, the response has the TC (truncated) flag.
    """
    # The records in `reply` are already encoded, so they are only concatenated here. Building the
    # response with dnspython would block the event loop for milliseconds.
    first_question = question.question[0]
    parts = [
        to_bytes(first_question.name) + _KINDS.pack(first_question.rdtype, first_question.rdclass)
    ]
    options = b""
    if question.edns >= 0:  # -1 means that the query does not use EDNS
        options = _OPTIONS.pack(0, RdataType.OPT, UDP_BYTES_MAX, reply.rcode >> 4, 0, 0, 0)
    available = size_max - _HEADER.size - len(parts[0]) - len(options)
    flags = (
        Flag.QR | reply.flags | (question.flags & (Flag.RD | _OPCODE_BITS)) | (reply.rcode & 0xF)
    )
    counts = []
    answers = [_QUESTION_NAME_POINTER + record for record in reply.answers]
    for records in (answers, reply.authority, reply.additional):
        count = 0
        for record in records:
            available -= len(record)
            if available < 0:
                break
            parts.append(record)
            count += 1
        if count < len(records) and records is not reply.additional:
            flags |= Flag.TC
        counts.append(count)
    if options:
        counts[2] += 1  # the OPT record belongs to the additional section
    return _HEADER.pack(question.id, flags, 1, *counts) + b"".join(parts) + options
