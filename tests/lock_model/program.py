"""Generate a program from a seed, run it, and compare each step with a model of the wait queue.

The model knows neither the idiom of a caller nor whether it shares its lock object, so all must
behave alike. Each step waits for its effects, which makes a seed repeatable. Leases are too long to
expire in real time. Instead, the program advances the client's clock and revokes them.
"""

import asyncio
import contextvars
import gc
import os
import random
import sys
import threading
import time
import warnings
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from kvorum import DeadlineExceeded, InvalidRequest, LeaseLost, LeaseNotFound, LockLost, Unavailable
from kvorum._io.environment import Environment
from kvorum.testing._clients import IsolatedAsyncClient, IsolatedClient
from kvorum_proto.clock import boot_time
from tests.lock_model.idioms import BLOCK_IDIOMS, IDIOMS, JOB_IDIOMS, is_owned, transparent
from tests.lock_model.runtimes import Body, OwnError, Tasks, Threads, resolved

KINDS = ("lock", "reentrant", "permit", "read_write", "leadership", "job")
STEPS = 40
CALLERS_MAX = 5
PERMITS = 2
TTL = 3000
PATIENCE = 30
"""The seconds after which a step counts as hung."""
OUTAGES = (Unavailable, DeadlineExceeded)
OUTAGE_TIMEOUT = 0.5
OUTAGE_CALLERS = 80
"""Enough callers to exceed `PATIENCE` if they fail one after another."""
CROWD = 20


class Violation(AssertionError):
    """The client differs from the model. The program's steps are attached as a note."""


def require(condition, violation):
    if not condition:
        raise Violation(violation)


@dataclass(eq=False)
class Caller:
    """A thread or task of the program, and its state in the model."""

    number: int
    idiom: str
    mode: str
    lock: object
    body: Body
    done: Future
    lease: int = 0
    balance: int | None = None
    """The value that the caller has read under the lock."""

    def __repr__(self):
        return f"caller {self.number}"

    @property
    def is_owner(self):
        """Whether the body runs in the thread or task that acquired the lock."""
        return not self.idiom.endswith("dependency")


class Program:
    def __init__(self, cluster, operator, seed, patience=PATIENCE):
        self.random = random.Random(seed)
        self.kind = KINDS[seed // 2 % len(KINDS)]
        self.is_async = bool(seed % 2)
        self.name = f"model-{seed}"
        self.key = f"balance-{seed}"
        self.cluster = cluster
        self.operator = operator
        self.patience = patience
        self.log = [f"seed {seed}: {self.kind}, {'asyncio' if self.is_async else 'blocking'}"]
        self.sharing = self.random.choice((0, 0.7, 1, 1))
        self.shared = {}
        self.skipped_seconds = 0
        self.queue = []
        """The callers that hold the lock or wait for it, in the order of their requests."""
        self.lost = []
        """The callers that are still in their bodies after losing the lock."""
        self.deposits = 0
        self.has_unlisted_waiter = False

    def check(self):
        """Raise `Violation` if the client breaks an invariant."""
        try:
            with warnings.catch_warnings(record=True) as caught, self.connected():
                warnings.simplefilter("always", UserWarning)
                for _ in range(STEPS):
                    self.step()
                    for warning in caught:
                        is_false = self.name in str(warning.message)
                        require(not is_false, f"a warning is false: {warning.message}")
                self.drain()
                require(self.balance() == self.deposits, "a fenced deposit was lost")
                require(not self.has_unlisted_waiter, "a waiter is not in the cluster's queue")
        except Exception as error:
            error.add_note("\n".join(self.log))
            raise

    @contextmanager
    def connected(self):
        class SkippingClient(IsolatedAsyncClient):
            _environment = Environment(clock=lambda: boot_time() + self.skipped_seconds)

        self.revoke(self.leases())
        self.operator.put(self.key, "0")
        self.add_job()
        threads = set(sys._current_frames())
        descriptors = count_descriptors()
        client = SkippingClient(self.cluster.endpoints, timeout=PATIENCE)
        self.requests = client._caller
        self.kv = client if self.is_async else IsolatedClient(client)
        self.runtime = Tasks() if self.is_async else Threads()
        try:
            yield
            self.call(self.kv.close)
            if self.is_async:
                self.until(lambda: len(asyncio.all_tasks(self.runtime.loop)) == 1, "a task remains")
        finally:
            for caller in self.queue + self.lost:
                caller.body.end()
            self.call(self.kv.close)
            self.runtime.close()
        self.until(lambda: set(sys._current_frames()) <= threads, "a thread remains")
        self.until(lambda: count_descriptors() <= descriptors, "a descriptor remains")

    def step(self):
        holders = self.holders()
        waiters = self.queue[len(holders) :]
        inside = holders + self.lost
        is_lock = self.kind != "job"
        is_idle = not self.queue and not self.lost
        owners = [caller for caller in inside if caller.is_owner]
        # Each row has a weight, a step, and its possible arguments or whether it is possible.
        rows = [
            (8, self.start, len(self.queue + self.lost) < CALLERS_MAX),
            (6, self.finish, inside),
            (5, self.deposit, inside),
            (2, self.inspect, owners),
            (2, self.inspect_target, is_lock and [one for one in inside if one.idiom == "stack"]),
            (3, self.reenter, self.kind == "reentrant" and owners),
            (2, self.break_hold, holders),
            (1, self.await_loss, [caller for caller in self.lost if caller.is_owner]),
            (0.5, self.expire, bool(holders) and len(waiters) <= 1),
            (2, self.try_briefly, is_lock),
            (1, self.release_foreign_block, is_lock and bool(holders)),
            (1, self.cancel, self.is_async and waiters),
            (4, self.interrupt, is_lock and not self.queue),
            (1, self.crowd, is_lock and not self.queue),
            (1, self.decorate_deferred_body, is_lock and not self.is_async and is_idle),
            (0.7, self.restart_loop, self.is_async),
            (0.7, self.abandon_loop, self.is_async and bool(self.queue)),
            (1, self.release_through_executor, self.kind in ("lock", "reentrant") and is_idle),
            (1, self.hold_across_loops, self.is_async and is_lock and is_idle),
            (0.15, self.outage, True),
        ]
        rows = [row for row in rows if row[2]]
        ((_, step, choices),) = self.random.choices(rows, [row[0] for row in rows])
        arguments = [] if choices is True else [self.random.choice(choices)]
        self.log.append(f"{step.__name__} {arguments or ''}")
        step(*arguments)
        self.check_queue()

    # --- The model ---

    def admits(self, mode, ahead):
        if mode == "read":
            return all(caller.mode == "read" for caller in ahead)
        return len(ahead) < (PERMITS if self.kind == "permit" else 1)

    def holders(self):
        queue = self.queue
        return [caller for at, caller in enumerate(queue) if self.admits(caller.mode, queue[:at])]

    def check_queue(self):
        holders = self.holders()
        for caller in holders:
            wait([caller.body.entered, caller.done], self.patience, "FIRST_COMPLETED")
        for caller in self.queue:
            if caller.done.done():
                caller.done.result()
            require(
                caller in holders or not caller.body.entered.done(), "a caller enters out of turn"
            )
        for caller in holders:
            require(caller.body.entered.done(), "a caller waits for a free lock")
            caller.lease = caller.lease or min(self.unknown_leases(), default=0)
        self.until(lambda: not self.unknown_leases(), "a lease remains")
        require({caller.lease for caller in holders} <= self.leases(), "a held lock was freed")

    # --- Steps ---

    def start(self):
        idiom = self.random.choice(JOB_IDIOMS if self.kind == "job" else IDIOMS)
        mode = self.choose_mode()
        lock = self.choose_lock(mode)
        body = self.runtime.new_body()
        done = self.runtime.hold(idiom, lock, body.serve)
        caller = Caller(len(self.log), idiom, mode, lock, body, done)
        self.log[-1] += f"{caller}: {idiom}, {mode}, shared={lock in self.shared.values()}"
        self.queue.append(caller)
        self.find_lease(caller)

    def finish(self, caller):
        own = self.random.choice((None, None, OwnError()))
        is_lost = caller in self.lost
        (self.lost if is_lost else self.queue).remove(caller)
        caller.body.end(own)
        error = self.finished(caller.done).exception()
        if own is None and is_lost and caller.idiom in BLOCK_IDIOMS:
            expected = LeaseLost if self.kind == "job" else LockLost
            require(type(error) is expected, "a block does not report its loss")
        else:
            require(error is own, f"a block ends with {type(error).__name__}")
        if error is None:
            self.add_job()

    def deposit(self, caller):
        """Read the balance, or write the balance that was read in an earlier step."""
        if caller.balance is None:
            caller.balance = self.balance()
            return
        is_exclusive = self.kind != "permit" and caller.mode == "write"

        async def write(holding):
            if is_exclusive:
                await resolved(self.kv.put(self.key, str(caller.balance + 1), holding=holding))
            else:
                await resolved(self.kv.increment(self.key, holding=holding))

        error = self.finished(caller.body.run(write)).exception()
        if caller in self.lost:
            require(isinstance(error, LeaseLost), "a lost holder can write")
        else:
            require(error is None, f"a holder's write fails with {type(error).__name__}")
            self.deposits += 1
            caller.balance += 1

    def inspect(self, caller):
        is_lost = caller in self.lost
        tokens = {info.token: info.lease for info in self.operator.locks(self.name)}

        async def check(lock):
            require(is_lost or not lock.lost.is_set(), "a holder sees the loss of another")
            if self.kind != "job":
                require(is_lost or (lock.held and is_owned(lock)), "a holder does not own its lock")
                expected = None if is_lost else caller.lease
                require(tokens.get(lock.token) == expected, "a caller gets the token of another")

        self.finished(caller.body.run(check)).result()

    def inspect_target(self, caller):
        """Use the target of a block in an unrelated thread."""

        async def identify(lock):
            return lock, lock.token

        target, token = self.finished(caller.body.run(identify)).result()
        require(target.token == token, "a block's helper gets the token of another")

    def reenter(self, caller):
        inner = self.choose_lock(caller.mode)

        async def enter_again(outer):
            token = outer.token
            require(await resolved(inner.acquire()) == token, "a re-entry has another token")
            await resolved(inner.release())

        done = self.finished(caller.body.run(enter_again))
        if not (caller in self.lost and isinstance(done.exception(), LockLost)):
            done.result()

    def break_hold(self, caller):
        if self.kind == "job":
            self.revoke([caller.lease])
        for info in self.operator.locks(self.name):
            if info.lease == caller.lease:
                self.operator.break_lock(self.name, info.token)
        self.queue.remove(caller)
        self.lost.append(caller)

    def await_loss(self, caller):
        async def write_and_wait(lock):
            with suppress(LeaseLost):
                await resolved(self.kv.put(self.key, "-1000", holding=lock))
            await resolved(lock.lost.wait())
            require(lock.remaining == 0, "a lost lock has time remaining")

        self.finished(caller.body.run(write_and_wait)).result()

    def expire(self):
        """Suspend the client's machine for longer than the TTL. A waiter then rejoins."""
        holders = self.holders()
        self.call(lambda: self.kv.count())  # the client has received all earlier responses
        self.skipped_seconds += TTL
        for waiter in self.queue[len(holders) :]:
            self.revoke([waiter.lease] if waiter.lease else [])
            self.find_lease(waiter)
        self.revoke(caller.lease for caller in holders)
        del self.queue[: len(holders)]
        self.lost += holders

    def try_briefly(self):
        mode = self.choose_mode()
        lock = self.choose_lock(mode)
        options = self.random.choice((None, {"blocking": False}, {"timeout": 0}, {"timeout": 0.01}))

        async def attempt():
            try:
                return await resolved(lock.acquire(**options) if options else lock.try_acquire())
            finally:
                if is_owned(lock):
                    await resolved(lock.release())

        is_acquired = bool(self.call(attempt))
        require(is_acquired == self.admits(mode, self.queue), "a try has the wrong result")

    def release_foreign_block(self):
        lock = self.random.choice(self.holders()).lock
        users = [caller for caller in self.queue + self.lost if caller.lock is lock]
        if all(caller.idiom in BLOCK_IDIOMS for caller in users):
            with suppress(InvalidRequest):
                self.call(lock.release)

    def cancel(self, caller):
        caller.done.cancel()
        self.queue.remove(caller)

    def interrupt(self):
        idiom = self.random.choice(("block", "decorator"))
        point = self.random.randrange(1, 250)
        done = self.runtime.interrupt(idiom, self.choose_lock(self.choose_mode()), point)
        require(self.finished(done).result(), "an interrupt is swallowed")
        # The node may not have applied the grant yet, and its revocation follows it.
        self.until(lambda: not self.requests.connections.background_calls, "a call hangs")

    def crowd(self):
        """Let many callers deposit without waiting for each other's steps."""

        async def deposit(holding):
            if self.kind == "permit":
                await resolved(self.kv.increment(self.key, holding=holding))
            else:
                balance = int((await resolved(self.kv.get(self.key))).value)
                await resolved(self.kv.put(self.key, str(balance + 1), holding=holding))

        idioms = self.random.choices(IDIOMS, k=CROWD)
        calls = [self.runtime.hold(idiom, self.choose_lock("write"), deposit) for idiom in idioms]
        for call in calls:
            self.finished(call).result()
        self.deposits += CROWD
        require(self.balance() == self.deposits, "a fenced deposit was lost")

    def decorate_deferred_body(self):
        lock = self.choose_lock("write")

        async def coroutine():
            return lock.held

        def generator():
            yield lock.held

        def enter():
            with lock(contextmanager(generator))() as is_held:
                return is_held

        uses = (
            enter,
            lambda: asyncio.run(lock(transparent(coroutine))()),
            lambda: all(lock(transparent(generator))()),
        )
        with suppress(TypeError):
            require(self.call(self.random.choice(uses)), "a decorated body runs without the lock")

    def restart_loop(self):
        self.drain()
        self.runtime.close()
        self.runtime = Tasks()

    def abandon_loop(self):
        """End `asyncio.run` while callers hold the lock or wait for it, which cancels them all."""
        self.call(lambda: self.kv.count())  # the client has received all earlier responses
        self.runtime.close()
        self.runtime = Tasks()
        self.queue.clear()
        self.lost.clear()

    def release_through_executor(self):
        """Let a lost holder and its successor acquire and release in unrelated threads or tasks."""
        lock = self.new_lock("write")

        def unrelated(function):
            return self.call(lambda: contextvars.Context().run(function))

        self.operator.break_lock(self.name, unrelated(lock.acquire))
        token = unrelated(lock.acquire)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".* has several acquisitions")
            unrelated(lock.release)
        # Either holder may have released, and the other one may still be running.
        require(self.operator.lock(self.name).locked(), "a held lock was freed")
        require(unrelated(lambda: lock.token) != token, "a caller gets the token of another")
        unrelated(lock.release)

    def hold_across_loops(self):
        lock = self.choose_lock("write")

        async def acquire():
            await lock.acquire()
            with suppress(TimeoutError):
                await asyncio.wait_for(lock.lost.wait(), 0.001)

        async def lose():
            waiting = asyncio.create_task(lock.lost.wait())
            await asyncio.sleep(0)
            self.skipped_seconds += TTL / 2  # the renewal is due
            await waiting
            await lock.release()

        self.call(acquire)
        self.runtime.close()
        self.runtime = Tasks()
        self.revoke(self.leases())
        self.call(lose)

    def outage(self):
        """Pause the node. New callers must fail together, and earlier ones are unaffected."""
        (node,) = self.cluster.nodes
        self.call(lambda: self.kv.count())
        self.requests.timeout = OUTAGE_TIMEOUT
        node.pause()
        try:
            idioms = self.random.choices(JOB_IDIOMS, k=OUTAGE_CALLERS)
            calls = [
                self.runtime.hold(idiom, self.choose_lock("write"), resolved) for idiom in idioms
            ]
            require(not wait(calls, self.patience).not_done, "an outage outlasts the deadline")
        finally:
            self.requests.timeout = PATIENCE
            node.resume()
        for call in calls:
            error = call.exception()
            require(isinstance(error, OUTAGES), f"an outage raises {type(error).__name__}")
        # The node now applies the requests that timed out. Their leases would expire.
        self.call(lambda: self.kv.count())
        self.call(lambda: self.kv.increment(self.key, 0))
        self.revoke(self.unknown_leases())

    def drain(self):
        while inside := self.holders() + self.lost:
            self.finish(self.random.choice(inside))
            self.check_queue()

    # --- Helpers ---

    def choose_mode(self):
        return self.random.choice(("read", "write")) if self.kind == "read_write" else "write"

    def choose_lock(self, mode):
        lock = self.new_lock(mode)
        if self.kind != "job" and self.random.random() < self.sharing:
            return self.shared.setdefault(mode, lock)
        return lock

    def new_lock(self, mode):
        match self.kind:
            case "permit":
                return self.kv.semaphore(self.name, permits=PERMITS, ttl=TTL).permit()
            case "read_write":
                return getattr(self.kv.read_write_lock(self.name, ttl=TTL), mode)()
            case "leadership":
                return self.kv.election(self.name, ttl=TTL).campaign()
            case "job":
                return self.kv.queue(self.name, ttl=TTL).take()
        return self.kv.lock(self.name, ttl=TTL, reentrant=self.kind == "reentrant")

    def add_job(self):
        """Keep exactly one job in the queue, so that its consumers take turns as at a lock."""
        if self.kind == "job":
            jobs = self.operator.queue(self.name)
            require(jobs.size() == 0, "a finished job remains")
            jobs.put("job")

    def find_lease(self, caller):
        def has_arrived():
            return self.unknown_leases() or caller.body.entered.done() or caller.done.done()

        # Continue without a lease, to find what a user would see as a result.
        with suppress(Violation):
            self.until(has_arrived, "")
        caller.lease = min(self.unknown_leases(), default=0)
        self.has_unlisted_waiter |= not caller.lease

    def balance(self):
        return int(self.operator.get(self.key).value)

    def leases(self):
        return {lease.id for lease in self.operator.leases()}

    def unknown_leases(self):
        return self.leases() - {caller.lease for caller in self.queue}

    def revoke(self, leases):
        for lease in leases:
            with suppress(LeaseNotFound):
                self.operator.revoke_lease(lease)

    def call(self, function):
        """Return the result of `function` in a thread or task that holds no lock."""

        async def step():
            return await resolved(function())

        return self.finished(self.runtime.run(step)).result()

    def finished(self, future):
        require(wait([future], self.patience).done, "a call hangs")
        return future

    def until(self, condition, violation):
        deadline = time.monotonic() + self.patience
        while not condition():
            require(time.monotonic() < deadline, violation)
            threading.Event().wait(0.002)


def count_descriptors():
    gc.collect()  # only the collector can close the sockets of a closed event loop
    return len(os.listdir("/dev/fd"))
