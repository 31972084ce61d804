"""Reading around the corrupt blocks of a real RocksDB table."""

import random
from contextlib import closing

import pytest

from kvorum_server.config.options import Config
from kvorum_server.offline.holes import Hole, readable_rows
from kvorum_server.offline.partial_state import touches
from kvorum_server.storage.engine import space_prefix
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.rows import Table, table_end, table_prefix
from kvorum_server.storage.state_files import intact_bytes, mirrored

BLOCK_ROWS_MAX = 9
"""A block of 8 KiB holds at most this many rows of 1,000 bytes."""


@pytest.mark.parametrize("seed", range(20))
def test_holes_cover_only_the_corrupt_blocks(tmp_path, seed):
    generator = random.Random(seed)
    stems = [b"", b"\x00", b"\xff\xff", b"a long common prefix " * 5]
    keys = [space_prefix(1) + generator.choice(stems) + generator.randbytes(3) for _ in range(300)]
    rows = {key: generator.randbytes(1000) for key in keys}
    with closing(RocksEngine(tmp_path, Config())) as engine:
        engine.write(rows)
        engine.flush()
    table = max(tmp_path.glob("*.sst"), key=lambda path: path.stat().st_size)
    content = bytearray(table.read_bytes())
    corrupt = generator.sample(sorted(rows), 1 + seed % 4)
    for key in corrupt:
        content[content.index(rows[key])] ^= 1
    table.write_bytes(content)
    holes = []
    with mirrored(tmp_path) as engine:
        found = dict(readable_rows(engine, space_prefix(1), space_prefix(2), holes))
    lost = {key for key in rows if any(hole.start <= key < hole.end for hole in holes)}
    assert found == {key: row for key, row in rows.items() if key not in lost}
    assert set(corrupt) <= lost
    assert len(lost) <= BLOCK_ROWS_MAX * len(corrupt)


def test_hole_that_ends_at_a_table_does_not_touch_it():
    hole = Hole(table_prefix(1, Table.CURRENT) + b"k", table_end(1, Table.CURRENT))
    assert [table for table in Table if touches([hole], 1, table)] == [Table.CURRENT]


def test_changed_manifest_is_intact_only_before_the_change(tmp_path):
    with closing(RocksEngine(tmp_path, Config())) as engine:
        for number in range(3):
            engine.write({space_prefix(1) + bytes([number]) * 10_000: b""})
            engine.flush()
    content = max(tmp_path.glob("MANIFEST-*")).read_bytes()
    assert intact_bytes(content) == len(content) > 32 * 1024
    generator = random.Random(1)
    for offset in generator.sample(range(len(content)), 200):
        changed = content[:offset] + bytes([content[offset] ^ 0x10]) + content[offset + 1 :]
        assert intact_bytes(changed) == intact_bytes(content[:offset]) <= offset
