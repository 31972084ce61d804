"""Tests for key tokens: the test vectors that every client must reproduce, and token ranges."""

import re
from itertools import pairwise
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from kvorum_proto.wire.tokens import TOKENS, TokenRange, tag_of, token_of

PAGE = Path(__file__).resolve().parents[3] / "docs/reference/wire.md"


def test_tokens_match_documented_vectors() -> None:
    vectors = re.findall(r"^\| `(.+)` \| `(.+)` \| `([0-9a-f]{16})` \|$", PAGE.read_text(), re.M)
    assert len(vectors) > 10
    for key, tag, token in vectors:
        assert tag_of(key.encode()) == tag.encode(), key
        assert token_of(key.encode()) == int(token, 16), key


def test_tag_is_content_of_first_braces() -> None:
    assert tag_of(b"a{{b}}") == b"{b"
    assert tag_of(b"}{x}") == b"x"
    assert token_of(b"") == 0xE4A6A0577479B2B4


@given(st.integers(1, 5000))
def test_partitions_cover_all_tokens_without_overlap(partitions: int) -> None:
    ranges = [TokenRange.of_partition(number, partitions) for number in range(partitions)]
    assert ranges[0].first == 0
    assert ranges[-1].last == TOKENS - 1
    for one, following in pairwise(ranges):
        assert one.last + 1 == following.first


@given(st.binary(), st.integers(1, 64))
def test_key_belongs_to_exactly_one_partition(key: bytes, partitions: int) -> None:
    holds = [TokenRange.of_partition(number, partitions).holds(key) for number in range(partitions)]
    assert holds.count(True) == 1
