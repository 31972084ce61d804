"""A PostgreSQL primary with two standbys, and the workloads with psycopg.

A commit returns after the primary and one standby have synced it. A lock is a row with an expiry
and a fencing token, because advisory locks are not replicated.
"""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.blocking import data
from bench.blocking.workers import Servers
from tests.kit.cluster import eventually, free_ports

NAME = "PostgreSQL"
DEBIAN_PACKAGE = "postgresql"
LIBRARY = "psycopg"

DEBIAN_RELEASES = Path("/usr/lib/postgresql")
USER = "postgres"
STANDBYS = 2
CONFIGURATION = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
synchronous_commit = on
synchronous_standby_names = 'ANY 1 (*)'
# The tables of locks and jobs look empty to the planner, but a scan would read their dead rows.
enable_seqscan = off
"""
SCHEMA = """
CREATE TABLE items (key text PRIMARY KEY, number bigint NOT NULL DEFAULT 0, value bytea);
CREATE TABLE locks (name text PRIMARY KEY, token bigserial, expires timestamptz NOT NULL);
CREATE TABLE jobs (id bigserial PRIMARY KEY, value bytea);
"""
ACQUIRE = """
INSERT INTO locks (name, expires)
SELECT %(name)s, now() + make_interval(secs => %(ttl)s)
WHERE NOT EXISTS (SELECT FROM locks WHERE name = %(name)s AND expires > now())
ON CONFLICT (name) DO UPDATE SET token = excluded.token, expires = excluded.expires
WHERE locks.expires <= now()
RETURNING token
"""
"""With NOT EXISTS, a failed attempt writes nothing, so it does not wait for a standby."""
FENCED_UPDATE = """
UPDATE items SET number = %s
WHERE key = %s AND EXISTS (SELECT FROM locks WHERE name = %s AND token = %s FOR SHARE)
"""
TAKE = """
DELETE FROM jobs
WHERE id = (SELECT id FROM jobs ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED)
RETURNING value
"""


def is_installed() -> bool:
    """Return whether the server can be started."""
    return _programs() is not None


def _programs() -> Path | None:
    """Return the directory of the server's programs. Debian does not add it to PATH."""
    if initdb := shutil.which("initdb"):
        return Path(initdb).resolve().parent
    found = sorted(DEBIAN_RELEASES.glob("*/bin/initdb"))
    return found[-1].parent if found else None


async def start(directory: Path, stack: ExitStack) -> Servers:
    """Start the servers, which run until `stack` exits, and wait for the standbys."""
    import psycopg

    programs = _programs()
    assert programs is not None
    home = directory / "postgresql"
    home.mkdir()
    # PostgreSQL does not run as root.
    owner = USER if os.geteuid() == 0 else None
    if owner is not None:
        directory.chmod(0o711)
        shutil.chown(home, owner)

    def run(program: str, *arguments: str) -> None:
        command = [programs / program, *arguments]
        subprocess.run(command, user=owner, cwd=home, stdout=subprocess.DEVNULL, check=True)

    def start_server(name: str, port: int) -> int:
        run("pg_ctl", "start", "--pgdata", name, "--log", f"{name}.log", "-o", f"-p {port}")
        stack.callback(run, "pg_ctl", "stop", "--pgdata", name, "--mode", "immediate")
        return int((home / name / "postmaster.pid").read_text().split()[0])

    primary_port, *standby_ports = free_ports(1 + STANDBYS)
    primary = f"postgresql://{USER}@127.0.0.1:{primary_port}"
    run("initdb", "--auth", "trust", "--username", USER, "--no-locale", "-E", "UTF8", "primary")
    with (home / "primary" / "postgresql.conf").open("a") as file:
        file.write(CONFIGURATION)
    pids = [start_server("primary", primary_port)]
    for port in standby_ports:
        name = f"standby{port}"
        options = ("--write-recovery-conf", "--checkpoint", "fast", "--pgdata", name)
        run("pg_basebackup", "--dbname", primary, *options)
        pids.append(start_server(name, port))

    async def has_standbys() -> bool:
        query = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
        return connection.execute(query).fetchone() == (STANDBYS,)

    with psycopg.connect(primary, autocommit=True) as connection:
        await eventually(has_standbys, "PostgreSQL's standbys are synchronous")
    return Servers(primary, tuple(pids))


class Workloads:
    """The workloads of one worker. psycopg prepares a statement after its fifth execution."""

    def __init__(self, endpoints: str, worker: int) -> None:
        import psycopg

        self._connection = psycopg.connect(endpoints, autocommit=True)
        self._execute = self._connection.cursor().execute
        self._own_lock = data.own_lock(worker)
        self._balance = data.BALANCES[worker]
        if worker == 0:
            self._execute(SCHEMA)
            keys = [data.KEY, data.COUNTER, *data.ACCOUNTS, *data.BALANCES]
            self._execute("INSERT INTO items (key) SELECT unnest(%s::text[])", [keys])
            self._try_acquire(data.HELD_LOCK, data.HELD_TTL_SECONDS)

    def get(self) -> None:
        self._execute("SELECT value FROM items WHERE key = %s", [data.KEY]).fetchone()

    def put(self) -> None:
        self._execute("UPDATE items SET value = %s WHERE key = %s", [data.VALUE, data.KEY])

    def lock(self) -> None:
        with self._locked(self._own_lock):
            pass

    def contended(self) -> None:
        with self._locked(data.SHARED_LOCK):
            pass

    def failed_try(self) -> None:
        assert self._try_acquire(data.HELD_LOCK) is None

    def update(self) -> None:
        with self._locked(self._own_lock) as token:
            query = "SELECT number FROM items WHERE key = %s"
            (balance,) = self._execute(query, [self._balance]).fetchone()
            arguments = [balance + 1, self._balance, self._own_lock, token]
            assert self._execute(FENCED_UPDATE, arguments).rowcount == 1

    def counter(self) -> None:
        statement = "UPDATE items SET number = number + 1 WHERE key = %s RETURNING number"
        self._execute(statement, [data.COUNTER]).fetchone()

    def transfer(self) -> None:
        amounts = data.random_transfer()
        # The order of the row locks prevents deadlocks.
        query = "SELECT key, number FROM items WHERE key IN (%s, %s) ORDER BY key FOR UPDATE"
        statement = """
            UPDATE items SET number = new.number
            FROM (VALUES (%s, %s::bigint), (%s, %s::bigint)) AS new (key, number)
            WHERE items.key = new.key
        """
        with self._connection.transaction():
            arguments = []
            for key, balance in self._execute(query, list(amounts)).fetchall():
                arguments += [key, balance + amounts[key]]
            self._execute(statement, arguments)

    def queue(self) -> None:
        self._execute("INSERT INTO jobs (value) VALUES (%s)", [data.VALUE])
        # The transaction is the claim: if the worker crashes, the rollback restores the job.
        with self._connection.transaction():
            while self._execute(TAKE).fetchone() is None:
                continue  # other workers have taken the jobs in this statement's snapshot

    def _try_acquire(self, name: str, ttl: int = data.LOCK_TTL_SECONDS) -> int | None:
        """Return the fencing token, or None if the lock is held."""
        row = self._execute(ACQUIRE, {"name": name, "ttl": ttl}).fetchone()
        return None if row is None else row[0]

    @contextmanager
    def _locked(self, name: str) -> Iterator[int]:
        while (token := self._try_acquire(name)) is None:
            time.sleep(data.LOCK_POLL_SECONDS)
        yield token
        released = self._execute("DELETE FROM locks WHERE name = %s AND token = %s", [name, token])
        assert released.rowcount == 1
