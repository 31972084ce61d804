"""The client, the locks and the model of one program, and the operations that its steps share.

Leases are too long to expire in real time. Instead, a step advances the client's clock and revokes
them.
"""

import asyncio
import gc
import os
import random
import sys
import threading
import time
from concurrent.futures import wait
from contextlib import contextmanager, suppress
from contextvars import Context

from kvorum import LeaseNotFound
from kvorum._io.environment import Environment
from kvorum.testing._clients import IsolatedAsyncClient, IsolatedClient
from kvorum_proto.runtime.clock import boot_time
from tests.lock_model.idioms import ACQUIRE_IDIOMS, FENCING_IDIOMS, STATEMENT_IDIOMS
from tests.lock_model.model import PERMITS, Model
from tests.lock_model.remedies import is_documented
from tests.lock_model.runtimes import Tasks, Threads, resolved
from tests.lock_model.violation import Violation, require
from tests.lock_model.writing import keys_by_partition

KINDS = ("lock", "reentrant", "permit", "read_write", "leadership", "job")
TTL = 3000
PATIENCE = 30
"""The seconds after which a step counts as hung."""


class Harness:
    def __init__(self, site, seed):
        self.random = random.Random(seed)
        self.kind = KINDS[seed // 2 % len(KINDS)]
        self.is_lock = self.kind != "job"
        self.is_async = bool(seed % 2)
        self.name = f"model-{seed}"
        self.cluster = site.cluster
        self.operator = site.operator
        self.foreign = site.foreign
        self.patience = site.patience
        self.log = [f"seed {seed}: {self.kind}, {'asyncio' if self.is_async else 'blocking'}"]
        self.model = Model(self.kind)
        self.sharing = self.random.choice((0, 0.7, 1, 1))
        self.shared = {}
        self.keys = keys_by_partition(self.operator, self.name)
        self.key, self.other_key = self.random.sample(self.keys, 2)
        """The key of the balance, and one in the other partition."""
        self.skipped_seconds = 0
        self.leaving = set()
        """The leases of waiters that are about to time out, which the model omits."""
        self.has_unlisted_waiter = False

    @contextmanager
    def connected(self):
        """Open the client. Afterwards, check that it has left nothing behind."""

        class SkippingClient(IsolatedAsyncClient):
            _environment = Environment(clock=lambda: boot_time() + self.skipped_seconds)

        self.operator.put(self.key, "0")
        self.add_job()
        self.foreign.count()  # starts its thread and connects
        with self.operator.watch(self.key):  # opens the connection that a barrier's wait uses
            pass
        threads = set(sys._current_frames())
        descriptors = count_descriptors()
        clients = [SkippingClient(self.cluster.endpoints, timeout=PATIENCE) for _ in range(2)]
        self.requests = clients[0]._caller
        self.clients = [client if self.is_async else IsolatedClient(client) for client in clients]
        self.kv = self.clients[0]
        self.runtime = Tasks() if self.is_async else Threads()
        try:
            yield
            self.close_clients()
            if self.is_async:
                self.until(lambda: len(asyncio.all_tasks(self.runtime.loop)) == 1, "a task remains")
        finally:
            for caller in self.model.callers:
                caller.body.end()
            self.close_clients()
            self.runtime.close()
        self.until(lambda: set(sys._current_frames()) <= threads, "a thread remains")
        self.until(lambda: count_descriptors() <= descriptors, "a descriptor remains")

    def close_clients(self):
        for client in self.clients:
            self.call(client.close)

    def check_queue(self):
        """Wait for the effects of a step, and compare the callers and leases with the model."""
        self.model.settle()
        holders = self.model.holders
        for caller in holders:
            wait([caller.body.entered, caller.done], self.patience, "FIRST_COMPLETED")
        for caller in self.model.queue + self.model.obstructed:
            if caller.done.done():
                caller.done.result()
            require(
                caller in holders or not caller.body.entered.done(), "a caller enters out of turn"
            )
        for caller in holders:
            require(caller.body.entered.done(), "a caller waits for a free lock")
            caller.body.entered.result()
            caller.lease = caller.lease or min(self.unknown_leases(), default=0)
        self.until(lambda: not self.unknown_leases(), "a lease remains")
        require({caller.lease for caller in holders} <= self.leases(), "a held lock was freed")

    # --- Locks ---

    def choose_mode(self):
        return self.random.choice(("read", "write")) if self.kind == "read_write" else "write"

    def choose_lock(self, mode):
        lock = self.new_lock(mode)
        if self.is_lock and self.random.random() < self.sharing:
            return self.shared.setdefault(mode, lock)
        return lock

    def choose_unacquired(self, mode):
        """Like `choose_lock`, for an `acquire()` that must be able to join the queue."""
        lock = self.choose_lock(mode)
        callers = self.model.lost if self.is_exclusive(mode) else self.model.callers
        return self.new_lock(mode) if self.model.acquirer(lock, callers) else lock

    def is_second_acquire(self, lock, mode):
        """Return whether an `acquire()` must raise, because its release would be ambiguous."""
        return not self.is_exclusive(mode) and bool(self.model.acquirer(lock, self.model.callers))

    def is_race_of_acquires(self, idiom, lock, error):
        """Return whether `error` rejects one of the concurrent `acquire()` calls of a permit."""
        is_shared = self.kind == "permit" and lock in self.shared.values()
        return (
            is_shared and idiom not in STATEMENT_IDIOMS and is_documented(error, "second acquire")
        )

    def new_lock(self, mode):
        match self.kind:
            case "permit":
                return self.kv.semaphore(self.name, permits=PERMITS, ttl=TTL).permit()
            case "read_write":
                return getattr(self.kv.read_write_lock(self.name, ttl=TTL), mode)()
            case "leadership":
                return self.kv.election(self.name, ttl=TTL, cancel_on_loss=False).campaign()
            case "job":
                return self.kv.queue(self.name, ttl=TTL, retry_delay=0).take()
        return self.kv.lock(self.name, ttl=TTL, reentrant=self.kind == "reentrant")

    def is_exclusive(self, mode):
        return self.kind not in ("permit", "job") and mode == "write"

    def is_fenced(self, caller):
        """Return whether the lock fences the writes without `holding` in the body of `caller`."""
        return caller.idiom in (*FENCING_IDIOMS, *ACQUIRE_IDIOMS) and self.is_exclusive(caller.mode)

    def add_job(self):
        """Keep exactly one job in the queue, so that its consumers take turns as at a lock."""
        if self.kind == "job":
            jobs = self.operator.queue(self.name)
            require(jobs.size() == 0, "a finished job remains")
            jobs.put("job")

    # --- The cluster's state ---

    def balance(self):
        return int(self.operator.get(self.key).value)

    def tokens(self):
        """Return the lease of each holder and waiter, by its token."""
        return {info.token: info.lease for info in self.operator.locks(self.name)}

    def leases(self):
        return {lease.id for lease in self.operator.leases()}

    def unknown_leases(self):
        return self.leases() - {caller.lease for caller in self.model.queue} - self.leaving

    def find_lease(self, caller):
        def has_arrived():
            return self.unknown_leases() or caller.body.entered.done() or caller.done.done()

        if self.kind == "job" and caller in self.model.waiters:  # it waits without a lease
            self.await_consumers()
            return
        # Continue without a lease, to find what a user would see as a result.
        with suppress(Violation):
            self.until(has_arrived, "")
        caller.lease = min(self.unknown_leases(), default=0)
        self.has_unlisted_waiter |= not caller.lease

    def await_consumers(self):
        jobs, waiters = self.operator.queue(self.name), len(self.model.waiters)
        self.until(lambda: jobs.counts().consumers == waiters, "a consumer is not listed")

    def revoke(self, leases):
        revoke(self.operator, leases)

    # --- Calls ---

    def note(self, detail):
        self.log[-1] += f" {detail}"

    def call(self, function):
        """Return the result of `function` in a thread or task that holds no lock."""

        async def step():
            return await resolved(function())

        return self.finished(self.runtime.run(step)).result()

    def call_unrelated(self, function):
        """Like `call`, but in a new thread or task with an empty context."""
        return self.finished(self.runtime.spawn(Context(), function)).result()

    def call_in(self, caller, step):
        """Return the result of `step(holding)` in the body of `caller`."""
        return self.finished(caller.body.run(step)).result()

    def flush(self):
        """Return when the client has received all earlier responses."""
        self.call(lambda: self.kv.count())

    def finished(self, future):
        require(wait([future], self.patience).done, "a call hangs")
        return future

    def until(self, condition, violation):
        until(condition, violation, self.patience)


def until(condition, violation, patience):
    deadline = time.monotonic() + patience
    while not condition():
        require(time.monotonic() < deadline, violation)
        threading.Event().wait(0.002)


def revoke(operator, leases):
    for lease in leases:
        with suppress(LeaseNotFound):
            operator.revoke_lease(lease)


def count_descriptors():
    gc.collect()  # only the collector can close the sockets of a closed event loop
    return len(os.listdir("/dev/fd"))
