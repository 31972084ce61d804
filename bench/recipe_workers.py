"""The client processes of the benchmark ``recipes``. Each workload is a method."""

import logging
import random
import time
from multiprocessing.connection import Connection

from bench.load import VALUE_BYTES
from kvorum import BlockingTransaction, Client

ACCOUNTS = [f"/account{number}" for number in range(200)]
KEY, SHARED, HELD = "/key", "/shared", "/held"
VALUE = bytes(VALUE_BYTES)
TIMEOUT_SECONDS = 60
FENCE_TTL_SECONDS = 600


class Kvorum:
    """The workloads with the blocking client. Worker 0 creates the data and holds a lock."""

    def __init__(self, endpoints: str, number: int) -> None:
        self._kv = kv = Client(endpoints, timeout=TIMEOUT_SECONDS)
        self._own, self._counter, self._jobs = f"/own{number}", kv.counter("n"), kv.queue("jobs")
        self._fence = kv.lock(f"/fence{number}", ttl=FENCE_TTL_SECONDS)
        self._fence.acquire()
        if number == 0:
            kv.put_many(dict.fromkeys([KEY, *ACCOUNTS], "0"))
            self._held = kv.lock(HELD)
            self._held.acquire()

    def get(self) -> None:
        self._kv.get(KEY)

    def put(self) -> None:
        self._kv.put(KEY, VALUE)

    def fenced(self) -> None:
        self._kv.put(KEY, VALUE, holding=self._fence)

    def lock(self, name: str = "") -> None:
        with self._kv.lock(name or self._own):
            pass

    def contended(self) -> None:
        self.lock(SHARED)

    def failed_try(self) -> None:
        assert not self._kv.lock(HELD).acquire(blocking=False)

    def counter(self) -> None:
        self._counter.add(1)

    def transfer(self) -> None:
        amounts = _random_transfer()

        def move(transaction: BlockingTransaction) -> None:
            for key, amount in amounts.items():
                transaction.put(key, str(int(transaction.get(key).value) + amount))

        self._kv.run_transaction(move)

    def queue(self) -> None:
        self._jobs.put(VALUE)
        with self._jobs.take():
            pass


class ZooKeeper:
    """The same workloads with kazoo."""

    def __init__(self, endpoints: str, number: int) -> None:
        from kazoo.client import KazooClient  # only .venv-bench has it

        logging.getLogger("kazoo").setLevel(logging.ERROR)  # it connects while the nodes start
        # By default, a counter waits 100 ms after a conflict.
        retry = {"max_tries": -1, "delay": 0.001, "max_delay": 0.05}
        self._zk = zk = KazooClient(endpoints, command_retry=retry)
        zk.start(TIMEOUT_SECONDS)
        self._own, self._counter = f"/own{number}", zk.Counter("/n")
        self._jobs = zk.LockingQueue("/jobs")
        if number == 0:
            for path in (KEY, *ACCOUNTS):
                zk.create(path, b"0")
            zk.Lock(HELD).acquire()

    def get(self) -> None:
        self._zk.sync_async(KEY)  # kvorum's reads are never stale
        self._zk.get(KEY)

    def put(self) -> None:
        self._zk.set(KEY, VALUE)

    def lock(self, name: str = "") -> None:
        with self._zk.Lock(name or self._own):
            pass

    def contended(self) -> None:
        self.lock(SHARED)

    def failed_try(self) -> None:
        assert not self._zk.Lock(HELD).acquire(blocking=False)

    def counter(self) -> None:
        self._counter += 1

    def transfer(self) -> None:
        amounts, has_conflict = _random_transfer(), True
        while has_conflict:
            transaction = self._zk.transaction()
            for path, amount in amounts.items():
                value, stat = self._zk.get(path)
                transaction.set_data(path, b"%d" % (int(value) + amount), stat.version)
            has_conflict = any(isinstance(one, Exception) for one in transaction.commit())

    def queue(self) -> None:
        self._jobs.put(VALUE)
        assert self._jobs.get(TIMEOUT_SECONDS)
        assert self._jobs.consume()


def _random_transfer() -> dict[str, int]:
    return dict(zip(random.sample(ACCOUNTS, 2), (-1, 1), strict=True))


def serve(kind: type[Kvorum | ZooKeeper], endpoints: str, number: int, pipe: Connection) -> None:
    """Run each workload that `pipe` names. Respond with its latencies and CPU time in seconds."""
    workloads = kind(endpoints, number)
    pipe.send("ready")
    while True:
        name, deadline = pipe.recv()
        call, latencies, cpu_before = getattr(workloads, name), [], time.process_time()
        while (started := time.monotonic()) < deadline or not latencies:
            call()
            latencies.append(time.monotonic() - started)
        pipe.send((latencies, time.process_time() - cpu_before))
