"""Tests for the local cluster of `kvorum up`: its manifest, option validation and processes."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from kvorum_cli.exits import Exit, Stop
from kvorum_cli.local import supervisor
from kvorum_cli.local.cluster import (
    LOG_LINE_LENGTH_MAX,
    MANIFEST,
    ClusterOptions,
    LocalCluster,
    Manifest,
    ManifestNode,
    command_lines,
    load_manifest,
    lock_directory,
    require_port,
)
from kvorum_cli.views.table import NodeView
from kvorum_proto.files.lost_nodes import write_lost_nodes
from tests.kit.cluster import free_ports
from tests.kit.shell import KVORUM
from tests.unit.cli.sample_status import NODE


def write_manifest(directory: Path, nodes: int = 3) -> None:
    """Write the manifest and a node directory as an earlier `up` would have."""
    content = {
        "format": 1,
        "nodes": [
            {"name": f"n{number + 1}", "address": f"127.0.0.1:{7400 + number}"}
            for number in range(nodes)
        ],
        "partitions": 1,
        "replicas": 3,
        "consensus": "raft",
    }
    (directory / "n1").mkdir()
    (directory / MANIFEST).write_text(json.dumps(content))


def failure_of(action: object) -> tuple[int, str]:
    """Call `action`, which must raise `Stop`, and return the exit code and message."""
    assert callable(action)
    with pytest.raises(Stop) as raised:
        action()
    return raised.value.code, str(raised.value)


def test_new_cluster_has_three_nodes_on_default_ports(tmp_path: Path) -> None:
    cluster = LocalCluster.prepare(tmp_path / "new", ClusterOptions())
    assert cluster.manifest.endpoints == "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
    assert cluster.manifest.initial_cluster.startswith("n1=127.0.0.1:7400,n2=")
    assert not (tmp_path / "new").exists(), "nothing is written until a node starts"


@pytest.mark.parametrize(
    ("nodes", "partitions", "replicas"),
    [(1, None, 1), (5, None, 5), (9, 1, 7), (2, 4, 2), (5, 4, 3)],
)
def test_default_replicas_depend_on_nodes_and_partitions(nodes, partitions, replicas) -> None:
    assert ClusterOptions(nodes=nodes, partitions=partitions).manifest().replicas == replicas


def test_existing_cluster_keeps_its_settings(tmp_path: Path) -> None:
    write_manifest(tmp_path, nodes=5)
    assert len(LocalCluster.prepare(tmp_path, ClusterOptions()).manifest.nodes) == 5
    assert len(LocalCluster.prepare(tmp_path, ClusterOptions(nodes=5)).manifest.nodes) == 5


@pytest.mark.parametrize(
    ("wanted", "message"),
    [
        (ClusterOptions(nodes=3), "--nodes 5, not 3: omit --nodes"),
        (
            ClusterOptions(nodes=7),
            "has 5 nodes and --nodes cannot add more: start it without --nodes, then run "
            "'kvorum grow 7'",
        ),
        (ClusterOptions(base_port=7500), "--base-port 7400, not 7500"),
        (ClusterOptions(partitions=4), "--partitions 1, not 4"),
        (ClusterOptions(replicas=5), "--replicas 3, not 5"),
        (ClusterOptions(consensus="paxos"), "--consensus raft, not paxos"),
        (ClusterOptions(write_quorum=2), "--write-quorum 0, not 2"),
    ],
)
def test_options_conflicting_with_existing_cluster_are_rejected(
    tmp_path: Path, wanted: ClusterOptions, message: str
) -> None:
    write_manifest(tmp_path, nodes=5)
    code, line = failure_of(lambda: LocalCluster.prepare(tmp_path, wanted))
    assert code == Exit.USAGE
    assert message in line


def test_cluster_without_data_can_be_reconfigured(tmp_path: Path) -> None:
    write_manifest(tmp_path, nodes=5)
    (tmp_path / "n1").rmdir()
    assert len(LocalCluster.prepare(tmp_path, ClusterOptions(nodes=1)).manifest.nodes) == 1


@pytest.mark.parametrize(
    ("wanted", "message"),
    [
        (ClusterOptions(nodes=2, replicas=3), "2 nodes cannot hold 3 replicas: lower --replicas"),
        (
            ClusterOptions(base_port=65_534),
            "3 nodes from port 65534 would need ports above 65535; lower --base-port",
        ),
        (
            ClusterOptions(write_quorum=2),
            "a write quorum of 2 needs --consensus paxos: raft always uses a majority",
        ),
        (
            ClusterOptions(nodes=5, replicas=3, consensus="paxos", write_quorum=4),
            "a write quorum of 4 is more than the 3 replicas of a partition; lower it",
        ),
    ],
)
def test_impossible_configuration_is_rejected(wanted: ClusterOptions, message: str) -> None:
    assert failure_of(wanted.manifest) == (Exit.USAGE, message)


def test_data_without_manifest_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "n2").mkdir()
    code, line = failure_of(lambda: LocalCluster.prepare(tmp_path, ClusterOptions()))
    assert code == Exit.REFUSED
    assert "the node directories n2 but no cluster.json" in line


@pytest.mark.parametrize("content", ["{", "[]", '{"format": 1}', '{"format": 1, "nodes": [{}]}'])
def test_corrupt_manifest_is_rejected(tmp_path: Path, content: str) -> None:
    (tmp_path / MANIFEST).write_text(content)
    code, line = failure_of(lambda: load_manifest(tmp_path))
    assert code == Exit.REFUSED
    assert "is not a valid cluster manifest" in line


def test_newer_manifest_format_is_rejected(tmp_path: Path) -> None:
    (tmp_path / MANIFEST).write_text('{"format": 2}')
    assert (
        "has format version 2, but this kvorum supports only version 1"
        in failure_of(lambda: load_manifest(tmp_path))[1]
    )


def test_directory_without_cluster_is_not_found(tmp_path: Path) -> None:
    code, line = failure_of(lambda: LocalCluster.find(tmp_path))
    assert (code, line) == (
        Exit.NOT_FOUND,
        f"{tmp_path} does not contain a cluster created by 'kvorum up'; check --data",
    )


def test_reused_pid_is_never_signaled(tmp_path: Path) -> None:
    write_manifest(tmp_path)
    (tmp_path / "n1.pid").write_text(str(os.getpid()))
    cluster = LocalCluster.find(tmp_path)
    assert cluster.pid_of("n1") == os.getpid()
    assert cluster.running() == []
    assert asyncio.run(cluster.stop()) == []
    assert cluster.pid_of("n1") is None


def test_node_counts_as_running_immediately_after_start(tmp_path: Path) -> None:
    """The process list may not show the node's command line yet."""

    class SleepingCluster(LocalCluster):
        def command_of(self, node: ManifestNode) -> list[str]:
            return [sys.executable, "-c", "import signal; signal.pause()"]

    cluster = SleepingCluster(
        tmp_path, ClusterOptions(nodes=1, base_port=free_ports(1)[0]).manifest()
    )
    cluster.start(cluster.manifest.nodes)
    assert cluster.running() == list(cluster.manifest.nodes)
    assert asyncio.run(cluster.stop()) == []
    assert cluster.running() == []


@pytest.fixture
def slow_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make nodes hang at startup, before they create a data directory or open a port."""
    package = tmp_path / "slow" / "kvorum_server"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "__main__.py").write_text("import signal\nsignal.pause()\n")
    monkeypatch.setenv("PYTHONPATH", str(package.parent))


def start_up(data: Path) -> subprocess.Popen[str]:
    """Run ``kvorum up --detach`` and return its process once it has started the nodes."""
    port = free_ports(3)[0]
    command = [*KVORUM, "up", "--detach", "--data", str(data), "--base-port", str(port)]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    while not (data / "n3.pid").exists():
        assert process.poll() is None, "kvorum up exited early"
    return process


@pytest.mark.usefixtures("slow_nodes")
def test_down_stops_starting_nodes_without_pid_file(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with start_up(data) as up:
        (data / "n2.pid").unlink()
        cluster = LocalCluster.find(data)
        try:
            assert [node.name for node in cluster.running()] == ["n1", "n2", "n3"]
        finally:
            asyncio.run(cluster.stop())
        assert cluster.running() == []
        assert up.wait() == Exit.UNAVAILABLE


@pytest.mark.usefixtures("slow_nodes")
def test_terminated_up_stops_all_nodes(tmp_path: Path) -> None:
    with start_up(tmp_path / "data") as up:
        up.terminate()
        assert up.wait() == 128 + signal.SIGTERM
        assert up.stderr is not None
        assert up.stderr.read().startswith("kvorum: terminated before the cluster was ready")
    assert LocalCluster.find(tmp_path / "data").running() == []


@pytest.mark.usefixtures("slow_nodes")
def test_starting_cluster_counts_as_existing(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with start_up(data) as up:
        present = LocalCluster.find(data).manifest
        try:
            assert LocalCluster.prepare(data, ClusterOptions()).manifest == present
        finally:
            up.terminate()


def test_directory_lock_is_exclusive(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with lock_directory(data) as lock, ThreadPoolExecutor() as others:
        other = others.submit(lock_directory, data)
        assert not other.done()
        (data / "seen").touch()
        lock.close()
        other.result().close()
    assert (data / "seen").exists()
    lock_directory(tmp_path / "new").close()
    assert not (tmp_path / "new").exists(), "an unused directory must not be left behind"


@pytest.mark.parametrize(("code", "has_left"), [(0, True), (1, False)])
def test_node_exiting_with_zero_counts_as_removed(
    tmp_path: Path, code: int, has_left: bool
) -> None:
    class ExitingCluster(LocalCluster):
        def command_of(self, node: ManifestNode) -> list[str]:
            return [sys.executable, "-c", f"raise SystemExit({code})"]

    cluster = ExitingCluster(
        tmp_path, ClusterOptions(nodes=1, base_port=free_ports(1)[0]).manifest()
    )
    cluster.start(cluster.manifest.nodes)
    while cluster.running():
        pass
    assert cluster.has_left("n1") is has_left


def test_command_lines_include_current_process() -> None:
    ours = command_lines()[os.getpid()]
    assert sys.executable in ours or "pytest" in ours


def test_node_command_passes_all_settings_as_options(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, ClusterOptions(nodes=1, base_port=7410).manifest())
    command = cluster.command_of(cluster.manifest.nodes[0])
    assert command[1:4] == ["-P", "-m", "kvorum_server"]
    assert dict(zip(command[4::2], command[5::2], strict=True)) == {
        "--name": "n1",
        "--data": str(tmp_path / "n1"),
        "--listen": "127.0.0.1:7410",
        "--initial-cluster": "n1=127.0.0.1:7410",
        "--partitions": "1",
        "--replicas": "1",
        "--consensus": "raft",
        "--write-quorum": "0",
    }


def test_consensus_settings_are_persisted(tmp_path: Path) -> None:
    manifest = ClusterOptions(nodes=5, replicas=5, consensus="paxos", write_quorum=2).manifest()
    cluster = LocalCluster(tmp_path, manifest)
    cluster.record()
    assert load_manifest(tmp_path) == manifest
    command = cluster.command_of(manifest.nodes[0])
    assert command[-4:] == ["--consensus", "paxos", "--write-quorum", "2"]


def test_dashboard_editing_is_persisted_until_it_is_changed(tmp_path: Path) -> None:
    for given, passed in ((None, []), ("on", ["on"]), (None, ["on"]), ("off", ["off"])):
        cluster = LocalCluster.prepare(tmp_path, ClusterOptions(dashboard_editing=given))
        cluster.record()
        (tmp_path / "n1").mkdir(exist_ok=True)
        for node in cluster.manifest.grown(4).nodes:
            words = pairwise(cluster.command_of(node))
            assert [value for name, value in words if name == "--dashboard-editing"] == passed


def test_grown_cluster_keeps_initial_cluster(tmp_path: Path) -> None:
    manifest = ClusterOptions(nodes=1, base_port=7410).manifest().grown(3)
    assert [node.address for node in manifest.nodes] == [f"127.0.0.1:741{n}" for n in range(3)]
    assert manifest.initial_cluster == "n1=127.0.0.1:7410"
    cluster = LocalCluster(tmp_path, manifest)
    cluster.record()
    assert load_manifest(tmp_path) == manifest
    command = cluster.command_of(manifest.nodes[2])
    assert command[command.index("--join") + 1] == "127.0.0.1:7410,127.0.0.1:7411"
    assert "--initial-cluster" not in command
    code, line = failure_of(lambda: ClusterOptions(base_port=65_530).manifest().grown(9))
    assert (code, line) == (
        Exit.USAGE,
        "6 more nodes would need ports above 65535; add fewer nodes",
    )


def test_removed_node_frees_name_and_keeps_data(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, ClusterOptions(nodes=1, base_port=7410).manifest().grown(3))
    cluster.record()
    for _ in range(2):
        (tmp_path / "n3").mkdir()
        cluster.forget(cluster.manifest.nodes[2])
        assert [node.name for node in cluster.manifest.nodes] == ["n1", "n2"]
        cluster.manifest = cluster.manifest.grown(3)
        assert cluster.manifest.nodes[2].name == "n3"
    assert sorted(path.name for path in tmp_path.glob("n3*")) == ["n3.removed-1", "n3.removed-2"]


def test_removed_initial_member_stays_in_initial_cluster(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, ClusterOptions(nodes=3, base_port=7410).manifest())
    initial = cluster.manifest.initial_cluster
    cluster.forget(cluster.manifest.nodes[1])
    assert cluster.manifest.endpoints == "127.0.0.1:7410,127.0.0.1:7412"
    cluster.manifest = cluster.manifest.grown(4)
    assert [node.name for node in cluster.manifest.nodes] == ["n1", "n3", "n4", "n5"]
    assert sorted(cluster.manifest.initial_cluster.split(",")) == sorted(initial.split(","))


def test_port_in_use_error_states_remedy() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        code, line = failure_of(lambda: require_port(address))
    assert code == Exit.REFUSED
    assert line.startswith(f"cannot listen on {address}: address already in use; stop the process")
    require_port(address)


def test_unwritable_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    directory = tmp_path / "file" / "below"
    cluster = LocalCluster(directory, Manifest((ManifestNode("n1", "127.0.0.1:0"),)))
    code, line = failure_of(lambda: cluster.start(()))
    assert (code, line) == (Exit.REFUSED, f"cannot write {directory}: Not a directory")


@pytest.mark.parametrize(
    ("log", "expected"),
    [
        (b"", ""),
        (b"first\nlast words  \n\n", "last words"),
        (b"\x1b[31mred\x1b[0m  end", "red end"),
        (b"x" * 9000, "x" * LOG_LINE_LENGTH_MAX),
    ],
)
def test_last_log_line_is_sanitized_and_truncated(
    tmp_path: Path, log: bytes, expected: str
) -> None:
    cluster = LocalCluster(tmp_path, ClusterOptions(nodes=1).manifest())
    assert cluster.last_log_line("n1") == ""
    cluster.log_of("n1").write_bytes(log)
    assert cluster.last_log_line("n1") == expected


def test_dead_node_is_shown_with_last_log_line(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, ClusterOptions(nodes=1).manifest())
    cluster.log_of("n1").write_text("disk full\n")
    views = [NodeView("n1", "127.0.0.1:7400", None, supervisor.DOWN)]
    assert not supervisor.serves(views)
    shown = [str(part) for part in supervisor.cluster_parts(cluster, views)]
    assert shown[2] == f"n1 exited; the last line of {tmp_path}/n1.log: disk full"
    assert f"up --detach --data {tmp_path}" in shown[3]


def test_cluster_is_not_serving_until_every_node_knows_the_partitions(tmp_path: Path) -> None:
    ready = NodeView("n1", "127.0.0.1:7400", NODE)
    early = NodeView("n2", "127.0.0.1:7401", replace(NODE, partitions=()))
    assert supervisor.serves([ready])
    assert not supervisor.serves([early, ready])
    cluster = LocalCluster(tmp_path, ClusterOptions(nodes=2).manifest())
    assert "1 partition ·" in str(supervisor.cluster_parts(cluster, [early, ready])[0])
    assert "0 partitions" not in str(supervisor.cluster_parts(cluster, [early])[0])


def test_lost_nodes_are_not_restarted(tmp_path: Path) -> None:
    """Nodes that ``kvorum-server recover`` has excluded from the cluster must stay stopped.

    If they started, they would form a second cluster next to the recovered one.
    """
    write_manifest(tmp_path)
    for name in ("n2", "n3"):
        (tmp_path / name).mkdir()
    write_lost_nodes(tmp_path / "n1", ["n2", "n3"])
    assert LocalCluster.prepare(tmp_path, ClusterOptions()).exclude_lost_nodes() == ["n2", "n3"]
    cluster = LocalCluster.prepare(tmp_path, ClusterOptions())
    assert cluster.exclude_lost_nodes() == []
    assert [node.name for node in cluster.manifest.nodes] == ["n1"]
    assert sorted(path.name for path in tmp_path.iterdir() if path.is_dir()) == [
        "n1",
        "n2.lost-1",
        "n3.lost-1",
    ]
    started = " ".join(cluster.command_of(cluster.manifest.nodes[0]))
    assert all(f"{name}=127.0.0.1:" in started for name in ("n1", "n2", "n3"))
    newest = cluster.manifest.grown(2).nodes[-1]
    assert (newest.name, newest.address) == ("n4", "127.0.0.1:7403"), "names must not be reused"


@pytest.mark.parametrize(
    "name", ["my data", "it's", "two  spaces", "new\nline", "gr\udcfcn", "a\\b"]
)
def test_suggested_data_option_is_shell_quoted(tmp_path: Path, name: str) -> None:
    cluster = LocalCluster(tmp_path / name, ClusterOptions(nodes=1).manifest())
    suggested = str(Stop(Exit.REFUSED, f"printf %s{cluster.data_option}"))
    output = subprocess.run(["sh", "-c", suggested], capture_output=True, check=True).stdout
    assert output == b"--data" + os.fsencode(tmp_path / name)


@pytest.mark.usefixtures("slow_nodes")
def test_node_is_found_with_newline_in_directory_name(tmp_path: Path) -> None:
    data = tmp_path / "new\n line"
    with start_up(data) as up:
        names = [node.name for node in LocalCluster.find(data).running()]
        up.terminate()
    assert names == ["n1", "n2", "n3"]


def test_example_command_sets_non_default_endpoints() -> None:
    assert supervisor.try_line("127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402").startswith("kvorum ")
    assert supervisor.try_line("a:1").startswith("export KVORUM_ENDPOINTS=a:1; ")
