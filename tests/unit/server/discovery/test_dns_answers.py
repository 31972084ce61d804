"""Responses to DNS queries, including malformed ones."""

from collections import Counter

import dns.edns
import dns.flags
import dns.message
import dns.rrset
import pytest
from dns.message import Message
from dns.opcode import Opcode
from dns.rcode import Rcode
from hypothesis import given
from hypothesis import strategies as st

from kvorum_server.discovery.answers import (
    QUERY_BYTES_MAX,
    UDP_BYTES_MAX,
    DnsResponder,
    MalformedQuery,
)
from kvorum_server.discovery.records import KnownNode, ZoneView

ZONE = "kvorum.test."
SERVICE = f"_kvorum._tcp.{ZONE}"
THREE = tuple(KnownNode(f"n{number}", f"10.0.0.{number}", 7400, number) for number in (1, 2, 3))
TRIO = ZoneView(THREE, leader="n2")
LARGE_ZONE = ZoneView(tuple(KnownNode(f"node-{n:03}", f"10.0.1.{n}", 7400) for n in range(64)))
"""A cluster of the maximum size."""


def lookup(
    name: str,
    kind: str = "A",
    *,
    view: ZoneView | None = TRIO,
    answers: DnsResponder | None = None,
    over_tcp: bool = False,
    payload: int = 0,
) -> Message:
    """Send a query and return the parsed response; `payload=0` disables EDNS."""
    query = dns.message.make_query(name, kind, payload=payload, use_edns=0 if payload else None)
    wire = (answers or DnsResponder(ZONE)).answer(query.to_wire(), view, over_tcp=over_tcp)
    response = dns.message.from_wire(wire)
    assert query.is_response(response)
    assert not response.flags & dns.flags.RA, "a node does not offer recursion"
    return response


def texts(sets: list[dns.rrset.RRset]) -> list[str]:
    return [str(record) for one in sets for record in one]


def test_names_resolve_to_healthy_nodes() -> None:
    assert texts(lookup(f"nodes.{ZONE}").answer) == ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
    assert texts(lookup(f"leader.{ZONE}").answer) == ["10.0.0.2"]
    assert texts(lookup(f"n3.node.{ZONE}").answer) == ["10.0.0.3"]
    response = lookup(SERVICE, "SRV", payload=UDP_BYTES_MAX)
    assert texts(response.answer) == [
        f"0 {number} 7400 n{number}.node.{ZONE}" for number in (1, 2, 3)
    ]
    assert texts(response.additional) == ["10.0.0.1", "10.0.0.2", "10.0.0.3"], (
        "additional records save a lookup"
    )
    assert response.flags & dns.flags.AA


def test_unhealthy_node_is_omitted_but_its_name_exists() -> None:
    view = ZoneView((KnownNode("n1", "10.0.0.1", 7400, is_healthy=False), *THREE[1:]), leader="n1")
    assert texts(lookup(f"nodes.{ZONE}", view=view).answer) == ["10.0.0.2", "10.0.0.3"]
    assert len(texts(lookup(SERVICE, "SRV", view=view).answer)) == 2
    gone = lookup(f"n1.node.{ZONE}", view=view)
    assert (gone.rcode(), gone.answer) == (Rcode.NOERROR, [])
    assert lookup(f"leader.{ZONE}", view=view).rcode() == Rcode.SERVFAIL


@pytest.mark.parametrize("host", ["fe80::1%eth0", "db..example.org", "x" * 64 + ".org"])
def test_address_invalid_in_dns_does_not_hide_other_nodes(host: str) -> None:
    view = ZoneView((KnownNode("n1", host, 7400), *THREE[1:]), leader="n2")
    assert texts(lookup(f"nodes.{ZONE}", view=view).answer) == ["10.0.0.2", "10.0.0.3"]
    assert len(texts(lookup(SERVICE, "SRV", view=view).answer)) == 2
    assert lookup(f"n1.node.{ZONE}", "AAAA", view=view).rcode() == Rcode.NOERROR


def test_negative_response_has_one_second_ttl() -> None:
    for name, kind, rcode in (
        (f"nodes.{ZONE}", "AAAA", Rcode.NOERROR),
        (f"node.{ZONE}", "A", Rcode.NOERROR),
        (ZONE, "A", Rcode.NOERROR),
        (f"n9.node.{ZONE}", "A", Rcode.NXDOMAIN),
    ):
        response = lookup(name, kind)
        assert (response.rcode(), response.answer) == (rcode, [])
        (authority,) = response.authority
        assert (authority.ttl, authority[0].minimum) == (1, 1)


def test_ipv4_and_ipv6_addresses_are_served() -> None:
    view = ZoneView((KnownNode("n1", "10.0.0.1", 7400), KnownNode("n2", "fd00::2", 7400)))
    assert texts(lookup(f"nodes.{ZONE}", view=view).answer) == ["10.0.0.1"]
    assert texts(lookup(f"nodes.{ZONE}", "AAAA", view=view).answer) == ["fd00::2"]
    assert len(texts(lookup(SERVICE, "SRV", view=view).answer)) == 2


def test_external_host_name_is_srv_target_only() -> None:
    view = ZoneView(
        (KnownNode("n1", "kvorum-0.example.org", 7400), KnownNode("n..2", "10.0.0.2", 7400))
    )
    assert texts(lookup(SERVICE, "SRV", view=view).answer) == ["0 1 7400 kvorum-0.example.org."]
    assert texts(lookup(f"nodes.{ZONE}", view=view).answer) == ["10.0.0.2"], (
        "n..2 has no valid name, only an address"
    )


def test_each_node_is_listed_first_equally_often() -> None:
    """This also holds for clients that query both A and AAAA each time, as most do."""
    answers = DnsResponder(ZONE)
    four = ZoneView(tuple(KnownNode(f"n{n}", f"10.0.0.{n}", 7400) for n in range(4)))
    first: Counter[str] = Counter()
    for _ in range(40):
        first[texts(lookup(f"nodes.{ZONE}", view=four, answers=answers).answer)[0]] += 1
        lookup(f"nodes.{ZONE}", "AAAA", view=four, answers=answers)
    assert set(first.values()) == {10}


def test_foreign_zone_and_zone_transfer_are_refused() -> None:
    for name, kind in (("example.org.", "A"), ("test.", "NS"), (ZONE, "AXFR"), (ZONE, "IXFR")):
        response = lookup(name, kind)
        assert (response.rcode(), response.answer) == (Rcode.REFUSED, [])


def test_node_without_view_returns_servfail() -> None:
    assert lookup(f"nodes.{ZONE}", view=None).rcode() == Rcode.SERVFAIL
    assert lookup(f"leader.{ZONE}", view=ZoneView(THREE)).rcode() == Rcode.SERVFAIL
    assert lookup("example.org.", view=None).rcode() == Rcode.REFUSED


def test_the_zone_names_its_servers() -> None:
    assert texts(lookup(ZONE, "NS").answer) == [f"n{number}.node.{ZONE}" for number in (1, 2, 3)]
    assert texts(lookup(ZONE, "SOA").answer) == [f"n1.node.{ZONE} hostmaster.{ZONE} 1 60 60 60 1"]
    assert texts(lookup(ZONE, "ANY").answer) == ['"RFC8482" ""']


def test_names_are_case_insensitive_and_case_preserving() -> None:
    response = lookup("NoDeS.kvorum.TEST.")
    assert str(response.answer[0].name) == "NoDeS.kvorum.TEST."


def test_unsupported_opcode_and_edns_version_are_rejected() -> None:
    query = dns.message.make_query(ZONE, "SOA")
    query.set_opcode(Opcode.NOTIFY)
    response = dns.message.from_wire(DnsResponder(ZONE).answer(query.to_wire(), TRIO))
    assert response.rcode() == Rcode.NOTIMP
    query = dns.message.make_query(ZONE, "SOA", use_edns=1)
    response = dns.message.from_wire(DnsResponder(ZONE).answer(query.to_wire(), TRIO))
    assert response.rcode() == Rcode.BADVERS


@pytest.mark.parametrize(("payload", "size_max"), [(0, 512), (100, 512), (800, 800), (4096, 1232)])
def test_oversized_response_sets_truncation_flag(payload: int, size_max: int) -> None:
    answers = DnsResponder(ZONE)
    query = dns.message.make_query(SERVICE, "SRV", payload=payload, use_edns=0 if payload else None)
    wire = answers.answer(query.to_wire(), LARGE_ZONE)
    response = dns.message.from_wire(wire)
    assert size_max * 0.8 < len(wire) <= size_max
    assert response.flags & dns.flags.TC
    whole = lookup(SERVICE, "SRV", view=LARGE_ZONE, over_tcp=True)
    assert not whole.flags & dns.flags.TC
    assert len(texts(whole.answer)) == len(texts(whole.additional)) == 64


def test_tcp_redirect_is_not_larger_than_query() -> None:
    query = dns.message.make_query(SERVICE, "SRV", payload=4096).to_wire()
    wire = DnsResponder(ZONE).point_to_tcp(query)
    response = dns.message.from_wire(wire)
    assert len(wire) <= len(query)
    assert response.flags & dns.flags.TC
    assert response.answer == []


def test_invalid_query_is_malformed() -> None:
    answers = DnsResponder(ZONE)
    query = dns.message.make_query(ZONE, "A")
    response = dns.message.make_response(query).to_wire()
    padding = dns.edns.GenericOption(dns.edns.OptionType.PADDING, bytes(QUERY_BYTES_MAX))
    long = dns.message.make_query(ZONE, "A", options=[padding]).to_wire()
    two = dns.message.make_query(ZONE, "A")
    two.question = two.question * 2
    for wire in (b"", query.to_wire()[:-1], query.to_wire() + b"x", response, long, two.to_wire()):
        with pytest.raises(MalformedQuery):
            answers.answer(wire, TRIO)


SHARED = DnsResponder(ZONE)
VIEWS = st.sampled_from([None, TRIO, LARGE_ZONE, ZoneView(())])


def check(wire: bytes, view: ZoneView | None) -> None:
    """Assert that `wire` is malformed or gets a response within the size limit."""
    try:
        answer = SHARED.answer(wire, view)
        shortest = SHARED.point_to_tcp(wire)
    except MalformedQuery:
        return
    assert len(answer) <= UDP_BYTES_MAX
    assert len(shortest) <= max(len(wire), 512)
    assert answer[:2] == shortest[:2] == wire[:2]
    assert answer[2] & 0x80, "the QR flag prevents response loops"


@given(st.binary(max_size=600), VIEWS)
def test_any_bytes_are_answered_or_malformed(wire: bytes, view: ZoneView | None) -> None:
    check(wire, view)


@given(st.binary(min_size=2, max_size=80), VIEWS)
def test_any_body_after_valid_header_is_answered_or_malformed(
    body: bytes, view: ZoneView | None
) -> None:
    check(body[:2] + b"\x01\x00\x00\x01\x00\x00\x00\x00\x00\x01" + body[2:], view)


NAMES = st.sampled_from([ZONE, SERVICE, f"nodes.{ZONE}", f"leader.{ZONE}", f"n1.node.{ZONE}", "."])


@given(
    NAMES,
    st.integers(0, 65_535),
    st.lists(st.tuples(st.integers(0, 200), st.integers(0, 255)), max_size=4),
    VIEWS,
)
def test_corrupted_query_is_answered_or_malformed(
    name: str, kind: int, changes: list[tuple[int, int]], view: ZoneView | None
) -> None:
    wire = bytearray(dns.message.make_query(name, f"TYPE{kind}", payload=4096).to_wire())
    for position, value in changes:
        wire[position % len(wire)] = value
    check(bytes(wire), view)
