"""Tests that ``kvorum backup save`` overwrites only regular files."""

import os
from pathlib import Path

import pytest

from kvorum_cli.exits import Exit
from kvorum_cli.main import run


@pytest.mark.parametrize("force", [[], ["--force"]], ids=["plain", "force"])
def test_non_regular_file_is_never_replaced(
    force: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The FIFO stands in for a device file, which a backup run as root could otherwise replace."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    assert run(["backup", "save", str(pipe), *force]) == Exit.REFUSED
    assert "is not a regular file" in capsys.readouterr().err
    assert pipe.is_fifo()
