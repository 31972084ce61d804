"""The CLI end to end: `kvorum up`, the subcommands against a cluster, and `kvorum down`.

Subcommands run in this process to save startup time. `up` runs as a subprocess, because process
management is what its tests check.
"""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from kvorum_cli.main import run
from kvorum_proto.levels import FEATURE_LEVEL
from tests.integration.support.cli import PROGRAM, WAIT_TIMEOUT_SECONDS, up
from tests.kit.cluster import Cluster, free_ports
from tests.kit.shell import Shell


def pids(data: Path) -> dict[str, int]:
    """Return the process ID of each node, from the PID files that `up` wrote."""
    return {file.stem: int(file.read_text()) for file in data.glob("*.pid")}


# --- Keys ---


def test_put_get_delete(kvorum: Shell) -> None:
    assert kvorum("put", "greeting", "hello").startswith("revision ")
    assert kvorum("get", "greeting") == "hello\n"
    assert kvorum.json("get", "greeting")["value"] == "hello"
    assert kvorum("get", "missing", code=1) == "kvorum: key 'missing' not found\n"
    assert kvorum("delete", "greeting").startswith("deleted, revision ")
    assert kvorum("delete", "greeting", code=1) == "kvorum: key 'greeting' not found\n"
    assert kvorum.json("delete", "greeting", code=1)["deleted"] == 0


def test_binary_value_from_a_file_round_trips(kvorum: Shell, tmp_path: Path) -> None:
    picture = bytes(range(256)) * 40
    (tmp_path / "picture").write_bytes(picture)
    kvorum("put", "picture", "--file", str(tmp_path / "picture"))
    assert os.fsencode(kvorum("get", "picture", "--raw")) == picture
    assert os.fsencode(kvorum("get", "picture")) == picture
    assert kvorum.json("get", "picture")["value_encoding"] == "base64"


def test_old_revisions_can_be_read_until_they_are_compacted(
    kvorum: Shell, cluster: Cluster
) -> None:
    first = kvorum.json("put", "history", "old")["revision"]
    second = kvorum.json("put", "history", "new")["revision"]
    assert kvorum("get", "history", "--at", str(first)) == "old\n"
    asyncio.run(cluster.caught_up())  # any replica may serve the stale read
    assert kvorum("get", "history", "--stale", "10") == "new\n"
    assert kvorum("compact", "--keep", "1") == (
        f"compacted: revision {second} is the oldest that can be read\n"
    )
    assert "was compacted" in kvorum("get", "history", "--at", str(first), code=5)
    assert kvorum("compact", "--keep", "999999").startswith("nothing to compact")
    assert "revision 999999" in kvorum("get", "history", "--at", "999999", code=5)


def test_scan(kvorum: Shell) -> None:
    for number in range(5):
        kvorum("put", f"user/{number}", f"name\t{number}")
    assert kvorum("scan", "--prefix", "user/", "--limit", "2") == (
        "user/0\tname\\t0\nuser/1\tname\\t1\n"
    )
    assert kvorum("scan", "--from", "user/3", "--to", "user0", "--keys-only", "--reverse") == (
        "user/4\nuser/3\n"
    )
    assert kvorum("scan", "--prefix", "user/", "--count") == "5\n"
    assert kvorum.json("scan", "--prefix", "user/", "--count") == {"count": 5}
    assert kvorum.json("scan", "--prefix", "nobody/") == {"items": [], "count": 0}
    answer = kvorum.json("scan", "--prefix", "user/", "--keys-only", "--limit", "2")
    items = answer["items"]
    assert isinstance(items, list)
    assert [item["key"] for item in items] == ["user/0", "user/1"]
    assert answer["count"] == 2
    assert kvorum("delete", "user/0", "--range-end", "user/2").startswith("deleted 2 keys")
    assert kvorum.json("delete", "--prefix", "user/")["deleted"] == 3


def test_compare_and_set(kvorum: Shell) -> None:
    kvorum("cas", "cas", "--expect-absent", "--set", "1")
    kvorum("cas", "cas", "--expect", "1", "--set", "2")
    assert kvorum("cas", "cas", "--expect", "1", "--set", "3", code=3).startswith(
        "kvorum: conflict: 'cas' has '2' at revision "
    )
    assert "exists, with '2'" in kvorum("cas", "cas", "--expect-absent", "--set", "3", code=3)
    assert "'none' does not exist" in kvorum("cas", "none", "--expect", "1", "--set", "3", code=3)
    assert kvorum("get", "cas") == "2\n"


def test_increment(kvorum: Shell) -> None:
    assert kvorum("incr", "visits", "--by", "2") == "2\n"
    assert kvorum.json("incr", "visits") == {"value": 3}
    assert kvorum("incr", "visits", "--by", "-9", "--min", "0", code=5).startswith(
        "kvorum: incr 'visits': "
    )
    kvorum("put", "text", "hello")
    assert kvorum("incr", "text", code=5).startswith("kvorum: incr 'text': ")


def test_txn(kvorum: Shell, tmp_path: Path) -> None:
    transfer = tmp_path / "transfer.txn"
    transfer.write_text(
        "when\n value account/a = 100\nthen\n put account/a 90\n incr account/b by 10\n"
        "else\n put account/a 100\n"
    )
    assert kvorum("txn", "--file", str(transfer), code=3) == "", "the else branch prints nothing"
    assert kvorum("txn", "--file", str(transfer)).splitlines()[1:] == [
        "  put account/a",
        "  incr account/b: 10",
    ]
    assert kvorum.json("txn", "--file", str(transfer), code=3)["succeeded"] is False
    transfer.write_text("then\n putt a 1\n")
    assert kvorum("txn", "--file", str(transfer), code=2) == (
        f"kvorum: syntax error in {transfer}, line 2: 'putt' is not an operation; use one of put, "
        "get, delete, "
        "scan, incr, txn; did you mean 'put'?\n"
    )


def test_txn_above_the_operation_limit_runs_as_a_transaction(kvorum: Shell, tmp_path: Path) -> None:
    many = tmp_path / "many.txn"
    many.write_text("then\n" + "".join(f" put many/{one} {one}\n" for one in range(600)))
    assert kvorum("txn", "--file", str(many)).splitlines()[0] == "then, as a transaction"
    assert len(kvorum("scan", "--prefix", "many/").splitlines()) == 600
    many.write_text(many.read_text() + " txn\n then\n put many/nested 1\n end\n")
    line = kvorum("txn", "--file", str(many), code=5)
    assert "transaction_operations_max (128); a txn that uses a nested txn" in line
    assert "must fit in one request" in line


def test_huge_input_is_rejected_in_one_short_line(kvorum: Shell, tmp_path: Path) -> None:
    huge = tmp_path / "huge"
    huge.write_bytes(bytes(50_000_000))
    for subcommand, limit in ((("txn",), "8 MiB"), (("put", "huge"), "7 MiB")):
        line = kvorum(*subcommand, "--file", str(huge), code=5)
        assert line == f"kvorum: {huge} is too large: the limit is {limit}\n"
    huge.write_bytes(bytes(1_000_000))
    line = kvorum("txn", "--file", str(huge), code=2)
    assert len(line) < 500
    assert line.endswith("appears before the first heading; begin with 'when' or 'then'\n")


def test_oversized_key_or_value_error_names_the_limit(kvorum: Shell, tmp_path: Path) -> None:
    (tmp_path / "large").write_bytes(bytes(1_600_000))
    line = kvorum("put", "large", "--file", str(tmp_path / "large"), code=5)
    assert line.startswith("kvorum: put 'large': ")
    assert "1600000" in line
    assert "value_bytes_max" in line
    assert kvorum("put", "k" * 9000, "1", code=5).startswith("kvorum: put (a key of 9000 bytes): ")


# --- The cluster ---


def test_status_and_members(kvorum: Shell) -> None:
    lines = kvorum("status").splitlines()
    assert lines[0].startswith("kvorum ")
    assert [line.split()[0] for line in lines[1:5]] == ["NODE", "n1", "n2", "n3"]
    assert all(line.endswith("healthy") for line in lines[2:5])
    assert sum(" leader " in line for line in lines[2:5]) == 1
    nodes = kvorum.json("status")["nodes"]
    assert isinstance(nodes, list)
    assert len({node["cluster_id"] for node in nodes}) == 1
    members = kvorum("member", "list").splitlines()
    assert [line.split()[0] for line in members] == ["NAME", "n1", "n2", "n3"]
    assert kvorum.json("member", "list")["members"]


def test_status_finds_the_other_nodes_from_one(kvorum: Shell) -> None:
    one = Shell(kvorum.endpoints.split(",")[1], kvorum.capture)
    assert [line.split()[0] for line in one("status").splitlines()[2:5]] == ["n1", "n2", "n3"]


def test_unsupported_feature_level_is_rejected(kvorum: Shell) -> None:
    assert kvorum("cluster", "level") == f"feature level {FEATURE_LEVEL}\n"
    assert "supports level" in kvorum("cluster", "level", "99", code=5)
    assert kvorum.json("cluster", "level")["level"] == FEATURE_LEVEL


def test_cluster_level_below_the_current_level_succeeds_without_change(kvorum: Shell) -> None:
    assert kvorum.json("cluster", "level", "4")["level"] == FEATURE_LEVEL


@pytest.mark.parametrize("operation", ["put", "get", "mixed"])
def test_bench(kvorum: Shell, operation: str) -> None:
    arguments = ("--in-flight", "8", "--seconds", "0.3", "--warm-up", "0", "--keys", "50")
    report = kvorum.json("bench", operation, *arguments)
    assert report["operation"] == operation
    operations, latency = report["operations"], report["latency_ms"]
    assert isinstance(operations, int)
    assert operations > 0
    assert isinstance(latency, dict)
    assert 0 < latency["p50"] <= latency["p99"] <= latency["p99_9"] <= latency["max"]
    assert kvorum("scan", "--prefix", "kvorum-bench/", "--count") == "0\n"


# --- up and down ---


def test_up_is_rejected_while_running_and_keeps_data_after_down(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (port,) = free_ports(1)
    monkeypatch.setenv("KVORUM_ENDPOINTS", f"127.0.0.1:{port}")
    data = ["--data", str(tmp_path / "data")]
    first = up(tmp_path / "data", "--nodes=1", f"--base-port={port}", "--dashboard-editing", "on")
    assert first.returncode == 0, first.stderr
    assert "try it from a second shell: export KVORUM_ENDPOINTS=" in first.stdout
    try:
        assert run(["put", "greeting", "hello"]) == 0
        again = up(tmp_path / "data")
        assert again.returncode == 5
        assert again.stderr.startswith(
            f"kvorum: the cluster in {tmp_path}/data is already running: n1 (pid"
        )
        assert "cannot turn editing" in up(tmp_path / "data", "--dashboard-editing", "off").stderr
        other = up(tmp_path / "other", "--nodes", "1", "--base-port", str(port))
        assert other.returncode == 5
        assert f"cannot listen on 127.0.0.1:{port}" in other.stderr
    finally:
        capsys.readouterr()
        assert run(["down", *data]) == 0
    assert capsys.readouterr().out == f"stopped n1; the data stays in {tmp_path}/data\n"
    assert run(["down", *data]) == 1
    assert up(tmp_path / "data", "--nodes", "3").returncode == 2
    assert up(tmp_path / "data").returncode == 0
    try:
        capsys.readouterr()
        assert run(["get", "greeting"]) == 0
        assert capsys.readouterr().out == "hello\n"
        edit = Request(f"http://127.0.0.1:{port}/api/key?key_base64=aw==&revision=0", method="PUT")
        with urlopen(edit) as response:
            assert response.status == 200
    finally:
        assert run(["down", *data]) == 0


def test_concurrent_starts_launch_the_cluster_once(tmp_path: Path) -> None:
    data, port = tmp_path / "data", str(free_ports(1)[0])
    command = [*PROGRAM, "up", "--detach", "--data", str(data), "--nodes", "1", "--base-port", port]
    both = [subprocess.Popen(command, stderr=subprocess.DEVNULL) for _ in range(2)]
    codes = [process.wait(WAIT_TIMEOUT_SECONDS) for process in both]
    equivalent_path = data / ".." / "data"
    assert run(["down", "--data", str(equivalent_path)]) == 0
    assert sorted(codes) == [0, 5], "the second command finds the cluster running"


def test_node_start_failure_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVORUM_LOG_LEVEL", "loud")
    failed = up(tmp_path / "data", "--nodes", "1", "--base-port", str(free_ports(1)[0]))
    assert failed.returncode == 4
    assert failed.stderr.startswith("kvorum: the cluster was stopped: n1 exited; the last line of ")
    assert "KVORUM_LOG_LEVEL is 'loud'" in failed.stderr


def test_failed_node_restart_leaves_other_nodes_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = tmp_path / "data"
    assert up(data, "--base-port", str(free_ports(3)[0])).returncode == 0
    try:
        before = pids(data)
        os.kill(before.pop("n2"), signal.SIGKILL)
        monkeypatch.setenv("KVORUM_LOG_LEVEL", "loud")
        failed = up(data)
        assert failed.returncode == 4
        assert failed.stderr.startswith("kvorum: n1, n3 still run: n2 exited; the last line of ")
        assert pids(data) == before
        for process in before.values():
            os.kill(process, 0)
        monkeypatch.delenv("KVORUM_LOG_LEVEL")
        assert up(data).returncode == 0
        assert pids(data).items() > before.items()
    finally:
        assert run(["down", "--data", str(data)]) == 0


def test_node_with_lost_data_does_not_block_other_nodes(tmp_path: Path) -> None:
    data = tmp_path / "data"
    first = up(data, "--base-port", str(free_ports(3)[0]), "--output", "json")
    assert run(["down", "--data", str(data)]) == 0
    shutil.rmtree(data / "n2")
    try:
        failed = up(data)
        assert failed.returncode == 4
        assert failed.stderr.startswith("kvorum: n1, n3 still run: n2 exited; the last line of ")
        assert "member replace n2" in failed.stderr
        endpoints = json.loads(first.stdout)["endpoints"]
        assert run(["--endpoints", endpoints, "member", "replace", "n2"]) == 0
        assert up(data).returncode == 0
    finally:
        assert run(["down", "--data", str(data)]) == 0


def test_up_in_foreground_reports_a_crash_and_stops_cleanly(tmp_path: Path) -> None:
    data = tmp_path / "data"
    command = [*PROGRAM, "up", "--data", str(data), "--base-port", str(free_ports(3)[0])]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    with process.stdout as output:
        try:
            read_until(output, "try it from a second shell")
            os.kill(pids(data)["n2"], signal.SIGKILL)
            assert " n2: down: killed by signal 9" in read_until(output, " n2: down")
            assert up(data).returncode == 0, "a second `up` restarts the node"
            assert read_until(output, r" n2: .*healthy")
            os.kill(pids(data)["n2"], signal.SIGKILL)
            assert " n2: down: last log line: " in read_until(output, " n2: down")
        finally:
            process.send_signal(signal.SIGTERM)
            rest = output.read()
            assert process.wait(WAIT_TIMEOUT_SECONDS) == 0
    assert f"stopped; the data stays in {data}" in rest
    assert pids(data) == {}


def read_until(output: Iterator[str], text: str) -> str:
    """Return the first line that matches `text`. Fail at the end of the output or on timeout."""
    deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
    for line in output:
        if re.search(text, line):
            return line
        assert time.monotonic() < deadline, f"still no {text!r}"
    raise AssertionError(f"the output ended without {text!r}")


def test_status_shows_how_far_back_undo_reaches(kvorum: Shell) -> None:
    kvorum("put", "undoable", "1")
    assert kvorum.json("status")["undo_since"].endswith("+00:00")
    assert "\nundo reaches back to 20" in kvorum("status")
