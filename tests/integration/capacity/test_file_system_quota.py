"""The RocksDB engine handles an exhausted quota of the file system like a full disk."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kit.cluster import python_path
from tests.kit.preload import compile_library

pytestmark = pytest.mark.slow

PREAMBLE = """
import os
from pathlib import Path
from kvorum_server.config.options import MIB, Config
from kvorum_server.storage.errors import DiskTooFull
from kvorum_server.storage.rocksdb import RocksEngine

state, marker = Path("state").absolute(), Path(os.environ["QUOTA_MARKER"])
engine = RocksEngine(state, Config())
engine.write({b"flushed": b"value"})
engine.flush()
"""

OPEN = """
engine.close()
marker.touch()
try:
    RocksEngine(state, Config())
except DiskTooFull as error:
    assert "quota" in str(error)
else:
    raise AssertionError("the quota had no effect")
"""

CHANGE_OPTIONS = """
marker.touch()
engine.usable_bytes(100 * MIB)  # makes compactions smaller, and RocksDB saves its options
marker.unlink()
engine.close()
"""

CLOSE_WITH_HELD_ROWS = """
engine.guard_writes(lambda: 0)
engine.write({b"held": b"value"})
marker.touch()
engine.close()
"""

REOPEN = """
marker.unlink(missing_ok=True)
assert RocksEngine(state, Config()).get(b"flushed") == b"value"
"""


@pytest.mark.parametrize(
    "steps", [OPEN, CHANGE_OPTIONS, CLOSE_WITH_HELD_ROWS], ids=["open", "options", "close"]
)
def test_engine_with_exhausted_quota_reports_no_damage(tmp_path: Path, steps: str) -> None:
    library = compile_library(Path(__file__).with_name("exhausted_quota.c"), tmp_path)
    variables = {"LD_PRELOAD": str(library), "QUOTA_MARKER": str(tmp_path / "exhausted")}
    done = subprocess.run(
        [sys.executable, "-c", PREAMBLE + steps + REOPEN],
        cwd=tmp_path,
        env=os.environ | variables | {"PYTHONPATH": python_path()},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
