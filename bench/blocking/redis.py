"""A Redis primary with two replicas, and the workloads with redis-py and hiredis.

All servers use ``appendfsync always``. Each write is followed by a ``WAIT`` for one replica, in the
same round trip.
"""

import secrets
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from bench.blocking import data
from bench.blocking.workers import Servers
from tests.kit.cluster import eventually, free_ports
from tests.kit.server_process import ServerProcess, until_listening

NAME = "Redis"
DEBIAN_PACKAGE = "redis-server"
LIBRARY = "redis"

PROGRAM = "redis-server"
REPLICAS = 2
OPTIONS = (
    *("--bind", "127.0.0.1"),
    *("--appendonly", "yes"),
    *("--appendfsync", "always"),
    *("--save", ""),
    *("--repl-diskless-sync-delay", "0"),
)
RELEASE = """
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
return redis.call('DEL', KEYS[1])
"""
FENCED_SET = """
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[2], ARGV[2])
return 1
"""
SWAP_BOTH = """
local old = redis.call('MGET', KEYS[1], KEYS[2])
if old[1] ~= ARGV[1] or old[2] ~= ARGV[2] then return 0 end
redis.call('MSET', KEYS[1], ARGV[3], KEYS[2], ARGV[4])
return 1
"""
JOBS = "jobs"
WAIT_TIMEOUT_MS = 1000 * data.TIMEOUT_SECONDS


def is_installed() -> bool:
    """Return whether the server can be started."""
    return shutil.which(PROGRAM) is not None


async def start(directory: Path, stack: ExitStack) -> Servers:
    """Start the servers, which run until `stack` exits, and wait for the replicas."""
    from redis import Redis

    ports = free_ports(1 + REPLICAS)
    pids = []
    for port in ports:
        home = directory / f"redis{port}"
        home.mkdir()
        command = [PROGRAM, *OPTIONS, "--port", str(port), "--dir", str(home)]
        if port != ports[0]:
            command += ["--replicaof", "127.0.0.1", str(ports[0])]
        server = stack.enter_context(ServerProcess(home.name, command, home / "output").started())
        await until_listening(f"127.0.0.1:{port}")
        pids.append(server.pid)

    async def has_replicas() -> bool:
        client.set("ready", "yes")
        return client.wait(REPLICAS, timeout=100) == REPLICAS

    primary = f"redis://127.0.0.1:{ports[0]}"
    with Redis.from_url(primary) as client:
        await eventually(has_replicas, "Redis's replicas acknowledge writes")
    return Servers(primary, tuple(pids))


class Workloads:
    """The workloads of one worker.

    ``WAIT`` covers the writes of its connection. A client with one thread has only one connection.
    """

    def __init__(self, endpoints: str, worker: int) -> None:
        from redis import Redis

        self._redis = Redis.from_url(endpoints, socket_timeout=data.TIMEOUT_SECONDS)
        self._own_lock = data.own_lock(worker)
        self._balance = data.BALANCES[worker]
        self._claimed = f"claimed{worker}"
        self._release = self._redis.script_load(RELEASE)
        self._fenced_set = self._redis.script_load(FENCED_SET)
        self._swap_both = self._redis.script_load(SWAP_BOTH)
        if worker == 0:
            self._redis.mset(dict.fromkeys([data.KEY, *data.ACCOUNTS, *data.BALANCES], 0))
            self._try_acquire(data.HELD_LOCK, data.HELD_TTL_SECONDS)

    def get(self) -> None:
        self._redis.get(data.KEY)

    def put(self) -> None:
        self._write("SET", data.KEY, data.VALUE)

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
            balance = int(self._redis.get(self._balance))
            keys = (self._own_lock, self._balance)
            assert self._write("EVALSHA", self._fenced_set, len(keys), *keys, token, balance + 1)

    def counter(self) -> None:
        self._write("INCR", data.COUNTER)

    def transfer(self) -> None:
        amounts = data.random_transfer()
        # WATCH and MULTI would take four round trips with redis-py, and this takes two.
        while True:
            old = [int(balance) for balance in self._redis.mget(list(amounts))]
            new = [balance + amount for balance, amount in zip(old, amounts.values(), strict=True)]
            if self._write("EVALSHA", self._swap_both, len(amounts), *amounts, *old, *new):
                return

    def queue(self) -> None:
        self._write("LPUSH", JOBS, data.VALUE)
        job = self._write("LMOVE", JOBS, self._claimed, "RIGHT", "LEFT")
        assert self._write("LREM", self._claimed, 1, job) == 1

    def _write(self, *command: object) -> Any:
        """Run `command`, and return its result after a replica has acknowledged it."""
        pipeline = self._redis.pipeline(transaction=False)
        pipeline.execute_command(*command)
        pipeline.wait(1, WAIT_TIMEOUT_MS)
        result, replicas = pipeline.execute()
        assert replicas, "no replica acknowledged the write"
        return result

    def _try_acquire(self, name: str, ttl: int = data.LOCK_TTL_SECONDS) -> str | None:
        """Return the token that identifies the holder, or None if the lock is held."""
        token = secrets.token_hex()
        return token if self._write("SET", name, token, "NX", "EX", ttl) else None

    @contextmanager
    def _locked(self, name: str) -> Iterator[str]:
        while (token := self._try_acquire(name)) is None:
            time.sleep(data.LOCK_POLL_SECONDS)
        yield token
        assert self._write("EVALSHA", self._release, 1, name, token)
