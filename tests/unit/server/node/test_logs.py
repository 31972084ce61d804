"""What a node says on standard error, as the one who reads it gets it: whole lines, whatever ends
the process and however Python was told to buffer.
"""

import json
import os
import socket
import subprocess
import sys

import pytest

PROGRAM = """
import structlog
from kvorum_server.config import Config
from kvorum_server.node.logs import configure
configure(Config(log_format="{}"))
structlog.get_logger().info("serving", address="127.0.0.1:7400")
"""


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("log_format", ["json", "console"])
def test_a_line_and_its_end_are_written_at_once(log_format: str, unbuffered: str) -> None:
    """Each write to a socket of datagrams arrives as one: a line in two pieces would be two."""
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
