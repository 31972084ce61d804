"""The procedures of docs/operate/upgrades.md, from the previous release, under checked load."""

import asyncio
import contextlib
import json
import os
import random
import re
import signal
import subprocess
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

import pytest

import kvorum
from kvorum import AsyncClient, GroupStatus, Item, Transport, Unavailable
from kvorum_cli.exits import Exit
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.storage.rows import ROWS_FORMAT
from tests.integration.support.history import History, working
from tests.integration.support.released import (
    PREVIOUS,
    installed,
    raise_level,
    wait_for_level,
)
from tests.integration.upgrades import upgrade_load
from tests.integration.upgrades.load_process import LoadProcess, load_process
from tests.integration.upgrades.upgrade_load import ACCOUNTS, LARGE, number_in
from tests.kit.cluster import (
    POLL_SECONDS_MAX,
    Cluster,
    NodeProcess,
    eventually,
    python_path,
    run_program,
    running_cluster,
)
from tests.kit.fork_server import KVORUM
from tests.kit.shell import KVORUM as CLI

pytestmark = pytest.mark.timeout(900)

CATALOG = 0
GROUPS = (CATALOG, 1, 2)
HOLD_AFTER_SECONDS = 5.0
OPTIONS = (
    *("--partitions", "2"),
    # The log is short, so that a stopped node soon needs a snapshot.
    *("--checkpoint-entries", "40", "--log-tail-entries", "10", "--log-retention-bytes", "0"),
    # The test chooses the leaders.
    *("--preferred-leader-wait-ms", "3600000"),
)


async def check_shared_keys(kv: AsyncClient, loads: Iterable[LoadProcess]) -> None:
    """Stop the loads, and check that each acknowledged write took effect exactly once."""
    swapped, locked, balances = [], [], Counter[str]()
    for load in loads:
        load.input.close()
        report = json.loads(await load.line())
        swapped += report["swapped"]
        locked += report["locked"]
        balances.update(report["balances"])
    assert sorted(swapped) == list(range(1, number_in(await kv.get("swapped")) + 1))
    numbers, tokens = zip(*sorted(locked), strict=True)
    assert list(numbers) == list(range(1, number_in(await kv.get("locked")) + 1))
    assert list(tokens) == sorted(set(tokens)), "fencing tokens must increase"
    for key in ACCOUNTS:
        assert number_in(await kv.get(key)) == balances[key]


class Archive:
    """A set of large test values that the background load never overwrites.

    Each value therefore stays in the storage format of the release that wrote it.
    """

    def __init__(self, kv: AsyncClient) -> None:
        self._kv = kv
        self._random = random.Random(0)
        self.values: dict[bytes, bytes] = {}

    async def put(self, key: bytes, size: int) -> None:
        value = self._random.randbytes(size)
        previous = (await self._kv.put(key, value, previous=True)).previous
        assert (previous and previous.value) == self.values.get(key)
        self.values[key] = value

    async def add(self, name: bytes) -> None:
        for number, size in enumerate([1024, LARGE, 12 * LARGE] * 4):
            await self.put(b"archive/%b/%02d" % (name, number), size)

    async def check(self) -> list[Item]:
        """Assert that get, count and scan agree with ``self.values``, and return the items read."""
        kv, keys = self._kv, sorted(self.values)
        items = [item async for item in kv.scan(prefix="archive/")]
        assert [(item.key, item.value) for item in items] == sorted(self.values.items())
        assert [await kv.get(key) for key in keys] == items
        assert await kv.count(prefix="archive/") == len(keys)
        assert [item.key async for item in kv.scan(prefix="archive/", keys_only=True)] == keys
        return items

    async def change(self) -> None:
        """Overwrite or delete three quarters of the values, and check that their history stays."""
        kv, items = self._kv, await self.check()
        for item in items[0::4]:
            await self.put(item.key, 2 * LARGE)
        for item in items[1::4]:
            await self.put(item.key, 10)
        for item in items[2::4]:
            assert (await kv.delete(item.key, previous=True)).previous == item
            del self.values[item.key]
        for item in items:
            assert await kv.get(item.key, revision=item.mod_revision) == item
        for item in items[::4] + items[2::4]:
            async with kv.watch(item.key, from_revision=item.mod_revision, previous=True) as watch:
                assert (await anext(watch)).item == (await anext(watch)).previous == item
        await self.check()


@dataclass
class Operator:
    """Performs the steps of the manual with the CLI, and checks the cluster between them."""

    cluster: Cluster
    kv: AsyncClient
    loads: list[LoadProcess]
    history: History

    async def attempt(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        options = ("--endpoints", self.cluster.endpoints, "--timeout", "30")
        return await asyncio.to_thread(run_program, KVORUM, *options, *arguments)

    async def run(self, *arguments: str, code: int = 0) -> str:
        done = await self.attempt(*arguments)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    async def catch_up(self, condition: Callable[[], Awaitable[bool]], description: str) -> None:
        """Wait for a condition that needs current followers. Hold the load if that takes long.

        A node reads a gRPC stream that it dialled one message at a time, in every release. Without
        spare CPU time it can stay seconds behind the majority for as long as the load runs.
        """
        deadline = time.monotonic() + HOLD_AFTER_SECONDS
        while time.monotonic() < deadline:
            if await condition():
                return
            await asyncio.sleep(POLL_SECONDS_MAX)
        self.tell_loads("hold")
        self.history.may_grow.clear()
        try:
            await eventually(condition, description)
        finally:
            self.tell_loads("resume")
            self.history.may_grow.set()

    def tell_loads(self, command: str) -> None:
        for load in self.loads:
            load.input.write(f"{command}\n".encode())

    async def verify(self) -> None:
        """Compare the replicas until all three have responded in each group."""
        groups = await self.groups(self.cluster.nodes[0])

        async def are_equal() -> bool:
            done = await self.attempt("verify")
            print(done.stdout + done.stderr)  # pytest shows this if the wait times out
            assert done.returncode != Exit.CONFLICT, done.stdout + done.stderr
            return len(re.findall(r"(?m): equal \(\w+\)$", done.stdout)) == len(groups)

        await self.catch_up(are_equal, "all replicas report equal states")

    async def wait_until_healthy(self) -> None:
        async def is_healthy() -> bool:
            done = await self.attempt("status")
            lags = re.findall(r"(?m)^n\d .* (\d+|-) +[\d.]+ [kMG]?B +healthy$", done.stdout)
            return len(lags) == 3 and all(lag == "-" or int(lag) < 100 for lag in lags)

        await self.catch_up(is_healthy, "'kvorum status' shows every node as healthy")

    async def expect_progress(self) -> None:
        """Wait until every workload of every client has completed new requests."""
        target = self.history.acknowledged + 10
        self.tell_loads("progress")
        for load in self.loads:
            assert await load.line() == "ok"

        async def is_reached() -> bool:
            assert not self.history.errors, "no request may fail during an upgrade"
            return self.history.acknowledged >= target

        await eventually(is_reached, "the recorded clients make progress")

    async def groups(self, node: NodeProcess) -> dict[int, GroupStatus]:
        return {one.group: one for one in (await self.kv.status(node.address)).groups}

    async def lead(self, node: NodeProcess, groups: Iterable[int] = GROUPS) -> None:
        """Make `node` the leader of `groups`."""

        async def transfer(group: int) -> None:
            with contextlib.suppress(Unavailable):  # the leader changed meanwhile
                await self.kv.transfer_leadership(group, node.name)

        async def is_leader() -> bool:
            found = await self.groups(node)
            missing = [group for group in groups if found[group].role != "leader"]
            await asyncio.gather(*map(transfer, missing))
            return not missing

        await self.catch_up(is_leader, f"{node.name} leads")

    async def stop(self, node: NodeProcess) -> None:
        node.signal(signal.SIGTERM)
        assert await asyncio.to_thread(node.wait) == 0, node.log[-2000:]

    async def start(self, node: NodeProcess, modules: Path | None) -> None:
        """Start `node` with `modules` (None for the current code), and wait until it is healthy."""
        node.modules = modules
        node.start()

        async def responds() -> bool:
            assert node.running, node.log[-2000:]
            return await self.cluster.status(node) is not None

        await eventually(responds, f"{node.name} responds")
        await self.wait_until_healthy()

    async def start_from_snapshots(self, node: NodeProcess, modules: Path | None) -> None:
        """Start `node` once the other nodes have compacted the entries that it lacks."""
        others = [other for other in self.cluster.nodes if other is not node]
        await self.lead(others[0])
        last_indexes = {
            group: one.log_last for group, one in (await self.groups(others[0])).items()
        }
        # An election adds an entry to the idle catalog. Either node may be its leader by now.
        for other in others:
            await self.lead(other, [CATALOG])

        async def is_compacted() -> bool:
            await self.expect_progress()
            found = [one for other in others for one in (await self.groups(other)).values()]
            return all(one.log_first > last_indexes[one.group] + 1 for one in found)

        await eventually(is_compacted, "the logs are compacted")
        offset = len(node.log)
        await self.start(node, modules)

        async def are_installed() -> bool:
            installed = re.findall(r"snapshot installed.* group=(\d+)", node.log[offset:])
            return set(map(int, installed)) == set(GROUPS)

        await eventually(are_installed, f"{node.name} has installed a snapshot of each group")

    async def roll(self, modules: Path | None, version: str) -> None:
        """Restart the nodes one at a time with the release `version`.

        Each node serves as leader just before and just after its own restart. The first node
        recovers from snapshots that its peers send, and the others from their own data directories.
        """
        await self.wait_until_healthy()
        for node in self.cluster.nodes:
            is_first = node is self.cluster.nodes[0]
            await self.lead(node)
            await self.expect_progress()
            await self.stop(node)
            await (self.start_from_snapshots if is_first else self.start)(node, modules)
            assert (await self.kv.status(node.address)).version == version
            await self.lead(node)
            await self.expect_progress()
            await self.verify()

    async def raise_level(self, before: int) -> None:
        hint = f"feature level {before}; every member supports {FEATURE_LEVEL}: "

        async def is_offered() -> bool:
            return (await self.run("cluster", "level")).startswith(hint)

        await eventually(is_offered, "'kvorum cluster level' offers the new level")
        raised = await self.run("cluster", "level", str(FEATURE_LEVEL))
        assert raised == f"feature level {FEATURE_LEVEL}\n"
        await self.expect_progress()

    async def expect_level_rejected(self, level: int) -> None:
        async def is_reported() -> bool:
            members = await self.kv.members()
            return all(member.supported_level == level for member in members)

        await eventually(is_reported, f"all members report level {level}")
        error = await self.run("cluster", "level", str(FEATURE_LEVEL), code=Exit.REFUSED)
        assert re.search(rf"n\d supports level {level} only", error)


async def expect_old_release_to_exit(node: NodeProcess, old: Path) -> None:
    offset = len(node.log)
    node.modules = old
    node.start()
    assert await asyncio.to_thread(node.wait) == 1, node.log[offset:]
    last_line = node.log[offset:].splitlines()[-1]
    reason = rf".*state.* has format {ROWS_FORMAT}, .*upgrade.*"
    assert re.fullmatch(f"kvorum-server: {reason}", last_line)
    assert not list(node.data.glob("quarantine-*"))
    node.modules = None


@contextlib.asynccontextmanager
async def under_load(cluster: Cluster, old: Path) -> AsyncIterator[Operator]:
    """Run the old and the current client library during the block, then check their results."""
    history = History()
    async with (
        cluster.client() as kv,
        load_process(upgrade_load, old, cluster.endpoints, "old") as old_load,
        load_process(upgrade_load, None, cluster.endpoints, "new", cluster.transport) as new_load,
        working([cluster.client(), cluster.client()], history, pause=0.1),
    ):
        assert await old_load.line() == PREVIOUS.version
        assert await new_load.line() == kvorum.__version__
        operator = Operator(cluster, kv, [old_load, new_load], history)
        yield operator
        await operator.expect_progress()
        await check_shared_keys(kv, operator.loads)
        await operator.verify()
    assert not history.errors, "no request may fail during an upgrade"
    history.check()


@pytest.mark.parametrize(("consensus", "transport"), [("raft", "frames"), ("paxos", "grpc")])
@pytest.mark.rotated(after=1)
async def test_upgrade_rollback_and_new_level_under_load_lose_nothing(
    consensus: str, transport: Transport, tmp_path: Path
) -> None:
    old = installed(PREVIOUS)
    options = ["--consensus", consensus, "--peer-transport", transport, *OPTIONS]
    cluster = Cluster(tmp_path, options=options)
    cluster.transport = transport
    for node in cluster.nodes:
        node.modules = old
    try:
        cluster.start()
        await cluster.ready()
        async with under_load(cluster, old) as operator:
            archive = Archive(operator.kv)
            await archive.add(b"old")
            await operator.run("backup", "save", str(tmp_path / "before.kvb"))
            await operator.roll(None, kvorum.__version__)
            await archive.add(b"upgraded")
            await operator.roll(old, PREVIOUS.version)
            await archive.check()
            await operator.expect_level_rejected(PREVIOUS.level)
            await operator.roll(None, kvorum.__version__)
            await operator.raise_level(PREVIOUS.level)
            await archive.add(b"raised")
            await archive.change()

            await operator.verify()  # also ensures that every replica has the new rows
            node = cluster.nodes[1]
            await operator.stop(node)
            await expect_old_release_to_exit(node, old)
            await operator.start_from_snapshots(node, None)
            await operator.lead(node)
            await archive.check()
    finally:
        cluster.end()


async def test_old_release_rejects_data_of_new_level_but_restores_earlier_backup(
    tmp_path: Path,
) -> None:
    """After the feature level is raised, the old release must refuse to start on the node's data.

    The test kills the other nodes first, so that the refusal cannot be caused by new log entries.
    """
    old, backup = installed(PREVIOUS), tmp_path / "before.kvb"
    cluster = Cluster(tmp_path)
    node = cluster.nodes[0]
    try:
        node.start("--initial-level", str(PREVIOUS.level))
        cluster.start()
        await cluster.ready()
        await wait_for_level(cluster, PREVIOUS.level)
        async with cluster.client() as kv:
            archive, operator = Archive(kv), Operator(cluster, kv, [], History())
            await archive.add(b"before")
            await operator.run("backup", "save", str(backup))
            saved = dict(archive.values)
            await raise_level(cluster, FEATURE_LEVEL)
            await archive.change()
            revision = (await kv.put("last", bytes(LARGE))).revision

            async def is_applied() -> bool:
                groups = await operator.groups(node)
                level = (await kv.status(node.address)).level
                return level == FEATURE_LEVEL and groups[1].revision >= revision

            await eventually(is_applied, f"{node.name} has applied the writes")
            for other in cluster.nodes[1:]:
                other.kill()
            await operator.stop(node)
            await expect_old_release_to_exit(node, old)
            cluster.start()
            await operator.wait_until_healthy()
            await operator.verify()
    finally:
        cluster.end()
    assert await restore_with(old, backup, tmp_path / "restored") == saved


async def test_previous_release_restores_a_current_backup_of_its_level(tmp_path: Path) -> None:
    backup = tmp_path / "current.kvb"
    options = ("--initial-level", str(PREVIOUS.level))
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:
        archive = Archive(kv)
        await archive.add(b"current")
        await Operator(cluster, kv, [], History()).run("backup", "save", str(backup))
    assert await restore_with(installed(PREVIOUS), backup, tmp_path / "restored") == archive.values


async def restore_with(old: Path, backup: Path, directory: Path) -> dict[bytes, bytes]:
    """Restore `backup` and start a node, both with the old release.

    Return the keys and values that this node has under ``archive/``.
    """
    restored = Cluster(directory, 1)
    (node,) = restored.nodes
    restore = ["backup", "restore", str(backup), "--data", str(node.data), "--name", node.name]
    restore += ["--initial-cluster", restored.initial, "--token", "rollback", "--replicas", "1"]
    restore += ["--revision-min", "1"]
    environment = os.environ | {"PYTHONPATH": python_path(old)}
    await asyncio.to_thread(subprocess.run, [*CLI, *restore], env=environment, check=True)
    node.modules = old
    try:
        restored.start()
        async with restored.client() as kv:
            return {item.key: item.value async for item in kv.scan(prefix="archive/")}
    finally:
        restored.end()
