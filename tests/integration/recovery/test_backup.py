"""Backups of real clusters: saving under load, verifying, and restoring to other sizes."""

import asyncio
import io
import itertools
import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum import (
    AsyncClient,
    BackupSummary,
    Client,
    Compacted,
    Conflict,
    InvalidRequest,
    Item,
    Transaction,
    Unavailable,
    WrongCluster,
)
from kvorum._cluster.backup import STEP_SECONDS_MIN
from kvorum_cli.commands.backup_text import revisions_text
from kvorum_cli.commands.restore_process import Options, restore_here, restore_node
from kvorum_cli.main import run
from kvorum_proto.backup_pb2 import BackupGroup, BackupHeader
from kvorum_proto.files.restore_request import RestoreTarget
from kvorum_proto.wire.backup_file import (
    BackupReader,
    BackupWriter,
    ItemsBlock,
    encode_item,
    verify_backup,
)
from tests.integration.support.cli import up
from tests.kit.cases import slow_after
from tests.kit.cluster import (
    UNREACHABLE,
    Cluster,
    eventually,
    free_ports,
    reusable_cluster,
    running_cluster,
)

REVISION_BUMP = 1_000_000_000


def items_in(data: bytes) -> list[Item]:
    reader = BackupReader(io.BytesIO(data), "test")
    return [
        Item(*item)
        for block in reader.blocks()
        if isinstance(block, ItemsBlock)
        for item in block.items()
    ]


async def items_at(kv: AsyncClient, revision: int = 0) -> list[Item]:
    return [item async for item in kv.scan(revision=revision)]


class Load:
    """A context manager that writes continuously and tracks the last acknowledged revision."""

    def __init__(self, kv: AsyncClient) -> None:
        self.acknowledged = 0
        self._kv = kv
        self._stopping = False

    async def __aenter__(self) -> Load:
        self._task = asyncio.create_task(self._write())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stopping = True
        await self._task

    async def _write(self) -> None:
        number = 0
        while not self._stopping:
            number += 1
            keys = [f"load/{number % 97}/{part}" for part in range(20)]
            results = await self._kv.put_many({key: str(number) for key in keys})
            await self._kv.delete(keys[0])
            self.acknowledged = max(result.revision for result in results.values())

    async def reaches(self, revision: int) -> None:
        async def reached() -> bool:
            return self.acknowledged >= revision

        await eventually(reached, f"the load has reached revision {revision}")


@pytest.mark.parametrize("reads", slow_after(1, ["leader", "follower"]))
@pytest.mark.essential
async def test_backup_under_load_equals_the_state_at_its_revision(
    tmp_path: Path, reads: str
) -> None:
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        source = ""
        if reads == "follower":
            leader = await cluster.leader()
            source = next(node.name for node in cluster.nodes if node is not leader)
        file = io.BytesIO()
        seen: list[tuple[int, int]] = []
        async with Load(kv) as load:
            await load.reaches(200)
            before = load.acknowledged
            summary = await kv.backup(
                file,
                source=source,
                progress=lambda items, size_bytes: seen.append((items, size_bytes)),
            )
            await load.reaches(before + 50)
        ((group, revision),) = summary.revisions
        assert group == 1
        assert revision >= before, "a write acknowledged before the backup is missing"
        assert items_in(file.getvalue()) == await items_at(kv, revision)
        assert summary.items == len(items_in(file.getvalue())) == seen[-1][0]
        assert summary.size_bytes == len(file.getvalue())
        contents = verify_backup(io.BytesIO(file.getvalue()), "test")
        assert contents.checksum == summary.checksum
        assert contents.header.cluster_id == summary.cluster_id
        assert contents.header.created_ms > 1_700_000_000_000


async def count_on(kv: AsyncClient, keys: list[str], stopping: asyncio.Event) -> None:
    """Write the same increasing number to all `keys`, one transaction per number."""
    numbers = itertools.count()

    async def write(t: Transaction) -> None:
        number = str(next(numbers))
        for key in keys:
            t.put(key, number)

    while not stopping.is_set():
        await kv.run_transaction(write)


async def test_partitioned_backup_is_consistent_and_restores_to_another_partition_count(
    tmp_path: Path,
) -> None:
    keys, file = [f"part {number}" for number in range(8)], tmp_path / "a.kvb"
    options = ("--partitions", "4")
    async with running_cluster(tmp_path, options=options) as cluster, cluster.client() as kv:
        stopping = asyncio.Event()
        counting = asyncio.create_task(count_on(kv, keys, stopping))
        for _ in range(3):
            buffer = io.BytesIO()
            summary = await kv.backup(buffer)
            with pytest.raises(
                InvalidRequest, match=r"group 2 cannot be excluded .* it has a leader"
            ):
                await kv.backup(io.BytesIO(), without=[2])
            assert len(summary.revisions) == 4
            found = items_in(buffer.getvalue())
            numbers = {item.value for item in found if item.key.startswith(b"part")}
            assert len(numbers) <= 1, "the backup contains a partial transaction"
        stopping.set()
        await counting
        with file.open("wb") as opened:
            await kv.backup(opened)
        items = await items_at(kv)
    assert {item.key.decode() for item in items} >= set(keys)
    data, port = tmp_path / "new", str(free_ports(1)[0])
    restoring = ["backup", "restore", str(file), "--data", str(data), "--base-port", port]
    assert run([*restoring, "--partitions", "3", "--accept-loss"]) == 0
    started = up(data)
    assert started.returncode == 0, started.stderr
    try:
        async with AsyncClient(f"127.0.0.1:{port}", timeout=30.0) as kv:
            assert await items_at(kv) == items
    finally:
        assert await asyncio.to_thread(run, ["down", "--data", str(data)]) == 0


@pytest.fixture(scope="module")
def single_node_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run a single-node cluster, so that reads never come from a lagging replica."""
    with reusable_cluster(tmp_path_factory.mktemp("one"), 1) as cluster:
        yield cluster


@pytest.fixture
def cluster(single_node_cluster: Cluster) -> Cluster:
    return single_node_cluster.emptied()


@pytest.fixture(scope="module")
def saved(
    single_node_cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> tuple[Path, list[Item], bytes]:
    """Return the path of a backup, its items and its cluster ID."""
    path = tmp_path_factory.mktemp("saved") / "nightly.kvb"

    async def scenario() -> tuple[list[Item], BackupSummary]:
        async with single_node_cluster.emptied().client() as kv:
            await kv.put_many({f"key/{number:04}": "v" * number for number in range(1500)})
            await kv.put("key/0001", "again")
            await kv.delete("key/0002")
            await kv.put(b"\xff\x00binary", b"\x00\x01")
            with path.open("wb") as file:
                summary = await kv.backup(file)
            return await items_at(kv), summary

    items, summary = asyncio.run(scenario())
    assert summary.items == len(items)
    return path, items, summary.cluster_id


async def check_restored(kv: AsyncClient, items: list[Item]) -> None:
    """Assert that the cluster has `items` and uses revisions far above the old cluster's."""
    assert await items_at(kv) == items
    highest = max(item.mod_revision for item in items)
    done = await kv.put("after", "the restore")
    assert done.revision > REVISION_BUMP
    with pytest.raises(Compacted) as raised:
        await kv.get("after", revision=highest)
    assert raised.value.oldest_revision >= REVISION_BUMP + highest
    before = next(item for item in items if item.key == b"key/0001")
    assert before.version == 2
    await kv.compare_and_set("key/0001", "cas", expected=before)
    with pytest.raises(Conflict):
        await kv.compare_and_set("key/0001", "cas", expected=before)
    assert await kv.get("key/0001", revision=done.revision) == before


async def test_restored_single_node_cluster_starts_with_up(
    saved: tuple[Path, list[Item], bytes], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path, items, old_cluster_id = saved
    data, port = str(tmp_path / "new"), str(free_ports(1)[0])
    restoring = ["backup", "restore", str(path), "--data", data, "--base-port", port]
    assert run([*restoring, "--output", "json"]) == 0
    output = json.loads(capsys.readouterr().out)
    assert output["nodes"] == ["n1"]
    assert output["items"] == len(items)
    assert output["cluster_id"] != old_cluster_id.hex()

    started = up(Path(data))
    assert started.returncode == 0, started.stderr
    try:
        async with AsyncClient(f"127.0.0.1:{port}", timeout=30.0) as kv:
            await check_restored(kv, items)
        async with AsyncClient(f"127.0.0.1:{port}", cluster_id=old_cluster_id, timeout=5.0) as kv:
            with pytest.raises(WrongCluster, match="restored or recreated"):
                await kv.get("after")
        assert run([*restoring]) == 5
        assert "is not empty; choose another --data" in capsys.readouterr().err
    finally:
        assert await asyncio.to_thread(run, ["down", "--data", data]) == 0


async def test_restored_nodes_start_with_the_options_from_before_a_node_was_added(
    saved: tuple[Path, list[Item], bytes], tmp_path: Path
) -> None:
    path, items, _ = saved
    cluster = Cluster(tmp_path, 2)
    first, added = cluster.nodes
    for node in cluster.nodes:
        arguments = ["--name", node.name, "--initial-cluster", cluster.initial, "--token", "t"]
        arguments += ["--revision-min", "1"]
        assert run(["backup", "restore", str(path), "--data", str(node.data), *arguments]) == 0
    try:
        first.start("--initial-cluster", f"n1={first.address}")
        added.start("--initial-cluster", f"n1={first.address}", "--join", first.address)
        async with cluster.client() as kv:
            await check_restored(kv, items)
    finally:
        cluster.end()


async def test_restored_nodes_form_a_cluster_only_with_the_same_token(
    saved: tuple[Path, list[Item], bytes], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path, items, _ = saved
    cluster = Cluster(tmp_path)

    def restore(name: str, token: str) -> None:
        arguments = ["--name", name, "--initial-cluster", cluster.initial, "--token", token]
        arguments += ["--revision-min", "1"]
        data = ["--data", str(tmp_path / name)]
        assert run(["backup", "restore", str(path), *data, *arguments]) == 0

    for node in cluster.nodes:
        restore(node.name, "the same" if node.name != "n3" else "another")
    assert (
        f"restored {len(items):,} items at revision {REVISION_BUMP}"[:-9] in capsys.readouterr().out
    )

    try:
        cluster.start()
        *agreeing, foreign = cluster.nodes
        endpoints = [node.address for node in agreeing]
        async with AsyncClient(endpoints, timeout=30.0) as kv:
            await check_restored(kv, items)

        async def mismatch_is_logged() -> bool:
            return "belongs to cluster" in "".join(node.log for node in cluster.nodes)

        await eventually(mismatch_is_logged, "a node logs the cluster ID mismatch")
        foreign.end()
        for file in (tmp_path / "n3").rglob("*"):
            if file.is_file():
                file.unlink()
        (tmp_path / "n3").rename(tmp_path / "old")
        restore("n3", "the same")
        foreign.start()

        async def follows() -> bool:
            applied = [await cluster.applied(node) for node in cluster.nodes]
            return applied[2] == max(applied) > REVISION_BUMP

        await eventually(follows, "the third node follows the others")
    finally:
        cluster.end()


async def test_backup_fails_when_its_chosen_source_dies_and_a_retry_succeeds(
    tmp_path: Path,
) -> None:
    assert STEP_SECONDS_MIN > 10
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        await kv.put_many({f"large/{number}": "v" * 200_000 for number in range(150)})
        leader = await cluster.leader()

        def kill(_items: int, _size_bytes: int) -> None:
            if leader.running:
                leader.kill()

        with pytest.raises(Unavailable, match=r"start (it|the backup) again"):
            await kv.backup(io.BytesIO(), source=leader.name, progress=kill)
        with pytest.raises(Unavailable, match=f"{leader.name} does not respond"):
            await kv.backup(io.BytesIO(), source=leader.name)
        assert (await kv.backup(io.BytesIO())).items == 151
        with pytest.raises(InvalidRequest, match="no node of the cluster is named 'n9'"):
            await kv.backup(io.BytesIO(), source="n9")
        for group, reason in ((1, "nothing to save"), (9, "has no partition 9")):
            with pytest.raises(InvalidRequest, match=reason):
                await kv.backup(io.BytesIO(), without=[group])


# --- The command line ---


def test_documented_backup_commands_exist() -> None:
    page = Path(__file__).resolve().parents[3] / "docs/operate/backup.md"
    text = page.read_text(encoding="utf-8").replace("\\\n", " ")
    commands = [line for line in text.splitlines() if line.startswith("kvorum ")]
    assert len(commands) >= 5
    for command in commands:
        assert run([*shlex.split(command)[1:], "--help"]) == 0, command


def test_save_and_inspect(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "a.kvb"
    save = ["--endpoints", cluster.endpoints, "backup", "save", str(path)]
    with Client(cluster.endpoints) as kv:
        revision = kv.put("a", "1").revision
    assert run(save) == 0
    output = capsys.readouterr()
    assert output.out == f"saved 1 item at revision {revision} to {path}, {path.stat().st_size} B\n"
    assert output.err == "", "no progress bar without a terminal"
    assert run(save) == 5
    assert f"{path} exists; use --force to replace it" in capsys.readouterr().err
    assert run([*save, "--force", "--output", "json"]) == 0
    answer = json.loads(capsys.readouterr().out)
    assert (answer["items"], answer["revisions"]) == (1, {"1": revision})
    assert [file.name for file in tmp_path.iterdir()] == ["a.kvb"]

    assert run(["backup", "inspect", str(path)]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith(f"{path}: whole and undamaged, ")
    assert lines[-2].split() == ["GROUP", "REVISION", "COMPACTED", "ITEMS", "SIZE"]
    group, saved_revision, _, items, *_ = lines[-1].split()
    assert (group, saved_revision, items) == ("1", str(revision), "1")
    assert run(["backup", "inspect", str(path), "--output", "json"]) == 0
    contents = json.loads(capsys.readouterr().out)
    assert contents["checksum"] == answer["checksum"]
    assert contents["cluster_id"] == answer["cluster_id"]
    assert contents["groups"][0]["items"] == 1


def test_corrupt_backup_is_rejected_with_the_byte_offset(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "a.kvb"
    assert run(["--endpoints", cluster.endpoints, "backup", "save", str(path)]) == 0
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    capsys.readouterr()
    subcommands = (["inspect", str(path)], ["restore", str(path), "--data", str(tmp_path / "new")])
    for subcommand in subcommands:
        assert run(["backup", *subcommand]) == 5
        output = capsys.readouterr().err
        assert output.startswith(f"kvorum: {path} is corrupt at byte ")
        assert output.count("\n") == 1
    assert [file.name for file in tmp_path.iterdir()] == ["a.kvb"]


def test_failed_save_leaves_no_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    unreachable_save = ["--endpoints", UNREACHABLE, "--timeout", "0.3", "backup", "save"]
    assert run([*unreachable_save, str(tmp_path / "a.kvb")]) == 4
    assert list(tmp_path.iterdir()) == []
    assert run([*unreachable_save, str(tmp_path / "absent" / "a.kvb")]) == 74
    assert "cannot write" in capsys.readouterr().err


def test_save_and_restore_on_a_full_disk_leave_no_file(
    cluster: Cluster, saved: tuple[Path, list[Item], bytes], tmp_path: Path
) -> None:
    """A file size limit simulates a full disk. It would also truncate new bytecode files."""
    program = (
        "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (200, 200));"
        "from kvorum_cli.main import main; main()"
    )
    subcommands = (
        (["--endpoints", cluster.endpoints, "backup", "save", str(tmp_path / "a.kvb")], 74),
        (["backup", "restore", str(saved[0]), "--data", str(tmp_path / "new")], 5),
    )
    for arguments, code in subcommands:
        done = subprocess.run(
            [sys.executable, "-B", "-c", program, *arguments],
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        assert done.returncode == code, done.stderr
        assert done.stderr.startswith("kvorum: cannot write ")
        assert done.stderr.count("\n") == 1
        assert "File too large" in done.stderr
        assert list(tmp_path.iterdir()) == []


class Interrupted(Exception):
    """Simulates Ctrl-C."""


@pytest.mark.parametrize("when", ["n1", "n2"])
def test_interrupted_restore_leaves_no_files(tmp_path: Path, when: str) -> None:
    path = tmp_path / "large.kvb"
    with path.open("wb") as file:
        writer = BackupWriter(file.write)
        writer.begin(BackupHeader(partitions=1, level=1, protocol="raft"))
        writer.group(BackupGroup(group=1, revision=50, index=60, term=1))
        for number in range(2, 50):
            item = encode_item(b"%03d" % number, os.urandom(1 << 20), number, number, 1, 0)
            writer.items(1, item)
        writer.finish()

    def interrupt(label: str, _done: int, _total: int | None) -> None:
        if label == when:
            raise Interrupted

    with pytest.raises(Interrupted):
        restore_here(Options(file=path), tmp_path / "new", 3, None, interrupt)
    assert [file.name for file in tmp_path.iterdir()] == ["large.kvb"]


@pytest.mark.parametrize(
    ("arguments", "code", "output"),
    [
        (["--name", "n1", "--initial-cluster", "n1=h:1", "--token", "t"], 2, "same fencing tokens"),
        (["--name", "n1"], 2, "--name, --initial-cluster and --token must be given together"),
        (["--nodes", "0"], 2, "must be from 1 to 15"),
        (["--replicas", "2"], 2, "1 nodes cannot hold 2 replicas"),
        (
            ["--name", "n1", "--initial-cluster", "n1=h:1", "--token", "t", "--nodes", "2"],
            2,
            "apply only to a local cluster",
        ),
        (
            ["--name", "n2", "--initial-cluster", "n1=h:1", "--token", "t", "--revision-min=1"],
            2,
            "is not listed in --initial-cluster",
        ),
    ],
)
def test_restore_with_invalid_options_is_rejected(
    saved: tuple[Path, list[Item], bytes],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    arguments: list[str],
    code: int,
    output: str,
) -> None:
    data = tmp_path / "new"
    assert run(["backup", "restore", str(saved[0]), "--data", str(data), *arguments]) == code
    assert output in capsys.readouterr().err
    assert not data.exists()


def test_restore_progress_is_reported_in_file_bytes(
    saved: tuple[Path, list[Item], bytes], tmp_path: Path
) -> None:
    shown: list[tuple[str, int, int | None]] = []
    restored = restore_node(
        Options(file=saved[0], revision_min=5),
        RestoreTarget(
            data=str(tmp_path / "n1"), name="n1", initial_cluster="n1=127.0.0.1:7400", token="t"
        ),
        lambda label, done, total: shown.append((label, done, total)),
    )
    assert restored.items == len(saved[1])
    assert all(done <= (total or 0) == saved[0].stat().st_size for _, done, total in shown)
    assert revisions_text(restored.revisions).startswith("revision ")


def test_blocking_client_saves_a_backup(cluster: Cluster) -> None:
    file = io.BytesIO()
    with Client(cluster.endpoints) as kv:
        kv.put("a", "1")
        summary = kv.backup(file)
    assert summary.size_bytes == len(file.getvalue())
    assert items_in(file.getvalue())[0].key == b"a"
