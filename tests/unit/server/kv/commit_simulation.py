"""A seeded simulation of two-phase and three-phase commit, with Raft groups but without nodes.

Each group is a real state machine with its own clock. A client runs one transaction and may die
between any two messages. The simulation injects these faults:

- A client's command arrives late or never. It arrives at most once, as a session guarantees.
- As the only exception, a suspended client may resend its commit or abort command much later.
- A request between groups arrives late, never or several times.
- A group changes its leader. It forgets its requests in flight and may reload its stored state.

After the faults stop, all live clients continue. The groups must then agree on the outcome of every
transaction, and that outcome must match any that was reported to the client. No lock may remain,
and no group may still be waiting for another to confirm an outcome.

A run takes milliseconds, so ``test_commit_protocols.py`` can try thousands of interleavings. The
simulator in ``tests/simulator`` does the same with nodes, networks and the real client library.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import (
    STALE_SEQUENCE,
    Operation,
    Put,
    Result,
    Submission,
    TransactionId,
    TransactionPart,
)
from kvorum_server.config.options import Config
from kvorum_server.state_machine import DeferredRequest
from tests.unit.server.kv.kv_harness import Harness

GROUPS = (1, 2, 3)
CONFIG = Config(
    transaction_patience_ms=100,
    transaction_ms_max=100_000,
    transaction_outcome_retention_ms=1000,
)
LIFETIME = 1500
FOREVER = 10**9
"""A transaction deadline, in milliseconds, far beyond the allowed maximum. The groups must reject
it, or the transaction's locks could remain long after its client has died.
"""
GREEDY_EVERY = 10
"""In one of every GREEDY_EVERY runs, a client uses FOREVER as its transaction deadline."""
CROWDED_EVERY = 3
"""In one of this many runs, ``transactions_max`` is so low that groups omit abort notifications."""
SUSPENDED_MAX = 10_000
"""Milliseconds of log time; much longer than the retention of outcomes."""
FAULT_FREE_ROUNDS = 5000
COUNTER = b"n"
CLAIM = b"claim"

ResultCallback = Callable[[Result], None]


class Disagreement(AssertionError):
    """A violation of the commit protocol's guarantees."""


@dataclass(frozen=True, slots=True)
class Message:
    """A command in flight; ``on_result`` delivers the result to its sender."""

    group: int
    command: Submission
    on_result: ResultCallback
    is_deduplicated: bool
    """True for client commands, whose duplicates a session would filter out."""


@dataclass(slots=True)
class Client:
    """A simulated client that runs one transaction, which writes in every group."""

    number: bytes
    three_phases: bool
    not_after: int
    increments_counter: bool
    minimum: int | None
    """A bound makes the lock of the increment exclusive."""
    claim_group: int
    """The group in which the client writes the key CLAIM, or 0 if it does not write that key."""
    scans: bool
    alive: bool = True
    reported_outcome: bool | None = None
    """The outcome reported to the application, or None if there was none."""
    waits_for: int = 0
    failed: bool = False
    outcome_is_forgotten: bool = False
    identity: TransactionId = field(init=False)

    def __post_init__(self) -> None:
        """Use the first group as the primary, which decides the outcome."""
        self.identity = TransactionId(
            number=self.number, primary=GROUPS[0], not_after=self.not_after
        )

    def request_excessive_deadline(self) -> None:
        """Request a deadline beyond the limit."""
        self.identity.not_after = FOREVER

    @property
    def key(self) -> bytes:
        """The key that this client writes in every group."""
        return b"written by " + self.number

    def part(self, group: int) -> TransactionPart:
        """Return this client's reads and writes in `group`.

        Every client writes `self.key`. Some also increment the key COUNTER or write the key CLAIM.
        CLAIM may exist in at most one group, so a client that writes it reads it in every group.
        """
        part = TransactionPart(writes=[Operation(put=Put(key=self.key, value=self.number))])
        if self.increments_counter:
            part.writes.add(increment=wire.Increment(key=COUNTER, by=1, minimum=self.minimum))
        if self.claim_group:
            if self.scans:
                part.scans.append(wire.RangeRead(key=CLAIM, range_end=CLAIM + b"~", revision=1))
            else:
                part.reads.append(wire.KeyRead(key=CLAIM))
            if self.claim_group == group:
                part.writes.append(Operation(put=Put(key=CLAIM, value=self.number)))
        return part


def _group(group: int, seed: int) -> Harness:
    if seed % CROWDED_EVERY:
        return Harness(CONFIG, group=group)
    limit = random.Random(seed).randint(1, 3)
    return Harness(replace(CONFIG, transactions_max=limit), group=group)


class CommitSimulation:
    """One simulation run. A test may replace ``groups`` with faulty ones before ``run``."""

    def __init__(self, seed: int, *, three_phases: bool) -> None:
        self.generator = random.Random(seed)
        self.groups = {group: _group(group, seed) for group in GROUPS}
        self.messages: list[Message] = []
        self.in_flight: dict[int, set[bytes]] = {group: set() for group in GROUPS}
        self.claims = self.generator.random() < 0.5
        self.scans = self.generator.random() < 0.5
        self.injects_faults = self.generator.random() < 0.7
        """Whether faults are injected. If not, only the order of messages is random."""
        self.delivery_probability = self.generator.uniform(0.2, 0.6)
        """The probability that a step delivers a message."""
        self.clients = [self._client(b"%016d" % n, three_phases) for n in range(3)]
        if seed % GREEDY_EVERY == 0:
            self.clients[0].request_excessive_deadline()
        self.suspended: list[Callable[[], None]] = []
        """The next actions of suspended clients."""
        self.faults_stopped = False
        self.counted = dict.fromkeys(GROUPS, 0)
        """The number of non-transactional increments per group."""

    def _client(self, number: bytes, three_phases: bool) -> Client:
        return Client(
            number,
            three_phases,
            self.generator.randrange(LIFETIME // 3, LIFETIME),
            increments_counter=not self.claims and self.generator.random() < 0.5,
            minimum=self.generator.choice((None, 0)),
            claim_group=self.generator.choice(GROUPS) if self.claims else 0,
            scans=self.scans,
        )

    def run(self) -> None:
        """Run with faults, then without, and check the result."""
        begin = list(self.clients)
        for _ in range(self.generator.randrange(20, 150)):
            if begin and self.generator.random() < 0.2:
                self._begin(begin.pop())
            self._step()
        for client in self.clients:
            client.alive &= not self.injects_faults or self.generator.random() < 0.5
        self.faults_stopped = True
        for _ in range(FAULT_FREE_ROUNDS):
            self._step()
            if not self.messages and not any(self._open()):
                if not self.suspended:
                    break
                self._resume()
        self._check()

    # --- Steps ---

    def _step(self) -> None:
        """Perform one random step."""
        draw = self.generator.random
        group = self.generator.choice(GROUPS)
        if draw() < self.delivery_probability and self.messages:
            self._deliver(self.messages.pop(self.generator.randrange(len(self.messages))))
        elif draw() < 0.5:
            self._run_deferred_requests(group)
        elif not self.injects_faults and not self.faults_stopped:
            return
        elif draw() < 0.4:
            # An idle leader proposes nothing, so the time takes effect with the next entry.
            self.groups[group].stamp += self.generator.randrange(400)
        elif draw() < 0.6:
            self.in_flight[group].clear()
            if draw() < 0.5:
                self.groups[group].restart()
        elif draw() < 0.6:
            self._increment_directly(group)
        elif not self.faults_stopped:
            self.generator.choice(self.clients).alive = False

    def _resume(self) -> None:
        """Advance time in all groups, then resume one suspended client."""
        for group, harness in self.groups.items():
            harness.stamp += self.generator.randrange(SUSPENDED_MAX)
            self._run_deferred_requests(group)
        self.suspended.pop()()

    def _increment_directly(self, group: int) -> None:
        """Increment the counter outside any transaction."""
        increment = Submission(increment=wire.Increment(key=COUNTER, by=1))
        if not self.groups[group].do(increment).HasField("error"):
            self.counted[group] += 1

    def _deliver(self, message: Message) -> None:
        is_lost = self.injects_faults and not self.faults_stopped and self.generator.random() < 0.15
        if is_lost:
            return
        if not message.is_deduplicated and self.generator.random() < 0.2:
            self.messages.append(message)
        result = self.groups[message.group].do(message.command)
        if self.faults_stopped or self.generator.random() < 0.9:
            message.on_result(result)

    def _run_deferred_requests(self, group: int) -> None:
        """Do the work of a group's leader for one tick."""
        harness, in_flight = self.groups[group], self.in_flight[group]
        for forget in harness.machine.maintenance(harness.stamp):
            harness.do(forget)
        for deferred in harness.machine.deferred_requests(harness.stamp, in_flight):
            in_flight.add(deferred.name)

            def conclude(result: Result, deferred: DeferredRequest = deferred) -> None:
                command = deferred.conclude(result)
                if command is not None:
                    harness.do(command)

            self.messages.append(
                Message(deferred.group, deferred.command, conclude, is_deduplicated=False)
            )

    # --- The client ---

    def _send(
        self, client: Client, commands: dict[int, Submission], then: Callable[[], None]
    ) -> None:
        """Send commands to several groups and call `then` when all have responded."""
        client.waits_for = len(commands)

        def on_result(result: Result) -> None:
            if not client.alive:
                return
            client.failed |= result.HasField("error")
            client.outcome_is_forgotten |= result.error.code == STALE_SEQUENCE
            client.waits_for -= 1
            if client.waits_for == 0:
                then()

        for group, command in commands.items():
            self.messages.append(Message(group, command, on_result, is_deduplicated=True))

    def _begin(self, client: Client) -> None:
        groups: Sequence[int] = GROUPS[1:]
        participants: Sequence[int] = ()
        if client.three_phases:
            groups = GROUPS
            participants = GROUPS
        commands = {
            group: Submission(
                prepare=wire.Prepare(
                    transaction=client.identity,
                    part=client.part(group),
                    participants=participants,
                )
            )
            for group in groups
        }
        self._send(client, commands, lambda: self._prepared(client))

    def _prepared(self, client: Client) -> None:
        if client.failed:
            client.reported_outcome = False
            self._decide(client, commit=False)
        elif client.three_phases:
            pre_commit = Submission(pre_commit=wire.PreCommit(transaction=client.identity))
            self._send(
                client, dict.fromkeys(GROUPS, pre_commit), lambda: self._pre_committed(client)
            )
        else:
            self._decide(client, commit=True)

    def _pre_committed(self, client: Client) -> None:
        if not client.failed:
            client.reported_outcome = True
            self._decide(client, commit=True)

    def _decide(self, client: Client, *, commit: bool) -> None:
        decide = wire.Decide(transaction=client.identity, commit=commit, participants=GROUPS[1:])
        if commit and not client.three_phases:
            decide.part.CopyFrom(client.part(GROUPS[0]))

        def decided() -> None:
            if commit and not client.three_phases:
                client.reported_outcome = None if client.outcome_is_forgotten else not client.failed

        def send() -> None:
            self._send(client, {GROUPS[0]: Submission(decide=decide)}, decided)

        if commit and self.injects_faults and self.generator.random() < 0.2:
            # The client is suspended and misses the response.
            self.messages.append(
                Message(GROUPS[0], Submission(decide=decide), lambda _: None, is_deduplicated=True)
            )
            self.suspended.append(send)
            return
        send()
        if commit and self.injects_faults and self.generator.random() < 0.2:
            # The caller is cancelled and sends an abort; the first decision to arrive wins.
            client.alive = False
            abort = wire.Decide(transaction=client.identity, participants=GROUPS[1:])
            self.messages.append(
                Message(GROUPS[0], Submission(decide=abort), lambda _: None, is_deduplicated=True)
            )

    # --- Checks ---

    def _open(self) -> Iterator[str]:
        """Yield the unfinished transactions."""
        for group, harness in self.groups.items():
            answer = harness.read(wire.Query(transactions=wire.TransactionsQuery()))
            for info in answer.transactions.transactions:
                yield f"group {group}: {info}"

    def _check(self) -> None:
        left = list(self._open())
        if left:
            raise Disagreement(f"transactions never finished: {left}")
        committed = 0
        for client in self.clients:
            found = [harness.get(client.key) is not None for harness in self.groups.values()]
            if len(set(found)) > 1:
                raise Disagreement(f"{client.number!r} committed in only some groups: {found}")
            if client.reported_outcome not in (None, found[0]):
                raise Disagreement(
                    f"{client.number!r} reported {client.reported_outcome}, but is {found[0]}"
                )
            committed += found[0] and client.increments_counter
        for group, harness in self.groups.items():
            expected, found_count = committed + self.counted[group], harness.get(COUNTER) or b"0"
            if int(found_count) != expected:
                raise Disagreement(f"group {group} has count {found_count!r}, expected {expected}")
        claims = [harness.get(CLAIM) for harness in self.groups.values()]
        if sum(claim is not None for claim in claims) > 1:
            raise Disagreement(f"write skew: more than one claim exists: {claims}")
