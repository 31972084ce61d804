"""The invalid ``:authority`` headers of etcd's Go clients 3.4 and 3.5.0."""

import pytest
from hpack import Decoder, Encoder
from hypothesis import given
from hypothesis import strategies as st

from kvorum_server.transport.http2.authority import AuthorityRepair
from tests.kit.http2 import (
    DATA,
    END_HEADERS,
    HEADERS,
    PREFACE,
    PROTOCOL_ERROR,
    frame,
    message,
    request_headers,
)
from tests.unit.server.transport.http2.link import Link, Node


def authority(endpoints: int) -> str:
    return f"#initially=[{';'.join(['http://127.0.0.1:2379'] * endpoints)}]"


def header_block(value: str) -> bytes:
    return Encoder().encode(request_headers("/unary/echo", [(":authority", value)]))


@pytest.mark.parametrize("huffman", [True, False])
@pytest.mark.parametrize("endpoints", [1, 8, 40])
def test_calls_succeed_while_the_header_enters_and_leaves_the_hpack_table(
    node: Node, endpoints: int, huffman: bool
) -> None:
    link, encoder = node.connect(), Encoder()
    for number in range(200):
        response = link.add_response()
        more = [(":authority", authority(endpoints)), ("grpc-timeout", f"{1_000 + number}S")]
        block = encoder.encode(request_headers("/unary/echo", more), huffman=huffman)
        link.output += frame(HEADERS, END_HEADERS, response.stream_id, block)
        # The same bytes in a message must arrive unchanged.
        link.send(response, message(block), end=True)
        link.exchange()
        assert (response.status, response.messages) == (0, [block])


@pytest.mark.parametrize("huffman", [True, False])
@pytest.mark.parametrize("url", ["http://127.0.0.1:2379", "https://node:2379"])
def test_url_as_the_authority_is_accepted(link: Link, url: str, huffman: bool) -> None:
    response, headers = link.add_response(), request_headers("/unary/echo", [(":authority", url)])
    link.output += frame(
        HEADERS, END_HEADERS, response.stream_id, Encoder().encode(headers, huffman=huffman)
    )
    link.send(response, message(b"text"), end=True)
    link.exchange()
    assert (response.status, response.messages) == (0, [b"text"])


def test_other_invalid_authority_is_rejected(link: Link) -> None:
    response = link.call("/unary/echo", extra_headers=[(":authority", "#other")])
    link.exchange()
    assert response.reset_code == PROTOCOL_ERROR


@given(st.lists(st.integers(0, 500), max_size=30))
def test_result_does_not_depend_on_how_the_input_is_split(cuts: list[int]) -> None:
    block = header_block(authority(2))
    headers = frame(HEADERS, END_HEADERS, 1, block)
    data = PREFACE + (headers + frame(DATA, 0, 1, headers)) * 2
    whole, repair = AuthorityRepair().filter(data), AuthorityRepair()
    offsets = sorted(cuts)
    parts = [data[start:end] for start, end in zip([0, *offsets], [*offsets, None], strict=True)]
    assert b"".join(map(repair.filter, parts)) == whole
    assert (len(whole), whole.count(block)) == (len(data), 2)


def test_filter_is_not_needed_after_a_valid_first_request() -> None:
    repair = AuthorityRepair()
    data = PREFACE + frame(HEADERS, END_HEADERS, 1, header_block("node:7400")) + b"\0\0"
    assert repair.filter(data) == data
    assert not repair.is_needed


def test_value_that_exceeds_its_frame_is_not_overwritten() -> None:
    truncated = frame(HEADERS, END_HEADERS, 1, b"\x41\x30#initially=[")
    data = PREFACE + truncated + frame(DATA, 0, 1, bytes(100))
    assert AuthorityRepair().filter(data) == data


@pytest.mark.parametrize("host", ["node", "http://node"])
@pytest.mark.parametrize("name", [":path", "if-match"])
def test_other_header_that_resembles_the_authority_is_unchanged(name: str, host: str) -> None:
    fields = request_headers("/", [(name, "/v1/kv/A/https://" + "k" * 200), (":authority", host)])
    data = PREFACE + frame(HEADERS, END_HEADERS, 1, Encoder().encode(fields, huffman=False))
    received = Decoder().decode(AuthorityRepair().filter(data)[len(PREFACE) + 9 :])
    assert dict(received) == dict(fields) | ({} if host == "node" else {":authority": "x" * 11})


def test_authority_after_padding_priority_and_table_size_is_repaired(link: Link) -> None:
    response, block = link.add_response(), b"\x3f\xe1\x1f" + header_block("http://node")
    link.output += frame(HEADERS, END_HEADERS | 0x28, 1, b"\2\0\0\0\0\x41" + block + b"\0\0")
    link.send(response, message(b"text"), end=True)
    link.exchange()
    assert response.messages == [b"text"]


@given(st.integers(0, 255), st.binary(max_size=20))
def test_malformed_header_block_is_unchanged(flags: int, block: bytes) -> None:
    data = PREFACE + frame(HEADERS, flags, 1, block)
    assert AuthorityRepair().filter(data) == data
