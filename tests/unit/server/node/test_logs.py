"""A node writes complete log lines to standard error, regardless of buffering."""

import json
import os
import socket
import subprocess
import sys

import pytest

PROGRAM = """
import structlog
from kvorum_server.config.options import Config
from kvorum_server.node.logs import configure
configure(Config(log_format="{}"))
structlog.get_logger().info("serving", address="127.0.0.1:7400")
"""


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("log_format", ["json", "console"])
def test_line_and_newline_are_one_write(log_format: str, unbuffered: str) -> None:
    """A datagram socket preserves write boundaries, so a split line would arrive in two parts."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    with ours, theirs:
        subprocess.run(
            [sys.executable, "-c", PROGRAM.format(log_format)],
            stderr=theirs.fileno(),
            env={**os.environ, "PYTHONUNBUFFERED": unbuffered},
            check=True,
        )
        line = ours.recv(1 << 16)
    assert line.endswith(b"\n")
    assert b"serving" in line
    if log_format == "json":
        assert json.loads(line)["address"] == "127.0.0.1:7400"


def test_console_format_escapes_control_characters() -> None:
    program = PROGRAM.format("console") + r'structlog.get_logger().info("slow", key="\0a\x1b[2J")'
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert done.stderr.endswith(rb"key=\x00a\x1b[2J" + b"\n")
