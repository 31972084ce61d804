"""What ``kvorum backup save`` may write over: a backup, and nothing that is no file."""

import os
from pathlib import Path

import pytest

from kvorum_cli.exits import Exit
from kvorum_cli.main import run


@pytest.mark.parametrize("force", [[], ["--force"]], ids=["plain", "force"])
def test_what_is_no_regular_file_is_never_replaced(
    force: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A pipe here, a device for root."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    assert run(["backup", "save", str(pipe), *force]) == Exit.REFUSED
    assert "is not a regular file" in capsys.readouterr().err
    assert pipe.is_fifo()
