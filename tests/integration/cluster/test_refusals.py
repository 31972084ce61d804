"""Invalid options and broken data directories cause a one-line error and no data loss."""

import asyncio
import re
import shutil
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum import AsyncClient, Client, DiskFull, Unavailable, UnknownOutcome
from kvorum_server.config.initial_cluster import InitialCluster
from kvorum_server.config.loading import flag_of
from kvorum_server.config.options import OPTIONS, Config, Group
from kvorum_server.placement.bootstrap import initial_configurations, make_bootstrap
from kvorum_server.storage.filedisk import FileDisk
from kvorum_server.storage.record import BootstrapRecord, ReplicaCreated
from kvorum_server.storage.rocksdb import FORMAT_KEY, RocksEngine
from kvorum_server.storage.segment import FORMAT as LOG_FORMAT
from kvorum_server.storage.segment import PREFIX_BYTES, encode_prefix
from kvorum_server.storage.wal import WriteAheadLog
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    Location,
    NodeProcess,
    eventually,
    free_ports,
    run_program,
    running_cluster,
)
from tests.kit.fork_server import SERVER

LONG_GRACE = ("--shutdown-grace-ms", "10min")
"""A node that waited for the end of this grace period would exceed the tests' timeouts."""

SEGMENT_BYTES = 8192


def startup_error(node: NodeProcess) -> str:
    """Wait for `node` to exit with an error, and return its one-line message."""
    code = node.wait()
    assert code in (1, 2), node.log
    return error_line(node.log)


def error_line(output: str) -> str:
    assert "Traceback" not in output
    (line,) = [line for line in output.splitlines() if line.startswith("kvorum-server: ")]
    return line


def refused(*arguments: str) -> str:
    """Run ``kvorum-server``, assert that it fails with one line, and return that line."""
    ended = run_program(SERVER, *arguments)
    assert ended.returncode in (1, 2)
    assert ended.stderr.count("\n") == 1, ended.stderr
    return error_line(ended.stderr)


# --- Options and addresses ---


async def test_conflicting_limits_are_adjusted_and_logged(tmp_path: Path) -> None:
    options = ("--append-bytes-max", "64MiB")
    async with (
        running_cluster(tmp_path, 1, options=options) as cluster,
        cluster.client() as client,
    ):
        await client.put("k", "v")
        (node,) = cluster.nodes
        assert "append_bytes_max is 64MiB; using 15296KiB instead" in node.log


async def test_options_too_large_for_their_fields_are_clamped(tmp_path: Path) -> None:
    huge = "9" * 18
    options = (
        *("--weight", huge, "--session-window", huge, "--session-idle-ms", f"{huge}h"),
        *("--block-cache-bytes", f"{huge}GiB"),
    )
    async with (
        running_cluster(tmp_path, 1, options=options) as cluster,
        cluster.client() as client,
    ):
        await client.put("k", "v")
        (node,) = cluster.nodes
        assert node.log.count("limit changed") == 4


def test_unknown_environment_variable_causes_only_a_warning(tmp_path: Path) -> None:
    ended = run_program(SERVER, "--data", str(tmp_path / "data"), KVORUM_VERSION="1.2")
    warning, line = ended.stderr.splitlines()
    assert "KVORUM_VERSION is not an option and is ignored" in warning
    assert "initial_cluster is missing" in line, "startup continues after the warning"


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        (
            ["--tick-ms", "soon"],
            "--tick-ms is 'soon'; the option tick_ms must be an integer of at least 1",
        ),
        ([], "initial_cluster is missing.*--initial-cluster n1=127.0.0.1:7400"),
        (["--initial-cluster", "n2=h:1"], "name is 'n1'; it must be one of those.*: n2"),
        (
            ["--initial-cluster", "n1=127.0.0.1:7400", "--write-quorum", "1"],
            "a write quorum of 1 needs --consensus paxos",
        ),
        (["--initial-cluster", "n1=h"], "'h' is not a valid address; it must be host:port"),
        (["--data", f"{__file__}/data"], f"cannot use {__file__}/data/log as data directory"),
        (["--data", "x" * 300], "cannot use x.*: File name too long"),
    ],
)
def test_invalid_options_fail_with_a_reason(
    arguments: list[str], line: str, tmp_path: Path
) -> None:
    given = ["--data", str(tmp_path / "data"), *arguments]
    if "--data" in arguments:
        given += ["--initial-cluster", "n1=127.0.0.1:7400"]
    assert re.search(line, refused(*given))


def test_failed_bootstrap_prints_one_line(tmp_path: Path) -> None:
    """A pending timer must not run after the disk is closed, because it would print a traceback."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    node_options = (
        "--data",
        str(tmp_path),
        "--listen",
        address,
        "--initial-cluster",
        f"n1={address}",
    )
    ended = run_program(SERVER, *node_options, "--partitions", str(2**32))
    assert "partitions is 4294967296" in error_line(ended.stderr)


def test_help_omits_only_the_advanced_options() -> None:
    shown = run_program(SERVER, "--help").stdout
    omitted = [name for name in OPTIONS if flag_of(name) not in shown]
    assert omitted == [name for name, one in OPTIONS.items() if one.group is Group.ADVANCED]


def test_port_in_use_is_reported(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        line = refused(
            "--data", str(tmp_path), "--listen", address, "--initial-cluster", f"n1={address}"
        )
    assert f"cannot listen on {address}: the port is in use" in line


# --- Invalid data directories ---


@pytest.fixture(scope="module")
def template_cluster(tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    """Return a stopped single-node cluster whose log has several segments."""
    cluster = Cluster(
        tmp_path_factory.mktemp("kept"),
        1,
        options=["--segment-bytes", str(SEGMENT_BYTES), "--checkpoint-entries", "15"],
    )

    (node,) = cluster.nodes
    try:
        node.start(*LONG_GRACE)
        with Client(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as client:
            for number in range(40):
                client.put(f"key {number}", b"v" * 1000)
        node.signal(signal.SIGTERM)
        assert node.wait() == 0
    finally:
        cluster.end()
    return cluster


@pytest.fixture
def node(template_cluster: Cluster, tmp_path: Path) -> Iterator[NodeProcess]:
    """Yield a node, not yet started, with a copy of the data directory of `template_cluster`."""
    (original,) = template_cluster.nodes
    copy = NodeProcess(
        "n1",
        Location(original.address),
        tmp_path,
        ["--initial-cluster", template_cluster.initial, "--segment-bytes", str(SEGMENT_BYTES)],
    )
    shutil.copytree(original.data, copy.data)
    yield copy
    copy.end()


def segments(node: NodeProcess) -> list[Path]:
    return sorted((node.data / "log").glob("*.wal"))


def written(node: NodeProcess) -> list[Path]:
    """Return the segments that contain records, without the blank spare ones."""
    return [path for path in segments(node) if path.read_bytes()[PREFIX_BYTES:].strip(b"\0")]


def value_at(node: NodeProcess, key: str) -> bytes | None:
    with Client(node.address, timeout=WAIT_TIMEOUT_SECONDS) as client:
        item = client.get(key)
        return None if item is None else item.value


def test_changed_initial_cluster_is_rejected(node: NodeProcess) -> None:
    node.start("--initial-cluster", "n1=127.0.0.1:1,n2=127.0.0.1:2")
    line = startup_error(node)
    assert "initial_cluster disagrees with the data in" in line
    assert f"was created with n1={node.address}; list these nodes" in line


def test_changed_consensus_protocol_is_rejected(node: NodeProcess) -> None:
    node.start("--consensus", "paxos")
    line = f"consensus is paxos, but the cluster stored in {node.data} was created with raft"
    assert line in startup_error(node)


def test_data_directory_of_another_node_is_rejected(
    node: NodeProcess, template_cluster: Cluster
) -> None:
    node.name = "n2"
    node.start("--initial-cluster", f"{template_cluster.initial},n2=127.0.0.1:1")
    assert "disagrees with the data in" in startup_error(node)


def test_data_directory_in_use_is_rejected(node: NodeProcess, template_cluster: Cluster) -> None:
    node.start()
    assert value_at(node, "key 0") == b"v" * 1000
    line = refused(
        "--data",
        str(node.data),
        "--listen",
        "127.0.0.1:1",
        "--initial-cluster",
        template_cluster.initial,
    )
    assert "is in use by another kvorum-server; stop it" in line
    assert value_at(node, "key 39") == b"v" * 1000


def test_corrupt_log_is_reported_and_left_unchanged(node: NodeProcess) -> None:
    path = written(node)[-2]  # the last segment may be almost empty
    data = bytearray(path.read_bytes())
    offset = PREFIX_BYTES + 100
    data[offset] ^= 1
    path.write_bytes(data)
    node.start()
    line = startup_error(node)
    assert re.search(rf"write-ahead log damaged: {path.name} at byte \d+", line)
    assert "start the node with --join and addresses of other members, or restore a backup" in line
    assert path.read_bytes() == data, "corrupt files must not be modified"


def test_missing_log_segment_is_reported(node: NodeProcess) -> None:
    missing = segments(node)[1]
    missing.unlink()
    node.start()
    assert (
        f"write-ahead log damaged: {missing.name} at byte 0: the segment is missing"
        in startup_error(node)
    )


def test_torn_log_tail_is_truncated(node: NodeProcess) -> None:
    torn = b"half of an unacknowledged write"
    path = written(node)[-1]
    data = bytearray(path.read_bytes())
    begin = len(data.rstrip(b"\0")) + 8
    if begin + len(torn) > len(data):  # a write that does not fit starts the next segment
        path = segments(node)[segments(node).index(path) + 1]
        data = bytearray(path.read_bytes())
        begin = PREFIX_BYTES + 8
    data[begin : begin + len(torn)] = torn
    path.write_bytes(data)
    node.start()
    assert value_at(node, "key 39") == b"v" * 1000
    assert "torn tail cut" in node.log


def test_newer_log_format_is_rejected(node: NodeProcess) -> None:
    path = written(node)[-1]
    data = path.read_bytes()
    newer = LOG_FORMAT + 1
    prefix = encode_prefix(int(path.stem), len(data), version=newer)
    path.write_bytes(prefix + data[PREFIX_BYTES:])
    node.start()
    line = f"{path.name} has format {newer}, but this release supports formats up to {LOG_FORMAT}"
    assert line in startup_error(node)


def test_newer_state_format_is_rejected(node: NodeProcess) -> None:
    engine = RocksEngine(node.data / "state", Config())
    engine.write({FORMAT_KEY: (2).to_bytes(4, "big")})
    engine.flush()
    engine.close()
    node.start()
    line = startup_error(node)
    assert "state has format 2, but this release supports formats up to 1" in line
    assert "upgrade" in line


def test_deleted_state_is_reported(node: NodeProcess) -> None:
    shutil.rmtree(node.data / "state")
    node.start()
    assert re.search(
        r"the state of group \d ends at entry 0, but the log records", startup_error(node)
    )


async def test_full_disk_rejects_puts_but_allows_reads_and_deletes(node: NodeProcess) -> None:
    node.start("--disk-reserve-bytes", str(10**17))
    async with AsyncClient(node.address, timeout=WAIT_TIMEOUT_SECONDS) as client:

        async def is_full() -> bool:
            try:
                await client.put("key 0", "new", timeout=1.0)
            except DiskFull as error:
                return "delete keys or compact" in str(error)
            except Unavailable, UnknownOutcome:
                return False  # it is still starting
            return False

        await eventually(is_full, "writes are rejected")
        assert await client.get("key 1") is not None
        assert await client.delete("key 1")
        assert await client.get("key 1") is None
        assert "disk full" in " ".join((await client.status(node.address)).alarms)
        node.signal(signal.SIGTERM)
        assert await asyncio.to_thread(node.wait) == 0
        node.start()
        await client.put("key 1", "there is room")


# --- Nodes that must not form a cluster ---


async def test_node_exits_when_initial_clusters_differ(tmp_path: Path) -> None:
    first, second = (f"127.0.0.1:{port}" for port in free_ports(2))
    texts = {"n1": f"n1={first},n2={second}", "n2": f"n2={second},n1={first}"}
    nodes = [
        NodeProcess(name, Location(address), tmp_path, ["--initial-cluster", texts[name]])
        for name, address in (("n1", first), ("n2", second))
    ]
    try:
        for node in nodes:
            node.start()
        stopped = await wait_for_first_exit(nodes)
        assert "were started with different --initial-cluster values; use the" in startup_error(
            stopped
        )
    finally:
        for node in nodes:
            node.end()


async def test_node_exits_when_identities_are_duplicated(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2)
    first, second = cluster.nodes
    try:
        first.start()
        await eventually_in(first, "serving")
        first.kill()
        shutil.copytree(first.data, second.data)
        cluster.start()
        stopped = await wait_for_first_exit(cluster.nodes)
        line = startup_error(stopped)
        assert "have the same identity: one data directory is a copy of the other" in line
        assert "an empty --data directory" in line
    finally:
        cluster.end()


async def wait_for_first_exit(nodes: list[NodeProcess]) -> NodeProcess:
    async def any_stopped() -> bool:
        return not all(node.running for node in nodes)

    await eventually(any_stopped, "one of the nodes stops")
    return next(node for node in nodes if not node.running)


async def eventually_in(node: NodeProcess, text: str) -> None:
    async def is_logged() -> bool:
        return text in node.log

    await eventually(is_logged, f"{node.name} logs {text!r}")


async def test_emptied_member_and_member_of_another_cluster_are_rejected(
    tmp_path: Path,
) -> None:
    """Also checks that a leader hands over on SIGTERM and that no acknowledged write is lost."""

    async with running_cluster(tmp_path, options=LONG_GRACE) as cluster, cluster.client() as client:
        await client.put("before", "1")
        leader = await cluster.leader()
        lost = next(node for node in cluster.nodes if node is not leader)
        lost.kill()
        shutil.move(lost.data, tmp_path / "lost")
        lost.start()
        line = await asyncio.to_thread(startup_error, lost)
        assert "if the directory was emptied or lost" in line
        assert f"`kvorum member replace {lost.name}`" in line
        await client.put("meanwhile", "2")

        lost.log_path.unlink()
        shutil.rmtree(lost.data)
        bootstrap_alone(lost, cluster, tmp_path)
        lost.start()
        assert "belongs to cluster" in await asyncio.to_thread(startup_error, lost)

        lost.log_path.unlink()
        shutil.rmtree(lost.data)
        shutil.move(tmp_path / "lost", lost.data)
        lost.start()
        await eventually_in(lost, "peer connected")
        await hand_over(cluster)
        for key, value in (("before", b"1"), ("meanwhile", b"2")):
            item = await client.get(key)
            assert item is not None
            assert item.value == value


def bootstrap_alone(node: NodeProcess, cluster: Cluster, directory: Path) -> None:
    """Write a data directory that makes `node` a member of a different cluster than `cluster`.

    Both clusters have the same initial members, but their cluster IDs differ.
    """
    initial = InitialCluster.parse(cluster.initial)
    disk = FileDisk(node.data / "log")
    log, recovered = WriteAheadLog.open(
        disk, segment_bytes=Config().segment_bytes, new_identity=lambda: 7
    )
    identities = {name: number for number, (name, _) in enumerate(initial.members, 100)}
    bootstrap = make_bootstrap(
        cluster_id=b"another cluster!",
        members=initial.members,
        identities=identities | {node.name: recovered.identity},
        partitions=1,
        replicas=3,
        protocol="raft",
        initial_cluster_hash=initial.hash,
        settings=Config(),
    )
    created = [
        ReplicaCreated(
            group, configuration.replica_of(recovered.identity) or 0, group + 1, configuration
        )
        for group, configuration in initial_configurations(bootstrap).items()
    ]
    log.append([BootstrapRecord(bootstrap.SerializeToString()), *created])
    log.sync()
    log.close()
    disk.close()


async def hand_over(cluster: Cluster) -> None:
    """Stop the leader with SIGTERM; assert that it exits and that writes continue."""
    leader = await cluster.leader()
    leader.signal(signal.SIGTERM)
    assert await asyncio.to_thread(leader.wait) == 0
    async with cluster.client() as client:
        await client.put("after", "3")
    assert "Traceback" not in leader.log
