"""The watch index, compared with a linear search of all watches."""

from dataclasses import dataclass

from hypothesis import given
from hypothesis import strategies as st

from kvorum_server.kv.watches.watch_index import KEY_SPACE_END, WatchIndex


@dataclass(frozen=True, eq=False)
class Range:
    key: bytes
    range_end: bytes

    def contains(self, key: bytes) -> bool:
        if not self.range_end:
            return key == self.key
        return self.key <= key and (self.range_end == KEY_SPACE_END or key < self.range_end)


KEYS = st.text("abc", min_size=1, max_size=3).map(str.encode)
RANGES = st.one_of(
    st.builds(Range, KEYS, st.just(b"")),
    st.builds(Range, KEYS, st.just(KEY_SPACE_END)),
    st.builds(lambda one, other: Range(min(one, other), max(one, other) + b"c"), KEYS, KEYS),
)


@given(st.lists(st.one_of(RANGES, KEYS, st.integers(0, 30)), max_size=120))
def test_index_finds_all_watches_of_key(steps: list[Range | bytes | int]) -> None:
    index = WatchIndex[Range]()
    registered: list[Range] = []
    for step in steps:
        match step:
            case Range():
                index.add(step)
                registered.append(step)
            case bytes():
                found = index.find(step)
                assert len(found) == len(set(found)), "no watch is found twice"
                assert set(found) == {one for one in registered if one.contains(step)}
            case int() if registered:
                index.remove(registered.pop(step % len(registered)))
    assert set(index) == set(registered)
    assert len(index) == len(registered)


def test_removed_watches_leave_no_spans() -> None:
    index = WatchIndex[Range]()
    index.add(Range(b"a", b"b"))
    index.find(b"a")
    for number in range(1000):
        temporary = Range(b"%d" % number, KEY_SPACE_END)
        index.add(temporary)
        index.remove(temporary)
    assert len(index) == 1
    assert len(index._spans) == 1


def test_lookup_visits_few_spans() -> None:
    """With 10,000 adjacent ranges the tree stays shallow."""
    index = WatchIndex[Range]()
    for number in range(10_000):
        index.add(Range(b"%05d" % number, b"%05d" % (number + 1)))
    assert [one.key for one in index.find(b"07777/x")] == [b"07777"]
    node, depth = index._tree, 0
    while node is not None:
        assert len(node.by_start) == 1
        node, depth = node.above, depth + 1
    assert depth <= 14
