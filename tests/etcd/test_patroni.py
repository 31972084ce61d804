"""Three Patroni members with PostgreSQL, on a three-node cluster."""

import asyncio
import contextlib
import json
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import aiohttp
import pytest

from kvorum import AsyncClient
from tests.etcd.python_clients import SYSTEM_PYTHON, require_packages, require_postgresql
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, free_ports, running_cluster

SETTINGS = {
    "ttl": 20,  # Patroni's minimum
    "loop_wait": 1,
    "retry_timeout": 9,
    "postgresql": {"use_pg_rewind": True, "parameters": {"fsync": "off", "shared_buffers": "8MB"}},
}
STEP_SECONDS_MAX = 120
POLL_SECONDS = 0.3
NOBODY = pwd.getpwnam("nobody")
UNPRIVILEGED = (
    {"user": NOBODY.pw_uid, "group": NOBODY.pw_gid, "extra_groups": []} if os.getuid() == 0 else {}
)
"""Arguments for ``Popen``, because PostgreSQL does not run as root."""


class Member:
    """One Patroni process and its PostgreSQL server."""

    def __init__(self, name: str, home: Path, logs: Path, cluster: Cluster) -> None:
        self.name = name
        self._home, self._data, self._log = home, home / name, logs / f"{name}.log"
        self._programs = require_postgresql()
        self._port, api_port = free_ports(2)
        api, address = f"127.0.0.1:{api_port}", f"127.0.0.1:{self._port}"
        self.url = f"http://{api}"
        self._process: subprocess.Popen[bytes] | None = None
        config = {
            "scope": "test",
            "name": name,
            "etcd3": {"hosts": cluster.endpoints.split(",")},
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": SETTINGS, "initdb": ["data-checksums", "no-sync"]},
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self._data),
                "bin_dir": str(self._programs),
                "pgpass": str(home / f"{name}.pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres", "password": "secret"},
                    "replication": {"username": "replicator", "password": "secret"},
                },
                "pg_hba": [f"host {one} all 127.0.0.1/32 md5" for one in ("all", "replication")],
                "parameters": {"unix_socket_directories": ""},
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
            },
        }
        self._config = home / f"{name}.yml"
        self._config.write_text(json.dumps(config))
        self._config.chmod(0o644)

    def start(self) -> None:
        environment = {"PATH": os.defpath, "HOME": str(self._home), "PYTHONPATH": "packages"}
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [SYSTEM_PYTHON, "-m", "patroni", self._config],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._home,
                env=environment,
                start_new_session=True,
                **UNPRIVILEGED,
            )

    async def crash(self) -> None:
        """Stop Patroni and PostgreSQL without a shutdown, as a power failure would."""
        if self._process is None:
            return
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._process = None
        # PostgreSQL runs in a session of its own.
        command = [self._programs / "pg_ctl", "stop", "--mode=immediate", "-D", self._data]
        await asyncio.to_thread(
            subprocess.run, command, capture_output=True, cwd=self._home, **UNPRIVILEGED
        )

    async def sql(self, statement: str) -> str | None:
        """Return the output of `statement`, or None if it fails or the server is down."""
        server = f"postgresql://postgres:secret@127.0.0.1:{self._port}?connect_timeout=10"
        command = [self._programs / "psql", "-XAtq", "-c", statement, server]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        return None if done.returncode else done.stdout.strip()

    async def is_primary(self) -> bool:
        return await self.sql("SELECT pg_is_in_recovery()") == "f"


class Database:
    """A PostgreSQL cluster managed by Patroni.

    While :meth:`wait_until` polls, it also asserts that there is at most one primary.
    """

    def __init__(self, members: list[Member], http: aiohttp.ClientSession) -> None:
        self.members = members
        self.http = http
        self.primary: Member | None = None
        self._rows = 0

    async def wait_until(self, condition: Callable[[], Awaitable[bool]], description: str) -> None:
        deadline = time.monotonic() + STEP_SECONDS_MAX
        while True:
            primaries = [one for one in self.members if await one.is_primary()]
            # The role may have moved between two queries, so the first one is repeated.
            assert len(primaries) < 2 or not await primaries[0].is_primary(), "two primaries"
            self.primary = primaries[-1] if primaries else None
            if await condition():
                return
            assert time.monotonic() < deadline, f"timed out waiting until {description}"
            await asyncio.sleep(POLL_SECONDS)

    async def status(self, member: Member) -> dict:
        with contextlib.suppress(aiohttp.ClientError):
            async with self.http.get(f"{member.url}/patroni") as response:
                return await response.json()
        return {}

    async def replicates(self, members: list[Member]) -> Member:
        """Wait until one of `members` is the primary and the others stream from it. Then check
        that all of them have a new row and every earlier one. Return the primary.
        """

        async def are_streaming() -> bool:
            query = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'"
            states = [(await self.status(one)).get("state") for one in members]
            return (
                self.primary in members
                and set(states) == {"running"}
                and await self.primary.sql(f"{query} AND application_name ~ '^pg[0-9]'")
                == str(len(members) - 1)
            )

        async def have_all_rows() -> bool:
            counts = {await one.sql("SELECT count(*) FROM log") for one in members}
            return counts == {str(self._rows)}

        await self.wait_until(are_streaming, "the replicas stream from a primary")
        primary, self._rows = self.primary, self._rows + 1
        insert = "CREATE TABLE IF NOT EXISTS log (n int); INSERT INTO log VALUES (1)"
        assert await primary.sql(insert) is not None
        await self.wait_until(have_all_rows, "every member has every row")
        return primary

    async def all_renew_their_leases(self, kv: AsyncClient) -> None:
        """Wait until the lease of every member lasts longer than it could without a renewal."""
        leases = [(await kv.get(f"/service/test/members/{one.name}")).lease for one in self.members]
        lease_expiry = time.monotonic() + SETTINGS["ttl"]

        async def are_renewed() -> bool:
            now = time.monotonic()
            remaining = [(await kv.lease_info(lease)).remaining for lease in leases]
            return now + min(remaining) > lease_expiry + 2

        await self.wait_until(are_renewed, "every member has renewed its lease")


@contextlib.asynccontextmanager
async def running_database(cluster: Cluster, logs: Path) -> AsyncIterator[Database]:
    # The unprivileged user may be unable to read the repository and pytest's directories.
    with tempfile.TemporaryDirectory(prefix="kvorum-patroni-", dir="/tmp") as directory:
        home = Path(directory)
        shutil.copytree(require_packages(), home / "packages")
        if UNPRIVILEGED:
            for path in (home, *home.rglob("*")):
                os.chown(path, NOBODY.pw_uid, NOBODY.pw_gid)
        members = [Member(f"pg{number}", home, logs, cluster) for number in (1, 2, 3)]
        async with contextlib.AsyncExitStack() as stack:
            for member in members:
                stack.push_async_callback(member.crash)
                member.start()
            timeout = aiohttp.ClientTimeout(WAIT_TIMEOUT_SECONDS)
            http = await stack.enter_async_context(aiohttp.ClientSession(timeout=timeout))
            yield Database(members, http)


async def check_loss_of_each_node(cluster: Cluster, database: Database) -> None:
    """The primary keeps its role, and never restarts, while any one node is down."""
    primary = await database.replicates(database.members)
    started_at = await primary.sql("SELECT pg_postmaster_start_time()")
    leader = await cluster.leader()
    for node in sorted(cluster.nodes, key=lambda one: one is not leader):
        node.kill()
        async with cluster.client() as kv:
            await database.all_renew_their_leases(kv)
        assert await database.replicates(database.members) is primary
        node.start()

        async def has_rejoined(node=node) -> bool:
            with contextlib.suppress(aiohttp.ClientError):
                async with database.http.get(f"http://{node.address}/health") as response:
                    return response.status == 200
            return False

        await database.wait_until(has_rejoined, f"{node.name} has rejoined")
    assert await primary.sql("SELECT pg_postmaster_start_time()") == started_at


async def check_failover(database: Database) -> None:
    """A replica takes over when the primary's lease expires, and the old primary follows it."""
    old = await database.replicates(database.members)
    await old.crash()
    new = await database.replicates([one for one in database.members if one is not old])
    old.start()
    assert await database.replicates(database.members) is new


async def check_loss_of_quorum(cluster: Cluster, database: Database) -> None:
    """The primary demotes itself while it cannot renew its lease."""

    async def has_no_primary() -> bool:
        return database.primary is None

    for node in cluster.nodes[:2]:
        node.kill()
    await database.wait_until(has_no_primary, "the primary has demoted itself")
    cluster.start()
    await database.replicates(database.members)


@pytest.mark.timeout(600)
async def test_patroni_has_one_primary_through_failures(tmp_path):
    require_packages(), require_postgresql()
    async with (
        running_cluster(tmp_path) as cluster,
        running_database(cluster, tmp_path) as database,
        cluster.client() as kv,
    ):
        primary = await database.replicates(database.members)
        assert (await kv.get("/service/test/leader")).value.decode() == primary.name
        await check_loss_of_each_node(cluster, database)
        await check_failover(database)
        await check_loss_of_quorum(cluster, database)
