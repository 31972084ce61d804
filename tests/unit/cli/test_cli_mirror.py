"""The parts of ``kvorum mirror`` that need no cluster. ``tests/etcd`` tests the command itself."""

import json
from collections import Counter
from collections.abc import AsyncGenerator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum_cli.commands.mirror import print_comparison
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.main import run
from kvorum_cli.mirror.marker import OWN_REVISIONS_MAX, Marker, digest
from kvorum_cli.mirror.progress import Display, Lag, Progress
from kvorum_cli.mirror.scope import Pair, Scope, pairs
from kvorum_cli.mirror.side import parse_endpoints
from kvorum_cli.mirror.store import KeyState
from kvorum_cli.mirror.writer import TXN_BYTES_MAX, TXN_KEYS_MAX, batches
from tests.kit.cluster import UNREACHABLE


def revision_of(number: int, keys: int, value: bytes = b"") -> list[KeyState]:
    return [KeyState(b"%d" % key, value, 0, number) for key in range(keys)]


@given(st.lists(st.integers(1, 2 * TXN_KEYS_MAX), max_size=6))
def test_batches_reach_the_final_state_and_split_only_large_revisions(sizes: list[int]) -> None:
    entries = [one for number, keys in enumerate(sizes) for one in revision_of(number, keys)]
    state: dict[bytes, KeyState] = {}
    for batch in batches(entries):
        assert len({entry.key for entry in batch}) == len(batch) <= TXN_KEYS_MAX
        state.update((entry.key, entry) for entry in batch)
        last = max(entry.revision for entry in batch)
        if sizes[last] <= TXN_KEYS_MAX:
            assert state == {entry.key: entry for entry in entries if entry.revision <= last}
    assert state == {entry.key: entry for entry in entries}


def test_batches_are_limited_in_bytes() -> None:
    assert list(map(len, batches(revision_of(1, 3, bytes(TXN_BYTES_MAX // 2 - 1))))) == [2, 1]
    assert list(map(len, batches(revision_of(1, 2, bytes(TXN_BYTES_MAX))))) == [1, 1]


async def test_pairs_merge_both_scans_in_key_order() -> None:
    async def scan(*entries: KeyState) -> AsyncGenerator[KeyState]:
        for entry in entries:
            yield entry

    source = scan(
        KeyState(b"a", b""), KeyState(b"c", b"1"), KeyState(b"d", b"", 1), KeyState(b"e", b"", -1)
    )
    destination = scan(
        KeyState(b"b", b""),
        KeyState(b"c", b"2"),
        KeyState(b"d", b""),
        KeyState(b"e", b"", 2**63 - 1),
    )
    found = [(pair.source.key, pair.difference) async for pair in pairs(source, destination)]
    assert dict(found) == {b"a": "missing", b"b": "extra", b"c": "value", b"d": "lease", b"e": ""}
    assert found == sorted(found)


def test_scope_omits_excluded_keys_and_markers() -> None:
    keys = [b"a", b"k1", b"k2", b"kvorum-mirror/{0}"]
    assert [key for key in keys if key in Scope(b"k", (b"k2",))] == [b"k1"]


def test_marker_covers_checked_and_own_revisions_and_the_announced_key() -> None:
    written = Marker("origin", "process", 5, digest(b"large"), "nonce").advanced(3, [4, 7])
    marker = Marker.decode(KeyState(b"marker", written.encode(), 0, 9))
    assert marker == written._replace(revision=9)
    covered = [number for number in range(2, 11) if marker.covers(KeyState(b"a", b"", 0, number))]
    assert covered == [2, 3, 4, 7, 9]
    assert marker.covers(KeyState(b"large", b"", 0, 10))


def test_marker_size_is_limited() -> None:
    marker = Marker().advanced(written=range(2, 1001, 2))
    assert (marker.checked, len(marker.own_revisions)) == (800, OWN_REVISIONS_MAX)


@pytest.mark.parametrize("value", [b"", b"\xff", b"[]", b'{"x": 1}', b'{"source_revision": ""}'])
def test_unreadable_marker_counts_as_absent(value: bytes) -> None:
    assert Marker.decode(KeyState(b"marker", value, 0, 9)) == Marker.decode(None) == Marker()


def test_lag_is_the_age_of_the_oldest_sample_not_reached() -> None:
    lag = Lag()
    for now, revisions in enumerate([{1: 5, 2: 5}, {1: 8, 2: 5}, {1: 9, 2: 7}]):
        lag.sample(now, revisions)
    assert lag.measure(3, {1: 6, 2: 9}) == (3, 2)
    assert lag.measure(4, {1: 9, 2: 7}) == (0, 0)


def test_text_progress_is_printed_only_when_it_changes(capsys: pytest.CaptureFixture[str]) -> None:
    display = Display(as_json=False)
    for revisions in (4, 0, 0):
        display.show(Progress("following", written=7, lag_revisions=revisions, lag_seconds=1.5))
    assert capsys.readouterr().out.splitlines() == [
        "following: 4 revisions and 1.5 s behind, 7 written, 0 deleted, 0 leases",
        "following: caught up, 7 written, 0 deleted, 0 leases",
    ]


def test_binary_key_in_comparison_is_base64(capsys: pytest.CaptureFixture[str]) -> None:
    pair = Pair(KeyState(b"\xff", b""), KeyState(b"\xff", None))
    with pytest.raises(Stop, match="1 of 1 keys differ"):
        print_comparison(Counter(missing=1), [pair], as_json=True)
    (example,) = json.loads(capsys.readouterr().out)["examples"]
    assert example == {"key": "/w==", "key_encoding": "base64", "difference": "missing"}


def test_dns_names_are_kvorum_endpoints() -> None:
    assert parse_endpoints("dns:///kvorum:7400") == ("", ("dns:///kvorum:7400",))


@pytest.mark.parametrize(
    ("arguments", "phrase"),
    [
        (["localhost"], "invalid source: 'localhost' is not an endpoint"),
        ([f"htp://{UNREACHABLE}"], "is not an endpoint"),
        ([f"http://{UNREACHABLE}/v3"], "is not an endpoint"),
        ([f"http://{UNREACHABLE},{UNREACHABLE}"], "mixes different kinds"),
        ([f"http://root:secret@{UNREACHABLE}"], "pass the user and the password as options"),
        ([f"http://{UNREACHABLE}", "--source-tls-ca", __file__], "write https://"),
        ([UNREACHABLE, "--source-tls-ca", __file__], "not a PEM file"),
        ([UNREACHABLE, "--destination-tls-key", __file__], "give both files"),
        ([UNREACHABLE, "--source-password-file", __file__], "--source-user"),
        ([UNREACHABLE, "--source-user", "ann"], "give --source-password-file"),
        ([UNREACHABLE, "--user", "ann"], "--source-user or --destination-user"),
        ([UNREACHABLE, "--namespace", "team"], "--namespace does not apply"),
        ([UNREACHABLE, "--verify", "--overwrite"], "--verify writes nothing"),
        ([UNREACHABLE, "--prefix", "ab", "--exclude", r"\x61"], "are excluded"),
        ([UNREACHABLE, "--exclude", ""], "are excluded"),
    ],
)
def test_invalid_arguments_are_usage_errors(
    arguments: list[str], phrase: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["mirror", *arguments, UNREACHABLE]) == Exit.USAGE
    error = capsys.readouterr().err
    assert phrase in error
    assert "secret" not in error.lower()
