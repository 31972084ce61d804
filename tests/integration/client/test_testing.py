"""Tests of `kvorum.testing`, which runs nodes for the tests of applications."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum import ClientClosed
from kvorum.testing._clients import close_from_sync_code
from kvorum.testing._cluster import Cluster
from kvorum.testing._node import ClusterError
from kvorum.testing._ports import reserve_ports
from kvorum.testing._watchdog import watchdog
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, eventually, python_path


def test_cluster_survives_pause_kill_and_stop() -> None:
    with Cluster() as cluster, cluster.client(timeout=WAIT_TIMEOUT_SECONDS) as kv:
        kv.put("key", "value")
        first = cluster.leader()
        first.pause()
        assert (first.running, first.paused) == (True, True)
        second = cluster.leader()
        assert second is not first
        first.resume()
        with pytest.raises(ClusterError, match="already running"):
            first.start()

        second.kill()
        assert cluster.leader() is not second
        with pytest.raises(ClusterError, match="not running; call start"):
            second.pause()
        first.pause()
        first.stop()
        assert not first.running
        for node in cluster.nodes:
            node.kill()
        with pytest.raises(ClusterError, match=r"(?s)partition 1 has no leader.*log of n3"):
            cluster.leader(timeout=0)

        first.start()
        second.restart()
        item = kv.get("key")
        assert item is not None
        assert item.value == b"value"
        first.pause()
    assert not any(node.running for node in cluster.nodes)
    assert first.log.count(" serving ") == 2
    with pytest.raises(ClusterError, match="cluster is closed"):
        first.start()


def test_nodes_and_clients_ignore_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVORUM_TLS_CA", "missing.pem")
    monkeypatch.setenv("KVORUM_PASSWORD", "without a user")
    monkeypatch.setenv("KVORUM_TICK_MS", "invalid")
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")
    with Cluster(1) as cluster, contextlib.closing(asyncio.new_event_loop()) as loop:
        kv = cluster.async_client(timeout=WAIT_TIMEOUT_SECONDS)
        assert loop.run_until_complete(kv.count()) == 0
        close_from_sync_code(kv)
        with pytest.raises(ClientClosed):
            loop.run_until_complete(kv.count())


def test_failed_start_reports_log_and_removes_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(ClusterError, match=r"(?s)n1 exited with code 2.*log of n1.*--no-such"):
        Cluster(1, options=["--no-such-option"])
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"nodes": 0}, "nodes is 0"),
        ({"partitions": "4"}, "must be an integer"),
        ({"options": "--tick-ms 10"}, "list of strings"),
        ({"options": ["--tick-ms", 10]}, "list of strings"),
    ],
)
def test_invalid_arguments_are_rejected(arguments: dict[str, object], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        Cluster(**arguments)


def test_missing_server_extra_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    monkeypatch.setenv("PATH", os.devnull)
    with pytest.raises(ClusterError, match=r" install .*\[server\]'"):
        Cluster()


def test_reserved_port_is_skipped_by_other_processes() -> None:
    with contextlib.ExitStack() as reservations:
        (port,) = reserve_ports(1, reservations)
        program = (
            "import contextlib; from kvorum.testing import _ports\n"
            f"_ports.PORTS = range({port}, {port + 1})\n"
            "_ports.reserve_ports(1, contextlib.ExitStack())"
        )
        done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
        assert "OSError: cannot bind 1 consecutive ports" in done.stderr
        socket.create_server(("127.0.0.1", port)).close()


def test_leaving_watchdog_block_kills_its_group(tmp_path: Path) -> None:
    with watchdog(tmp_path) as group:
        command = [sys.executable, "-c", "import signal; signal.pause()"]
        member = subprocess.Popen(command, process_group=group)
    assert member.wait(WAIT_TIMEOUT_SECONDS) == -signal.SIGKILL


OWNER = """
import os, sys
from kvorum.testing import Cluster
cluster = Cluster(1)
cluster.nodes[0].pause()
if sys.argv[1] == "fork" and os.fork() == 0:
    sys.stdin.read()
    os._exit(0)
print(cluster.endpoints, flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("ending", ["kill", "fork", "exit"])
async def test_paused_node_does_not_outlive_test_process(tmp_path: Path, ending: str) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", OWNER, ending],
        env=os.environ | {"TMPDIR": str(tmp_path), "PYTHONPATH": python_path()},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as owner:
        host, port = owner.stdout.readline().split(":")

        async def port_is_free() -> bool:
            with contextlib.suppress(OSError), socket.create_server((host, int(port))):
                return True
            return False

        async def data_is_deleted() -> bool:
            return not list(tmp_path.iterdir())

        assert not await port_is_free()
        assert not await data_is_deleted()
        if ending == "exit":  # without closing the cluster
            owner.stdin.close()
        else:
            owner.kill()
        await eventually(port_is_free, "the node has exited")
        await eventually(data_is_deleted, "the data is deleted")


def test_starting_a_cluster_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("DEBUG", logger="kvorum"), Cluster(nodes=1) as cluster:
        cluster.leader()
    assert [record for record in caplog.records if record.name == "kvorum"] == []
