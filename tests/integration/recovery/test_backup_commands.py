"""The backup commands warn of reused fencing tokens, and clean up when they are terminated."""

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum_cli.main import run
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, eventually, free_ports
from tests.unit.server.offline.restore_setup import file_of, request

pytestmark = pytest.mark.slow

KVORUM = (sys.executable, "-c", "from kvorum_cli.main import main; main()")
ONE_MACHINE = ("--name=n1", "--initial-cluster=n1=127.0.0.1:7400", "--token=t", "--revision-min=1")


@pytest.mark.parametrize("options", [("--nodes", "2", "--revision-bump", "5"), ()])
def test_each_restore_of_a_file_starts_at_a_higher_revision(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], options: tuple[str, ...]
) -> None:
    file, revisions = file_of(tmp_path / "a.kvb"), []
    for name in ("first", "second"):
        restore = ["backup", "restore", str(file), "--data", str(tmp_path / name), *options]
        assert run([*restore, "--output", "json"]) == 0
        output = capsys.readouterr()
        assert not output.err
        revisions.append(json.loads(output.out)["revisions"]["1"])
    assert revisions[1] > revisions[0] + 1000


@pytest.mark.parametrize("subcommand", ["backup save", "export"])
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGKILL, -9)])
def test_terminated_command_deletes_its_partial_file(
    tmp_path: Path, subcommand: str, number: int, code: int
) -> None:
    port = free_ports(1)[0]
    options = ("--endpoints", f"127.0.0.1:{port}", "--timeout", "600")
    with (
        socket.create_server(("127.0.0.1", port)) as silent,
        subprocess.Popen([*KVORUM, *options, *subcommand.split(), tmp_path / "file"]) as process,
    ):
        try:
            silent.settimeout(WAIT_TIMEOUT_SECONDS)
            with silent.accept()[0]:
                process.send_signal(number)
                assert process.wait(WAIT_TIMEOUT_SECONDS) == code
        finally:
            process.kill()
    if number == signal.SIGKILL and not supports_unnamed_files(tmp_path):
        (part,) = tmp_path.iterdir()
        os.utime(part, (0, 0))
        assert run(["export", str(tmp_path / "next"), *options, "--timeout", "0.1"]) == 4
    assert list(tmp_path.iterdir()) == []


def supports_unnamed_files(directory: Path) -> bool:
    try:
        os.close(os.open(directory, os.O_TMPFILE | os.O_WRONLY))
    except AttributeError, OSError:
        return False
    return True


PAUSE_IN_SECOND_NODE = """
import atexit, os, sys, time

def pause():
    open(os.environ["PAUSED"], "w").close()
    while True:
        time.sleep(0.01)

def audit(event, arguments):
    if event == "os.rename" and str(arguments[0]).endswith("n2.restoring"):
        if os.environ["MOMENT"] == "before":
            pause()
        atexit.register(pause)

sys.addaudithook(audit)
"""
"""A ``sitecustomize`` module that pauses the restore of n2 before or after its final rename."""


@pytest.mark.parametrize(
    ("program", "moment"), [("kvorum", "before"), ("kvorum", "after"), ("kvorum-server", "before")]
)
@pytest.mark.rotated(after=1)
async def test_terminated_restore_deletes_its_directories(
    tmp_path: Path, program: str, moment: str
) -> None:
    work, paused = tmp_path / "work", tmp_path / "paused"
    work.mkdir()
    file = file_of(work / "a.kvb")
    (tmp_path / "sitecustomize.py").write_text(PAUSE_IN_SECOND_NODE)
    path = os.pathsep.join([str(tmp_path), *sys.path])
    arguments = {
        "kvorum": [*KVORUM, "backup", "restore", file, "--data", work / "new", "--nodes", "2"],
        "kvorum-server": [
            *(sys.executable, "-m", "kvorum_server", "restore"),
            *request(work, "n2"),
        ],
    }[program]

    async def is_paused() -> bool:
        return paused.exists()

    environment = os.environ | {"PYTHONPATH": path, "PAUSED": str(paused), "MOMENT": moment}
    with subprocess.Popen(arguments, env=environment) as process:
        try:
            await eventually(is_paused, "the restore of n2 has begun")
        finally:
            process.terminate()
        assert process.wait(WAIT_TIMEOUT_SECONDS) == 128 + signal.SIGTERM
    assert list(work.iterdir()) == [file]
