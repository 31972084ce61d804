"""Generated transactions, compared with a dict. They use only the public API.

A program reads and writes, while a rival client changes its keys. It ends by returning, with its
own exception, or with a time limit that a signal handler raises. ``MODEL_SEEDS=1000:2000`` selects
other seeds.
"""

import _thread
import asyncio
import inspect
import os
import random
import signal
import threading
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

import kvorum
from kvorum.testing import Cluster
from tests.kit.frozen_error import FrozenError

SEEDS = range(*map(int, os.environ.get("MODEL_SEEDS", "0:120").split(":")))
KEYS = (b"a", b"b", b"c", b"d")
STEPS = ("get", "get", "get_many", "scan", "put", "put", "keep_ttl", "delete", "rival", "rival")
OWN_ERRORS = ("error", "frozen error", "ungrouped error")
LIMITS = ("limit", "wrapped limit", "limit and conflict", "limit in codec")
LIMITS_IN_CALLS = ("limit in get", "limit in scan", "caught limit in scan")
HANDLERS = ("function", "partial", "method", "without arguments", "uninstalled")
LONG_SECONDS, SHORT_SECONDS = 60, 0.1


class TimeLimitError(Exception):
    """Like Celery's `SoftTimeLimitExceeded`."""


class OwnError(Exception):
    pass


@dataclass(frozen=True)
class Program:
    form: str
    is_blocking: bool
    is_typed: bool
    protocol: str
    ttls: dict[bytes, int | None]
    """The keys that exist at the start."""
    steps: list[tuple[str, bytes]]
    contended_attempts: int
    ending: str
    handler: str
    outlasts_timeout: bool
    is_cleanup: bool
    """Whether the program runs in the `except` clause for an earlier time limit."""


def generate(seed: int) -> Program:
    generator = random.Random(seed)
    choice = generator.choice
    form, is_blocking = choice(["function", "function", "block"]), generator.random() < 0.7
    ending = choice(("return",) * 4 + OWN_ERRORS + LIMITS + LIMITS_IN_CALLS * is_blocking)
    return Program(
        form=form,
        is_blocking=is_blocking,
        is_typed=choice([False, True]),
        protocol=choice(["2pc", "3pc"]),
        ttls={key: choice([None, 3600]) for key in generator.sample(KEYS, 3)},
        steps=[(choice(STEPS), choice(KEYS)) for _ in range(choice([0, 2, 4, 8]))],
        contended_attempts=choice([1, 2]),
        ending=ending,
        handler=choice(HANDLERS),
        outlasts_timeout=ending not in LIMITS_IN_CALLS and generator.random() < 0.1,
        is_cleanup=generator.random() < 0.2,
    )


async def resolved(result):
    return await result if inspect.isawaitable(result) else result


def run_without_loop(coroutine):
    """Run a coroutine that never suspends, so that both clients can share the programs."""
    with suppress(StopIteration):
        coroutine.send(None)


class Execution:
    """Runs one program, and records what its last attempt did."""

    def __init__(self, program: Program, node, rival: kvorum.Client) -> None:
        self.program, self.node, self.rival = program, node, rival
        self.stored = dict.fromkeys(program.ttls, b"initial")
        self.attempts = 0
        self.reads: list[tuple[bytes, bytes | None]] = []
        self.writes: dict[bytes, bytes | None] = {}
        self.expiring: set[bytes] = set()
        """The keys that this attempt has read with a TTL, or after writing them."""
        self.stored_ttls = {key for key, ttl in program.ttls.items() if ttl}
        self.removed_ttls: set[bytes] = set()
        self.raised: Exception | None = None
        self.limit: Exception | None = None

    def expire(self, *arguments):
        self.limit = TimeLimitError()
        raise self.limit

    def install_handler(self) -> None:
        def function(number, frame):
            self.expire()

        def without_arguments(number, frame):
            del number, frame
            self.expire()

        def uninstalled(number, frame):
            signal.signal(number, signal.SIG_IGN)
            self.expire()

        handlers = function, partial(self.expire, 1), self.expire, without_arguments, uninstalled
        signal.signal(signal.SIGUSR1, handlers[HANDLERS.index(self.program.handler)])

    def signal_now(self, value=None) -> None:
        self.install_handler()
        signal.raise_signal(signal.SIGUSR1)

    @contextmanager
    def signal_during_outage(self):
        def send(thread):
            threading.Event().wait(0.02)
            signal.pthread_kill(thread, signal.SIGUSR1)

        self.install_handler()
        self.node.pause()
        try:
            _thread.start_new_thread(send, (threading.get_ident(),))
            yield
            threading.Event().wait(LONG_SECONDS)  # the node responded before it stopped
        finally:
            self.node.resume()

    def observe(self, key: bytes, item) -> None:
        value = None if item is None else item.value
        if key in self.writes:
            assert value == self.writes[key], "a read missed the transaction's own write"
            if value is not None:
                self.expiring.add(key)
            return
        self.reads.append((key, value))
        if item is not None and item.lease:
            self.expiring.add(key)

    async def step(self, t, kind: str, key: bytes, value: bytes) -> None:
        match kind:
            case "get":
                self.observe(key, await resolved(t.get(key)))
            case "get_many":
                for name, item in (await resolved(t.get_many([key, KEYS[0]]))).items():
                    self.observe(name, item)
            case "scan":
                scan = t.scan(key, "e")
                items = list(scan) if self.program.is_blocking else [one async for one in scan]
                found = {item.key: item for item in items}
                for name in KEYS[KEYS.index(key) :]:
                    self.observe(name, found.get(name))
            case "put":
                t.put(key, value, keep_ttl=False if key in self.expiring else None)
                self.writes[key] = value
                self.removed_ttls.add(key)
            case "keep_ttl":
                t.put(key, value, keep_ttl=True)
                self.writes[key] = value
            case "delete":
                t.delete(key)
                self.writes[key] = None
                self.expiring.discard(key)
                self.removed_ttls.add(key)
            case "rival" if self.attempts <= self.program.contended_attempts:
                self.rival.put(key, value)
                self.stored[key] = value
                self.stored_ttls.discard(key)

    def end(self, t) -> None:
        match self.program.ending:
            case "error" | "frozen error" as ending:
                self.raised = OwnError() if ending == "error" else FrozenError()
                raise self.raised
            case "ungrouped error":
                self.raised = OwnError()
                try:
                    raise ExceptionGroup("tasks", [self.raised])
                except ExceptionGroup:
                    raise self.raised from None
            case "limit":
                self.signal_now()
            case "wrapped limit" | "limit and conflict" as ending:
                try:
                    self.signal_now()
                except TimeLimitError as limit:
                    self.limit = OwnError() if ending == "wrapped limit" else kvorum.Locked("busy")
                    raise self.limit from limit
            case "limit in codec":
                typed = self.rival.typed(kvorum.Codec(bytes, self.signal_now))
                _ = typed.get(min(self.stored)).value
            case "limit in get":
                with self.signal_during_outage():
                    t.get("unused")
            case "limit in scan":
                with self.signal_during_outage():
                    list(t.scan(prefix="unused"))
            case "caught limit in scan":
                with suppress(TimeLimitError), self.signal_during_outage():
                    list(t.scan(prefix="unused"))
                self.limit = None

    async def attempt(self, t) -> None:
        self.attempts += 1
        if self.limit is not None:
            return  # a limit fires only once, and `check` reports that it was swallowed
        self.reads, self.writes, self.expiring, self.raised = [], {}, set(), None
        self.removed_ttls = set()
        for number, (kind, key) in enumerate(self.program.steps):
            await self.step(t, kind, key, b"%d.%d" % (self.attempts, number))
        if self.program.outlasts_timeout:
            threading.Event().wait(SHORT_SECONDS)
        self.end(t)

    async def transact(self, kv) -> Exception | None:
        program = self.program
        if program.is_typed:
            kv = kv.typed(kvorum.Codec(bytes, bytes))
        timeout = SHORT_SECONDS if program.outlasts_timeout else LONG_SECONDS
        options = {"protocol": program.protocol, "timeout": timeout}
        try:
            match program.form, program.is_blocking:
                case "function", True:
                    kv.run_transaction(lambda t: run_without_loop(self.attempt(t)), **options)
                case "function", False:
                    await kv.run_transaction(self.attempt, **options)
                case "block", True:
                    with kv.transaction(**options) as t:
                        await self.attempt(t)
                case "block", False:
                    async with kv.transaction(**options) as t:
                        await self.attempt(t)
        except Exception as error:  # noqa: BLE001 - `check` validates it
            return error
        return None

    async def run(self, kv) -> None:
        await resolved(kv.count())  # connects
        try:
            if self.program.is_cleanup:
                self.signal_now()
        except TimeLimitError:
            self.limit = None
            error = await self.transact(kv)
        else:
            error = await self.transact(kv)
        self.check(error)

    def check(self, error: Exception | None) -> None:
        program = self.program
        are_reads_valid = all(self.stored.get(key) == value for key, value in self.reads)
        if self.limit is not None:
            assert error is self.limit, f"the time limit became {error!r}"
        elif self.raised is not None and program.form == "block":
            assert error is self.raised, f"the block's exception became {error!r}"
        elif error is self.raised:
            assert are_reads_valid, "the outcome depends on stale reads"
        else:
            assert type(error).__name__ in kvorum.__all__, f"the caller got {error!r}"
            may_conflict = program.form == "block" and "rival" in dict(program.steps)
            is_conflict = may_conflict and isinstance(error, kvorum.Conflict)
            assert is_conflict or program.outlasts_timeout, f"the caller got {error!r}"

        committed = {key: value for key, value in (self.stored | self.writes).items() if value}
        found = self.rival.run_transaction(lambda t: {one.key: one.value for one in t.scan()})
        if isinstance(error, kvorum.UnknownOutcome):
            assert found in (committed, self.stored)
        else:
            assert found == (committed if error is None else self.stored)
            ttls = self.stored_ttls - self.removed_ttls if error is None else self.stored_ttls
            assert {one.key for one in self.rival.scan() if one.lease} == ttls


@pytest.fixture(scope="module")
def own_cluster():
    previous = signal.getsignal(signal.SIGUSR1)
    with Cluster(nodes=1, partitions=3) as cluster:
        yield cluster
    signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.rotated(after=40)
def test_generated_transaction_agrees_with_model(own_cluster, seed):
    program = generate(seed)
    print(program)
    options = {"namespace": f"seed{seed}", "timeout": LONG_SECONDS}

    async def run_with_async_client():
        async with own_cluster.async_client(**options) as kv:
            await execution.run(kv)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    descriptors = len(list(Path("/dev/fd").iterdir()))
    with own_cluster.client(**options) as rival:
        for key, ttl in program.ttls.items():
            rival.put(key, "initial", ttl=ttl)
        execution = Execution(program, own_cluster.nodes[0], rival)
        if program.is_blocking:
            with own_cluster.client(**options) as kv:
                run_without_loop(execution.run(kv))
        else:
            asyncio.run(run_with_async_client())
        rival.delete_range(KEYS[0], "e")
    assert len(list(Path("/dev/fd").iterdir())) <= descriptors
