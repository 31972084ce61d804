"""All disks are lost after transfers during which the follower, leaders and the store were killed.

Each of 20 times is merged into a backup. ARCHIVE_CLUSTERS=20 also starts a cluster from every one.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import time

import pytest

from kvorum import KvorumError, PermissionDenied
from kvorum._archive.clusters import locate
from kvorum._archive.errors import ArchiveError
from kvorum._archive.lookup import time_text
from kvorum._archive.state import archived_state
from kvorum_proto.text.times import from_microseconds
from tests.integration.support.archive import contents, now_us
from tests.kit.cluster import LONG_TTL, WAIT_TIMEOUT_SECONDS, NodeProcess, run_program
from tests.kit.fork_server import KVORUM
from tests.kit.guarded import PASSWORD, GuardedCluster, guarded_cluster
from tests.kit.s3_server import ACCESS_KEY, SECRET_KEY, S3Server

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ACCOUNTS, BALANCE, TIMES = 12, 100, 20
CLUSTERS = int(os.environ.get("ARCHIVE_CLUSTERS", "1"))
PARTITIONS = ("--partitions", "4")


class Mount:
    """A directory that can disappear, with the interface of `S3Server`."""

    def __init__(self, directory):
        self._link, self._disk = directory / "mount", directory / "disk"
        self._disk.mkdir()
        self.url, self.environment = str(self._link), {}
        self.start()

    def start(self):
        self._link.symlink_to(self._disk)

    def kill(self):
        self._link.unlink()


@pytest.fixture(params=["directory", "s3"])
def store(request, tmp_path, monkeypatch):
    is_s3 = request.param == "s3"
    with S3Server(tmp_path / "s3") if is_s3 else contextlib.nullcontext(Mount(tmp_path)) as one:
        for name, value in one.environment.items():
            monkeypatch.setenv(name, value)
        yield one


class Bank:
    """Each transfer also writes a receipt, so that a state can be recomputed."""

    def __init__(self):
        self.started, self.acknowledged = {}, {}

    async def transfer_forever(self, kv, protocol, seed):
        chance = random.Random(seed)
        for number in itertools.count():
            source, target = chance.sample(range(ACCOUNTS), 2)
            receipt = f"receipt/{seed}/{number}/{source}/{target}".encode()
            self.started[receipt] = now_us()
            with contextlib.suppress(KvorumError):
                async with kv.transaction(protocol=protocol) as tx:
                    for account, amount in ((source, -1), (target, 1)):
                        item = await tx.get(f"account/{account}")
                        tx.put(item.key, str(int(item.value) + amount))
                    tx.put(receipt, "")
                self.acknowledged[receipt] = now_us()
            await asyncio.sleep(0.1)

    def check(self, items, time_us):
        receipts = {key for key in items if key.startswith(b"receipt/")}
        assert receipts >= {key for key, at in self.acknowledged.items() if at <= time_us}
        assert all(self.started[key] <= time_us for key in receipts)
        expected = [BALANCE] * ACCOUNTS
        for *_, source, target in (key.split(b"/") for key in receipts):
            expected[int(source)] -= 1
            expected[int(target)] += 1
        assert [int(items[b"account/%d" % n].value) for n in range(ACCOUNTS)] == expected


@contextlib.contextmanager
def following(cluster, archive, log):
    login = ["--endpoints", cluster.endpoints, "--tls-ca", cluster.ca, "--user", "backup"]
    arguments = ["backup", "follow", archive, "--interval", "1s", "--timeout", "30", *login]
    environment = os.environ | {"KVORUM_PASSWORD": PASSWORD}
    process = NodeProcess.fork_server.start(KVORUM, arguments, environment, output=log)
    try:
        yield process
    finally:
        process.send_signal(signal.SIGKILL)
        process.wait(WAIT_TIMEOUT_SECONDS)


async def until(condition, log):
    deadline = time.monotonic() + 3 * WAIT_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(ArchiveError):
            if await asyncio.to_thread(condition):
                return
        await asyncio.sleep(0.3)
    raise AssertionError(log.read_text())


async def run_faults(cluster, store, archive, bank, log):
    """Return the times that the archive must cover, one after each fault."""
    times = []

    async def progress():
        count = len(bank.acknowledged)
        await until(lambda: len(bank.acknowledged) >= count + 10, log)
        times.append(now_us())
        await until(lambda: locate(archive, None)[1].time_us > times[-1], log)

    async def kill_leader(group):
        (await cluster.leader(group)).kill()
        await progress()
        cluster.start()

    with following(cluster, archive, log):
        await until(lambda: locate(archive, None), log)
        await progress()
        await kill_leader(1)
        await progress()
    with following(cluster, archive, log):
        await progress()
        store.kill()
        await until(lambda: "cannot access" in log.read_text(), log)
        await asyncio.to_thread(store.start)
        await progress()
        with following(cluster, archive, log):
            await kill_leader(3)
    return times


async def check_cluster(directory, archive, bank, time_us, token):
    cluster = GuardedCluster(directory, 1, options=PARTITIONS)
    done = run_program(
        *(KVORUM, "backup", "restore", archive, "--to", time_text(time_us)),
        *("--data", str(cluster.nodes[0].data), "--name", "n1", "--token", "t"),
        *("--initial-cluster", cluster.initial, "--revision-min", str(now_us())),
    )
    assert done.returncode == 0, done.stderr
    try:
        cluster.start()
        async with cluster.client() as kv, cluster.client_of("team") as team:
            bank.check({item.key: item async for item in kv.scan(prefix="")}, time_us)
            async with kv.lock("job", ttl=LONG_TTL) as lock:
                assert lock.token > token
            with pytest.raises(PermissionDenied):
                await team.get("account/0")
    finally:
        cluster.end()


@pytest.mark.rotated(after=1)
async def test_restores_have_all_acknowledged_transfers(store, tmp_path):
    archive, bank, log = f"{store.url}/prod", Bank(), tmp_path / "follower.log"
    async with (
        guarded_cluster(tmp_path / "old", options=PARTITIONS) as cluster,
        cluster.client() as kv,
        asyncio.TaskGroup() as tasks,
    ):
        for account in range(ACCOUNTS):
            await kv.put(f"account/{account}", str(BALANCE))
        protocols = enumerate(("2pc", "2pc", "3pc"))
        work = [tasks.create_task(bank.transfer_forever(kv, one, n)) for n, one in protocols]
        first, *_, last = await run_faults(cluster, store, archive, bank, log)
        for task in work:
            task.cancel()
        async with kv.lock("job", ttl=LONG_TTL) as lock:
            token = lock.token
    for node in cluster.nodes:
        shutil.rmtree(node.data)

    inspected = run_program(KVORUM, "backup", "inspect", archive, "--output", "json")
    (report,) = json.loads(inspected.stdout)["clusters"]
    assert (report["problems"], report["gaps"]) == ([], [])
    assert not [one for one in (PASSWORD, ACCESS_KEY, SECRET_KEY) if one in log.read_text()]
    # Most random times have no commit in progress, so half are just before an acknowledgement.
    chance = random.Random(0)
    ends = [at for at in bank.acknowledged.values() if first + 5000 < at < last]
    times = [chance.randrange(first, last) for _ in range(TIMES // 2)]
    times += [chance.choice(ends) - chance.choice((0, 1000, 5000)) for _ in range(TIMES // 2)]
    for number, time_us in enumerate(times):
        with archived_state(archive, from_microseconds(time_us), print) as state:
            bank.check(contents(state.file)[1], time_us)
        if number < CLUSTERS:
            await check_cluster(tmp_path / f"new{number}", archive, bank, time_us, token)
