"""Tests of the code paths for Windows and macOS.

They run on Linux, after removing or adding the modules and attributes in which those systems
differ. They cannot show that the real system calls behave as expected.
"""

import asyncio
import errno
import fcntl
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum_cli.local.machine import sync_times_ms
from kvorum_proto.files.durability import full_sync, make_durably
from kvorum_proto.wire.stream import KEEPALIVE, dial
from tests.kit.local_node import local_node

IMITATE_WINDOWS_SCRIPT = """
import asyncio, os, shutil, signal, socket, sys, time
import click, rich.console  # on Windows, these libraries load its DLLs

for name in ("fcntl", "resource", "pwd", "grp", "termios", "tty", "uvloop"):
    sys.modules[name] = None
kept = {"SIGINT", "SIGTERM", "SIGABRT", "SIGFPE", "SIGILL", "SIGSEGV", "SIG_DFL", "SIG_IGN"}
missing = {
    signal: [name for name in vars(signal) if name.startswith("SIG") and name not in kept],
    time: [name for name in vars(time) if name.lower().startswith("clock_")],
    socket: ["TCP_INFO", "TCP_USER_TIMEOUT"],
    os: "fork register_at_fork getuid getsid getpgrp killpg fchmod fdatasync O_DIRECTORY".split(),
}
for module, names in missing.items():
    for name in names:
        delattr(module, name)

class Policy(asyncio.DefaultEventLoopPolicy):
    class _loop_factory(asyncio.SelectorEventLoop):
        add_reader = remove_reader = None  # as in the proactor loop

asyncio.set_event_loop_policy(Policy())
sys.platform = "win32"

import kvorum
from kvorum_cli.main import run

with kvorum.Client() as kv, kv.lock("door"):
    kv.put("greeting", "hello")
for line in sys.argv[1:]:
    print(f"{line} -> {run(line.split())}", flush=True)
"""
EXIT_CODES_ON_WINDOWS = {
    "--help": 0,
    "get greeting": 0,
    "status": 0,
    "watch greeting --from 1 --limit 1": 0,
    "backup save saved.kvorum": 0,
    "cert ca": 0,
    "up": 5,
    "lock door true": 5,
    "watch greeting --exec true": 5,
}


async def test_library_and_cli_run_without_unix_features(tmp_path: Path) -> None:
    async with local_node(tmp_path / "node") as node:
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-c", IMITATE_WINDOWS_SCRIPT, *EXIT_CODES_ON_WINDOWS, "doctor"],
            env={**os.environ, "KVORUM_ENDPOINTS": node.config.listen, "USERNAME": "ann"},
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=100,
        )
    assert "Traceback" not in done.stderr, done.stderr
    for line, code in EXIT_CODES_ON_WINDOWS.items():
        assert f"{line} -> {code}\n" in done.stdout, done.stderr
    assert done.stdout.endswith(("doctor -> 0\n", "doctor -> 10\n"))
    assert done.stderr.count("use WSL") == 3


async def test_keepalive_idle_time_is_set_under_its_macos_name(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    idle = socket.TCP_KEEPIDLE
    monkeypatch.delattr(socket, "TCP_KEEPIDLE")
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", idle, raising=False)
    async with local_node(tmp_path) as node:
        stream = await dial(node.config.listen, "KV/Session")
        seconds = stream._transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, idle)
        await stream.close()
    assert seconds == KEEPALIVE["TCP_KEEPIDLE"]


def imitate_macos(monkeypatch: pytest.MonkeyPatch, error: int = 0) -> list[str]:
    """Provide an ``F_FULLFSYNC`` that fails with `error`, and return the list of syncs made."""
    syncs: list[str] = []

    def control(descriptor: int, command: str) -> None:
        if error:
            raise OSError(error, os.strerror(error))
        syncs.append(command)

    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", "F_FULLFSYNC", raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda _: syncs.append("fsync"))
    return syncs


def test_doctor_and_node_use_full_sync_on_macos(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    syncs = imitate_macos(monkeypatch)
    measured = len(sync_times_ms(tmp_path))
    make_durably(tmp_path / "data")
    assert syncs == ["F_FULLFSYNC"] * (measured + 1)


def test_unsupported_full_sync_falls_back_to_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    syncs = imitate_macos(monkeypatch, errno.ENOTSUP)
    full_sync(0)
    assert syncs == ["fsync"]


def test_failed_full_sync_is_not_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    syncs = imitate_macos(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        full_sync(0)
    assert not syncs
