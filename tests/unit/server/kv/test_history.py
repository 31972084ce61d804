"""Range reads at past revisions: results and cost."""

import random
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvorum_proto.command_pb2 import Delete, DeleteRange, Operation, Put, Range, Submission, Txn
from kvorum_server.config.options import Config
from kvorum_server.kv.versions.history import WALKED_MAX, History
from kvorum_server.kv.versions.mvcc import value_of
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.rows import Table, escape, table_prefix
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.kv.kv_harness import SPACE, Harness

KEYS = [b"a", b"a\x00", b"a\x00\xff", b"aa", b"b", b"c", b"\xff"]
ENGINES: dict[str, Callable[[Path], Engine]] = {
    "memory": lambda path: MemoryEngine(),
    "rocksdb": lambda path: RocksEngine(path, Config()),
}


@pytest.fixture(params=ENGINES)
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Engine]:
    """Yield each kind of engine."""
    engine = ENGINES[request.param](tmp_path / "state")
    yield engine
    engine.close()


class CountedView:
    """An engine wrapper that counts the rows read."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.rows = 0

    def get(self, key: bytes) -> bytes | None:
        self.rows += 1
        return self.engine.get(key)

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        for row in self.engine.scan(start, end, reverse=reverse):
            self.rows += 1
            yield row


@pytest.mark.parametrize("seed", range(5))
def test_past_range_matches_versions_of_its_keys(engine: Engine, seed: int) -> None:
    chance, harness = random.Random(seed), Harness()
    for _ in range(50 * WALKED_MAX // 4):
        key = chance.choice(KEYS[: chance.randint(1, len(KEYS))])
        delete = chance.random() < 0.2
        submission = Submission(delete=Delete(key=key)) if delete else Submission(put=Put(key=key))
        harness.do(submission)
    engine.write(dict(harness.rows()))
    history, last = History(SPACE), harness.machine.status().revision
    for revision in [1, 2, last, *(chance.randint(3, last) for _ in range(50))]:
        start, end = sorted(chance.sample([*KEYS, b"\xff\xff"], 2))
        reverse = chance.random() < 0.5
        query = Range(key=start, range_end=end, revision=revision, reverse=reverse)
        expected = [
            (table_prefix(SPACE, Table.CURRENT) + escape(key), version)
            for key in sorted(KEYS, reverse=reverse)
            if start <= key < end
            and (version := history.version_at(engine, key, revision)) is not None
        ]
        assert [
            found for found in history.versions_at(engine, query) if found and found[1]
        ] == expected


@pytest.mark.parametrize("reverse", [False, True])
def test_scan_cost_is_bounded_for_frequently_written_key(engine: Engine, reverse: bool) -> None:
    harness = Harness()
    for key in (b"a", b"c"):
        harness.put(key, b"")
    for _ in range(2000):
        harness.put(b"b", b"")
    engine.write(dict(harness.rows()))
    for revision in (2, 1000, 2003):
        view = CountedView(engine)
        query = Range(key=b"a", range_end=b"d", revision=revision, reverse=reverse)
        steps = list(History(SPACE).versions_at(view, query))
        assert len([found for found in steps if found and found[1]]) == (1 if revision == 2 else 3)
        assert view.rows < 2 * WALKED_MAX
        assert len(steps) < 4 * WALKED_MAX


@pytest.mark.parametrize("reverse", [False, True])
def test_keys_written_together_share_the_read_of_an_event_row(
    engine: Engine, reverse: bool
) -> None:
    harness = Harness()
    values = {b"%03d" % number: b"%900d" % number for number in range(300)}
    puts = [Operation(put=Put(key=key, value=value)) for key, value in values.items()]
    for start in range(0, len(puts), 100):  # each entry has two revisions and two event rows
        halves = puts[start : start + 50], puts[start + 50 : start + 100]
        harness.apply(*(Submission(txn=Txn(success=half)) for half in halves))
    revision = harness.machine.status().revision
    harness.do(Submission(delete_range=DeleteRange(key=b"0", range_end=b"9")))
    engine.write(dict(harness.rows()))
    view = CountedView(engine)
    query = Range(key=b"0", range_end=b"9", revision=revision, reverse=reverse)
    found = [value_of(row[1]) for row in History(SPACE).versions_at(view, query) if row and row[1]]
    assert found == [values[key] for key in sorted(values, reverse=reverse)]
    history_rows = 2 * len(values)
    assert view.rows - history_rows <= 12
