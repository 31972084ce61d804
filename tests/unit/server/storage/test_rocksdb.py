"""Behavior specific to the RocksDB engine: persistence, open errors and corruption.

The tests of bounds and snapshots for all engines are in ``tests/contract``. They also detect
behavior changes between versions of the binding.
"""

import os
import random
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest
from rocksdict import Options, Rdict

from kvorum_server.config.options import KIB, MIB, Config
from kvorum_server.storage.engine import space_prefix
from kvorum_server.storage.errors import (
    DirectoryInUse,
    DirectoryUnusable,
    EngineDamage,
    NewerFormat,
    StorageError,
)
from kvorum_server.storage.rocksdb import FORMAT, FORMAT_KEY, RocksEngine

CONFIG = Config(memtable_bytes=64 * KIB)


def key(number: int) -> bytes:
    return space_prefix(1) + number.to_bytes(4, "big")


def rows_of(engine: RocksEngine) -> list[tuple[bytes, bytes]]:
    return list(engine.scan(space_prefix(0), space_prefix(1000)))


def one_line(error: pytest.ExceptionInfo[Exception], *parts: object) -> None:
    """Assert that the error message is one line and contains all `parts`."""
    message = str(error.value)
    assert "\n" not in message
    for part in parts:
        assert str(part) in message


def flip(file: Path, offset: int) -> None:
    content = bytearray(file.read_bytes())
    content[offset] ^= 0xFF
    file.write_bytes(content)


def test_flushed_rows_are_there_after_a_restart(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path, CONFIG)
    engine.write({key(1): b"kept", key(2): b"deleted"})
    engine.write({key(2): None})
    engine.flush()
    engine.close()

    engine = RocksEngine(tmp_path, CONFIG)
    assert rows_of(engine) == [(key(1), b"kept")]
    engine.close()


def test_closing_ends_scans_and_snapshots_so_that_the_directory_is_free(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path, CONFIG)
    engine.write({key(number): b"" for number in range(10)})
    fresh, started = engine.scan(key(0), key(9)), engine.scan(key(0), key(9))
    next(started)
    snapshot = engine.snapshot()
    engine.write({key(1): None})
    of_snapshot = snapshot.scan(key(0), key(9))
    next(of_snapshot)
    engine.close()
    engine.close()

    RocksEngine(tmp_path, CONFIG).close()
    for scan in (fresh, started, of_snapshot):
        with pytest.raises(AttributeError):
            next(scan)


def test_format_number_belongs_to_no_space(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path, CONFIG)
    assert engine.get(FORMAT_KEY) == FORMAT.to_bytes(4, "big")
    assert engine.spaces() == []
    engine.close()


def test_newer_format_is_rejected_each_time(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path, CONFIG)
    engine.write({FORMAT_KEY: (FORMAT + 1).to_bytes(4, "big")})
    engine.flush()
    engine.close()

    for _ in range(2):
        with pytest.raises(NewerFormat) as error:
            RocksEngine(tmp_path, CONFIG)
        one_line(error, tmp_path, f"format {FORMAT + 1}", "upgrade")


def test_foreign_database_is_rejected(tmp_path: Path) -> None:
    other = Rdict(str(tmp_path), Options(raw_mode=True))
    other[b"a"] = b"1"
    other.close()
    with pytest.raises(EngineDamage) as error:
        RocksEngine(tmp_path, CONFIG)
    one_line(error, tmp_path, "no format number")


def test_directory_in_use_is_rejected(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path, CONFIG)
    with pytest.raises(DirectoryInUse) as error:
        RocksEngine(tmp_path, CONFIG)
    one_line(error, tmp_path)
    engine.close()


def test_file_in_place_of_directory_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "state"
    file.write_text("")
    for path in (file, file / "below"):
        with pytest.raises(DirectoryUnusable) as error:
            RocksEngine(path, CONFIG)
        one_line(error, path)


def test_non_utf8_path_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / os.fsdecode(b"gr\xfcn")
    with pytest.raises(StorageError, match="valid UTF-8; choose another --data"):
        RocksEngine(path, CONFIG)
    assert not path.exists()


@pytest.mark.skipif(os.geteuid() == 0, reason="nothing is forbidden to root")
def test_unwritable_directory_is_rejected(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    with pytest.raises(DirectoryUnusable) as error:
        RocksEngine(tmp_path, CONFIG)
    one_line(error, tmp_path, "permission denied")


def test_new_options_apply_to_existing_directory(tmp_path: Path) -> None:
    RocksEngine(tmp_path, CONFIG).close()
    RocksEngine(tmp_path, Config(memtable_bytes=3 * MIB)).close()
    newest = max(tmp_path.glob("OPTIONS-*"))
    assert f"write_buffer_size={3 * MIB}\n" in newest.read_text()


def test_an_engine_without_a_block_cache_works(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path, Config(block_cache_bytes=0))
    engine.write({key(1): b"1"})
    engine.flush()
    assert rows_of(engine) == [(key(1), b"1")]
    engine.close()


def damaged_engine(path: Path) -> RocksEngine:
    """Open an engine with 1,000 rows and a flipped byte near the start of its only file."""
    engine = RocksEngine(path, Config())
    engine.write({key(number): random.Random(number).randbytes(100) for number in range(1000)})
    engine.flush()
    engine.close()
    flip(max(path.glob("*.sst"), key=lambda file: file.stat().st_size), offset=200)
    return RocksEngine(path, Config())


def test_get_of_corrupt_block_raises(tmp_path: Path) -> None:
    engine = damaged_engine(tmp_path)
    with pytest.raises(EngineDamage) as error:
        engine.get(key(0))
    one_line(error, tmp_path, "check the disk")
    assert engine.get(key(999)) is not None, "the other blocks are intact"
    engine.close()


def test_scan_of_corrupt_block_raises(tmp_path: Path) -> None:
    engine = damaged_engine(tmp_path)
    snapshot = engine.snapshot()
    for reverse in (False, True):
        with pytest.raises(EngineDamage):
            list(engine.scan(key(0), key(1000), reverse=reverse))
    engine.write({key(1000): b""})
    with pytest.raises(EngineDamage):
        list(snapshot.scan(key(0), key(1000)))
    with pytest.raises(EngineDamage):
        snapshot.get(key(0))
    engine.close()


def test_missing_file_is_corruption(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path, Config())
    engine.write({key(1): b""})
    engine.flush()
    engine.close()
    max(tmp_path.glob("*.sst")).unlink()
    with pytest.raises(EngineDamage) as error:
        RocksEngine(tmp_path, Config())
    one_line(error, tmp_path)


def test_non_bytes_key_is_not_reported_as_corruption(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path, CONFIG)
    with pytest.raises(KeyError):
        engine.get("text")  # type: ignore[arg-type]
    engine.close()


def test_writes_continue_during_concurrent_flushes(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path, CONFIG)
    flushes = [threading.Thread(target=engine.flush) for _ in range(3)]
    number = 0
    for flush in flushes:
        flush.start()
        while flush.is_alive():
            engine.write({key(number): b"x" * 500})
            number += 1
        flush.join()
    assert [row for row, _ in rows_of(engine)] == [key(position) for position in range(number)]
    engine.flush()
    engine.close()

    engine = RocksEngine(tmp_path, CONFIG)
    assert len(rows_of(engine)) == number
    engine.close()


FULL_DISK = """
import os, resource, sys
from pathlib import Path
from kvorum_server.storage.errors import EngineDamage
from kvorum_server.storage.rocksdb import RocksEngine
from tests.unit.server.storage.test_rocksdb import CONFIG, key

engine = RocksEngine(Path(sys.argv[1]), CONFIG)
engine.write({key(1): b"early"})
engine.flush()
resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, 20_000))
engine.write({key(2): os.urandom(30_000)})
for action in (engine.flush, lambda: engine.write({key(3): b"late"}), engine.close):
    try:
        action()
    except EngineDamage as error:
        print(error)
"""


def test_failed_flush_blocks_writes_and_keeps_flushed_rows(tmp_path: Path) -> None:
    # A file size limit of 20,000 bytes simulates a full disk.
    command = [sys.executable, "-c", FULL_DISK, str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    lines = result.stdout.splitlines()
    assert [line.split(" the state in ")[0] for line in lines] == [
        *("cannot flush", "cannot write", "cannot close")
    ]
    assert "File too large" in lines[0]

    engine = RocksEngine(tmp_path, CONFIG)
    assert rows_of(engine) == [(key(1), b"early")]
    engine.close()


APPLIED = space_prefix(1) + b"applied"
KEY_COUNT = 50

WRITER = """
import sys, threading
from pathlib import Path
from kvorum_server.config.options import Config
from kvorum_server.storage.rocksdb import RocksEngine
from tests.unit.server.storage.test_rocksdb import APPLIED, CONFIG, KEY_COUNT, key

engine = RocksEngine(Path(sys.argv[1]), CONFIG)
written = int(engine.get(APPLIED) or 0)

def flush_forever():
    while True:
        reach = written
        engine.flush()
        print(reach, flush=True)

threading.Thread(target=flush_forever, daemon=True).start()
while True:
    number = written + 1
    batch = {key((number + step) % KEY_COUNT): str(number).encode() * 50 for step in range(5)}
    engine.write(batch | {APPLIED: str(number).encode()})
    written = number
"""


@pytest.mark.slow
def test_a_killed_process_leaves_whole_batches_and_all_that_it_flushed(tmp_path: Path) -> None:
    for flushes_seen in (1, 20, 60):
        with subprocess.Popen(
            [sys.executable, "-c", WRITER, str(tmp_path)], stdout=subprocess.PIPE, text=True
        ) as writer:
            assert writer.stdout is not None
            for _ in range(flushes_seen):
                flushed = int(writer.stdout.readline())
            writer.kill()
            flushed = max([flushed, *(int(line) for line in writer.stdout if line.endswith("\n"))])

        engine = RocksEngine(tmp_path, CONFIG)
        applied = int(engine.get(APPLIED) or 0)
        assert applied >= flushed, "flushed rows must survive"
        expected = {APPLIED: str(applied).encode()} if applied else {}
        for number in range(max(1, applied - KEY_COUNT), applied + 1):
            for step in range(5):
                expected[key((number + step) % KEY_COUNT)] = str(number).encode() * 50
        assert dict(rows_of(engine)) == expected, "the rows are those of the applied index"
        engine.close()


def test_directory_name_does_not_affect_error_classification(tmp_path: Path) -> None:
    """The path may contain any of the words that classify errors."""
    blocked = tmp_path / "BLOCK1"
    RocksEngine(blocked, CONFIG).close()
    (blocked / "CURRENT").write_bytes(b"no manifest")
    with pytest.raises(EngineDamage, match="Corruption") as corruption:
        RocksEngine(blocked, CONFIG)
    assert corruption.value.is_corruption

    named = tmp_path / "Corruption, No such file"
    engine = RocksEngine(named, CONFIG)
    with pytest.raises(DirectoryInUse):
        RocksEngine(named, CONFIG)
    engine.close()
    assert not EngineDamage(
        "write", str(named), f"IO error: {named}/1.sst: No space left"
    ).is_corruption


def test_peek_does_not_read_an_uncached_row(tmp_path: Path) -> None:
    with closing(RocksEngine(tmp_path, Config(block_cache_bytes=0))) as engine:
        engine.write({b"key": b"value"})
        assert engine.peek(b"key") == (True, b"value")
        engine.flush()
        assert engine.peek(b"key") == (False, None)


def test_bulk_snapshot_ignores_later_writes_in_gets_during_a_scan(tmp_path: Path) -> None:
    rows = {b"k%d" % number: b"old" for number in range(5)}
    with closing(RocksEngine(tmp_path, Config())) as engine:
        engine.write(rows)
        engine.flush()
        snapshot = engine.bulk_snapshot()
        engine.write({b"k0": None, b"k3": b"new", b"k9": b"new"})
        seen = [(key, row, snapshot.get(b"k0")) for key, row in snapshot.scan(b"k", b"l")]
        assert seen == [(key, b"old", b"old") for key in rows]
