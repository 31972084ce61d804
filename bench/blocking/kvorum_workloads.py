"""The workloads with kvorum's blocking client.

Only the API of release 0.5 is used, so that this release can be the baseline.
"""

import random
from functools import cached_property

from bench.blocking import data
from kvorum import BlockingTransaction, Client

FENCE_TTL_SECONDS = 600
TAGS_MAX = 1000
PERMITS = 2


class Workloads:
    """The workloads of one worker."""

    def __init__(self, endpoints: str, worker: int) -> None:
        self._kv = Client(endpoints, timeout=data.TIMEOUT_SECONDS)
        self._own_lock = data.own_lock(worker)
        self._balance = data.BALANCES[worker]
        self._counter = self._kv.counter(data.COUNTER)
        self._jobs = self._kv.queue("jobs")
        self._fence = self._kv.lock(f"/fence{worker}", ttl=FENCE_TTL_SECONDS)
        self._fence.acquire()
        if worker == 0:
            self._kv.put_many(dict.fromkeys([data.KEY, *data.ACCOUNTS, *data.BALANCES], "0"))
            self._held = self._kv.lock(data.HELD_LOCK)
            self._held.acquire()

    def get(self) -> None:
        self._kv.get(data.KEY)

    def put(self) -> None:
        self._kv.put(data.KEY, data.VALUE)

    def fenced(self) -> None:
        self._kv.put(data.KEY, data.VALUE, holding=self._fence)

    def lock(self) -> None:
        with self._kv.lock(self._own_lock):
            pass

    def contended(self) -> None:
        with self._kv.lock(data.SHARED_LOCK):
            pass

    def permits(self) -> None:
        with self._kv.semaphore(data.SHARED_LOCK, permits=PERMITS).permit():
            pass

    def readers(self) -> None:
        """Acquire a read-write lock, in a quarter of the calls for writing."""
        lock = self._kv.read_write_lock(data.SHARED_LOCK)
        with lock.write() if random.random() < 0.25 else lock.read():
            pass

    def failed_try(self) -> None:
        assert not self._kv.lock(data.HELD_LOCK).acquire(blocking=False)

    def update(self) -> None:
        self._update(self._own_lock, self._balance)

    def across(self) -> None:
        """Run `update` with the lock and the key in different partitions."""
        self._update(*self._separated_lock_and_key)

    def _update(self, name: str, key: str) -> None:
        with self._kv.lock(name) as lock:
            balance = int(self._kv.get(key).value)
            self._kv.put(key, str(balance + 1), holding=lock)

    @cached_property
    def _separated_lock_and_key(self) -> tuple[str, str]:
        # The tags determine the partitions, whichever keys the lock stores under its name.
        name = "{" + self._own_lock + "}"
        home = self._kv.partition_of(name).group
        for tag in range(TAGS_MAX):
            key = "{" + f"{self._balance}/{tag}" + "}"
            if self._kv.partition_of(key).group != home:
                self._kv.put(key, "0")
                return name, key
        raise AssertionError("this workload needs a cluster with several partitions")

    def counter(self) -> None:
        self._counter.add(1)

    def transfer(self) -> None:
        amounts = data.random_transfer()

        def move(transaction: BlockingTransaction) -> None:
            for key, amount in amounts.items():
                balance = int(transaction.get(key).value)
                transaction.put(key, str(balance + amount))

        self._kv.run_transaction(move)

    def queue(self) -> None:
        self._jobs.put(data.VALUE)
        with self._jobs.take():
            pass
