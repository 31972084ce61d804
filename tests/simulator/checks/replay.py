"""Replays the committed log on both the product's state machine and the model.

The state machine used here never crashes, restarts or installs a snapshot. For every command, the
replay checks:

* *Exactly once*: the first execution of a (session, sequence) or request ID determines its result.
  A duplicate changes nothing and returns the same bytes, or an expired or stale error.
* *Correct*: the result matches the model.
* *Consistent*: after every entry, the revision, compacted revision and lease count match the model,
  and revisions never decrease.

The model receives only first executions, so a command that is applied twice causes an immediate
mismatch.

The replay accepts two things from the product without checking them:

* Rejections by a client session: the session has expired, the sequence number is too old or too far
  ahead, or the stored results are too large. They change nothing, so they cannot violate a
  guarantee.
* The ID of the lease that a put with a TTL creates.

The state machine's status (revision, number of leases and so on) is compared with the status that
the replicas reported at the same log index (``Checkers.states``). This detects data lost in a
crash, even if all replicas lost it. ``witness.py`` checks the client history against the resulting
list of ``Applied``.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from kvorum_proto import command_pb2
from kvorum_proto.command_pb2 import CommandBatch, Get, Item, Query, Result
from kvorum_proto.kv_pb2 import WatchEvent
from kvorum_server.config.options import Config
from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.rows import events
from kvorum_server.kv.versions.large_values import with_value
from kvorum_server.kv.versions.mvcc import fill_item
from kvorum_server.kv.versions.timeline import author_of, trailer_of
from kvorum_server.state_machine import MachineStatus
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import Table, escape, table_end, table_prefix
from kvorum_server.types import Entry, EntryKind, GroupId
from tests.kit.kv_model_state import single_keys
from tests.kit.memory_engine import MemoryEngine
from tests.simulator.checks.checkers import require
from tests.simulator.checks.lease_clock import LeaseClock
from tests.simulator.checks.leases import CHOSEN_MAX, PRIVATE, Expire
from tests.simulator.checks.model_state import ModelState
from tests.simulator.checks.operations import Operation, Outcome, Put, Written
from tests.simulator.checks.translation import number_of, operation_of_submission, outcome_of

SESSION_REJECTIONS = frozenset(
    (
        command_pb2.SESSION_EXPIRED,
        command_pb2.STALE_SEQUENCE,
        command_pb2.WINDOW_EXCEEDED,
    )
)
"""The errors that a session returns instead of executing a command."""

DUPLICATE_REJECTIONS = frozenset((command_pb2.SESSION_EXPIRED, command_pb2.STALE_SEQUENCE))
"""The errors that a duplicate command may get instead of the stored result."""


@dataclass(frozen=True, slots=True)
class Applied:
    """One command of the log, executed for the first time."""

    index: int
    term: int
    """The term of the entry."""
    session: int
    sequence: int
    requested: Operation
    executed: Operation
    """The operation that actually ran.

    Its key range is shorter than that of `requested` if a size limit cut the range short.
    """
    outcome: Outcome
    before: ModelState
    after: ModelState

    @property
    def changes(self) -> bool:
        """Whether the command changed the model."""
        return self.after is not self.before


@dataclass(slots=True)
class Replay:
    """The commands of one group in the order of its log."""

    group: GroupId
    config: Config
    applied: list[Applied] = field(default_factory=list)
    model: ModelState = field(default_factory=ModelState.numbered)
    past: dict[int, ModelState] = field(default_factory=dict)
    """The model after each revision."""
    clock: LeaseClock = field(default_factory=LeaseClock)
    events: list[WatchEvent] = field(default_factory=list)
    """All watch events, in order."""
    _results: dict[tuple[int, int], bytes] = field(default_factory=dict)

    def run(self, log: Iterable[Entry], seen: Mapping[int, tuple[MachineStatus, object]]) -> Replay:
        """Replay `log` from its first entry, and raise Violation on a mismatch.

        `seen` maps an applied index to the status that a replica reported there.
        """
        self.past[self.model.revision] = self.model
        overlay = Overlay(MemoryEngine())
        machine = KvMachine(space=1, overlay=overlay, config=self.config, group=self.group)
        for entry in log:
            before = self.model
            results = machine.apply(entry)
            while machine.unfinished:
                machine.continue_entry()
            overlay.flush()
            if entry.kind is EntryKind.COMMANDS:
                batch = CommandBatch.FromString(entry.payload)
                first = len(self.applied)
                for submission, result in zip(batch.submissions, results, strict=True):
                    self._expire_overdue_keys(entry, submission)
                    self._execute(entry, submission, result)
                self._name_leases(machine, self.applied[first:])
            status = machine.status()
            where = f"group {self.group}, entry {entry.index}"
            for name in ("revision", "compacted_revision"):
                old_value, now = getattr(before, name), getattr(self.model, name)
                actual = getattr(status, name)
                require(actual == now, f"{where}: {name} is {actual}, expected {now}")
                require(now >= old_value, f"{where}: {name} decreased from {old_value} to {now}")
            private = sum(item.lease == PRIVATE for item in self.model.items)
            leases = len(self.model.leases) + private
            require(status.leases == leases, f"{where}: {status.leases} leases, expected {leases}")
            if entry.index in seen:
                other, node = seen[entry.index]
                require(
                    other == status,
                    f"{where}: node {node} has {other}, but replaying the log gives {status}",
                )
        self.events = all_events(overlay.engine, space=1)
        return self

    def _expire_overdue_keys(self, entry: Entry, submission: command_pb2.Submission) -> None:
        """Expire the overdue keys that `submission` names, even if it is a duplicate."""
        keys = [key for key in sorted(single_keys(submission)) if self.model.keys_under(key)]
        expiry = Expire(tuple(key for key in keys if self.clock.is_overdue(key, entry.stamp)), 0)
        if expiry.leases:
            before = self.model
            self.model, outcome = before.apply(expiry)
            self._record(
                entry,
                Applied(entry.index, entry.term, 0, 0, expiry, expiry, outcome, before, self.model),
            )

    def _execute(self, entry: Entry, submission: command_pb2.Submission, encoded: bytes) -> None:
        """Check one command and the result that the product returned for it."""
        operation = operation_of_submission(submission, self.config.range_keys_max)
        if operation is None:
            return
        number = number_of(submission)
        where = f"group {self.group}, entry {entry.index}, session {number[0]}, {number[1]}"
        result = Result.FromString(encoded)
        code = result.error.code if result.WhichOneof("result") == "error" else None
        if number[0]:
            known = self._results.get(number)
            if known is not None:
                require(
                    encoded == known or code in DUPLICATE_REJECTIONS,
                    f"{where}: a duplicate command got a different result: first "
                    f"{Result.FromString(known)}, now {result}",
                )
                return
            if code in SESSION_REJECTIONS:
                return
        if code in (command_pb2.LIMIT_EXCEEDED, command_pb2.REQUEST_IDS_FULL):
            # No workload operation is too large on its own, so the session or the group has reached
            # a limit. The model does not track those limits.
            return
        if number[0]:
            self._results[number] = encoded
        if isinstance(operation, Expire):
            operation = self._first_step(self.clock.over(operation, entry.stamp))
        executed, outcome = outcome_of(operation, result)
        before = self.model
        self.model, expected = before.apply(executed)
        require(outcome == expected, f"{where}: {executed} returned {outcome}, expected {expected}")
        self._record(
            entry,
            Applied(
                entry.index, entry.term, *number, operation, executed, outcome, before, self.model
            ),
        )

    def _first_step(self, expiry: Expire) -> Expire:
        """Return `expiry` without the leases that the command leaves to a later one.

        A sweep lifts the limit on the keys of one lease, but the command still stops at the first
        further lease that does not fit into ``range_keys_max``.
        """
        keys_max = keys_left = self.config.range_keys_max
        for position, name in enumerate(expiry.leases):
            keys = len(self.model.keys_under(name))
            if keys_left < min(keys_max, keys):
                return replace(expiry, leases=expiry.leases[:position])
            keys_left = max(0, keys_left - keys)
        return expiry

    def _record(self, entry: Entry, one: Applied) -> None:
        self.clock.executed(entry, one.executed, one.outcome, one.before, one.after)
        self.past.setdefault(one.after.revision, one.after)
        self.applied.append(one)

    def _name_leases(self, machine: KvMachine, applied: Iterable[Applied]) -> None:
        """Pass to ``clock`` the ID of each lease that a put with a TTL in `applied` created.

        Leases that no longer exist are skipped.
        """
        for one in applied:
            if (
                isinstance(one.executed, Put)
                and isinstance(one.outcome, Written)
                and one.executed.ttl_ms
            ):
                key = one.outcome.key or one.executed.key
                response = machine.read(Query(get=Get(key=key), consistency=Query.STALE))
                assert isinstance(response, Result), "a point read must complete immediately"
                if response.get.item.lease > CHOSEN_MAX:
                    self.clock.named(response.get.item.lease, key)


def all_events(engine: Engine, space: int) -> list[WatchEvent]:
    """Return all events of a group in order, from event rows that were never compacted.

    Each event's previous item is derived from the earlier events, not read from storage.
    """
    happened: list[WatchEvent] = []
    present: dict[bytes, Item] = {}
    for _, row in engine.scan(table_prefix(space, Table.EVENT), table_end(space, Table.EVENT)):
        for _, key, version in events(row):
            event = WatchEvent()
            current_key = table_prefix(space, Table.CURRENT) + escape(key)
            fill_item(event.item, key, with_value(engine, space, current_key, version))
            author = author_of(trailer_of(row), event.item.mod_revision)
            event.expired = not event.item.version and author is not None and author.expired
            before = present.pop(key, None)
            if before is not None:
                event.previous.CopyFrom(before)
            if event.item.version:
                present[key] = event.item
            happened.append(event)
    return happened


def replay(
    group: GroupId,
    config: Config,
    log: Sequence[Entry],
    seen: Mapping[int, tuple[MachineStatus, object]],
) -> Replay:
    """Replay the committed log of a group, and raise Violation on a mismatch."""
    return Replay(group, config).run(log, seen)
