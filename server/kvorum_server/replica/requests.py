"""The clients of one replica: what is admitted, who waits for which entry, what is refused.

A replica's commands of a turn become one log entry (see ``batching.py``). Its leader remembers, per
entry that it appended, whose commands are in it, and they get the results when it is applied.
Queries wait in ``reads.Readers`` for their read round, or, when they may be stale, for the end of
the turn. Every request is answered once, or its leader is gone.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING

from kvorum_proto.command_pb2 import (
    INVALID_REQUEST,
    NOT_LEADER,
    TOO_STALE,
    UNAVAILABLE,
    UNCERTAIN,
    WRONG_GROUP,
    CommandBatch,
    Error,
    Query,
    Result,
    Submission,
)
from kvorum_server.auth.authorizer import Authorizer
from kvorum_server.config import Config
from kvorum_server.consensus.ready import ProposeRefusal
from kvorum_server.events import Asked, Proposed
from kvorum_server.replica.batching import (
    Admitted,
    Batch,
    Batcher,
    admit,
    busy_result,
    error_result,
    only_renewals,
    retry_after_ms,
)
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.reads import ReadQueue
from kvorum_server.types import Entry, EntryKind

if TYPE_CHECKING:
    from kvorum_server.replica.replica import Replica

REBUILDING = error_result(
    TOO_STALE, "this replica has lost its state and waits for a snapshot; ask another one"
)

NOBODY = 0
"""The connection of commands that the node itself proposes; real ones count from 1."""

NODES = -1
"""The connection of all nodes that ask for something (``multigroup/group_requests.py``)."""


@dataclass(slots=True)
class Pending:
    """An entry that this leader appended, and who waits for it."""

    term: int
    batch: Batch


class Requests:
    """What the clients of one replica want from it."""

    def __init__(self, config: Config, lease_keys: Callable[[int], int]) -> None:
        self.readers = ReadQueue(config)
        self.stopping = False
        self._config = config
        self._urgent = Batcher(config, lease_keys)
        self._batcher = Batcher(config, lease_keys)
        self._pending: dict[int, Pending] = {}
        self._pending_commands = 0
        self._own: Counter[int] = Counter()
        """The number of the node's own commands in flight, by kind (see ``_own_command``)."""
        self._own_new: list[Admitted] = []
        self.conclusions: dict[bytes, Admitted] = {}
        """Own commands that wait for a log entry, by name: the results of deferred requests, and
        upkeep that found the log full."""
        self._conclusions_are_due = False
        self._log_was_full = False
        self._postponed: list[tuple[int, Admitted]] = []
        """What ends transactions that nobody waits for here: it shares the next entry, and has one
        of its own only if there is none until the next tick."""

    @property
    def pending_commands(self) -> int:
        """Commands that were admitted and not answered yet, those of the node itself included."""
        return self._pending_commands

    # --- Arriving ---

    def submit(
        self,
        replica: "Replica",
        proposed: Proposed,
        level: int,
        judge: Authorizer | Error | None,
        outbox: Outbox,
    ) -> None:
        """Commands of a client: refused here, or part of this turn's entries, of this level.

        ``judge`` knows the client's rights; an error is for each of the commands.
        """
        connection, ids = proposed.connection, proposed.ids
        of_node = connection == NODES
        # What nodes ask for ends something: locks that are kept make a crowd larger.
        waiting = 0 if proposed.urgent or of_node else self._pending_commands + len(ids)
        refusal = self._refuse_request(replica, waiting)
        if refusal is None and isinstance(judge, Error):
            refusal = Result(error=judge).SerializeToString()
        if refusal is not None:
            replica.answer(connection, list(ids), [refusal] * len(ids), outbox)
            return
        assert not isinstance(judge, Error), "it was a refusal"
        admitted = admit(
            proposed.commands,
            ids,
            replica.machine,
            replica.shortage(),
            level=level,
            log_time=replica.log_time,
            of_node=of_node,
            judge=judge,
        )
        if proposed.urgent:
            admitted = only_renewals(admitted)
        if admitted.refused_ids:
            replica.answer(connection, admitted.refused_ids, admitted.refusals, outbox)
        self._pending_commands += len(admitted.submissions)
        if of_node and _only_finishes(admitted):
            self._postponed.append((connection, admitted))
            if replica.consensus.watched or self.readers.meet_locks:
                self.flush_postponed()
            return
        self.flush_postponed()
        (self._urgent if proposed.urgent else self._batcher).add(connection, admitted)

    def ask(
        self,
        replica: "Replica",
        asked: Asked,
        judge: Authorizer | Error | None,
        outbox: Outbox,
    ) -> None:
        """Queries of a client. Linearizable ones wait for a read round, others for the end of this
        turn.
        """
        connection = asked.connection
        for request, query in zip(asked.ids, asked.queries, strict=True):
            if judge is not None:
                denied = judge if isinstance(judge, Error) else judge.query(query)
                if denied is not None:
                    answer = Result(error=denied).SerializeToString()
                    replica.answer(connection, [request], [answer], outbox)
                    continue
            stale = query.consistency == Query.STALE
            if stale and query.staleness_ms_max:
                query.asked_at = replica.log_time_before(query.staleness_ms_max)
            if stale and query.staleness_ms_max and replica.is_leader:
                # It may have been deposed, or not know yet what was committed before it: only a
                # read round tells how fresh it is.
                stale = False
            if stale:
                refusal = self._refuse_stale(replica, query.staleness_ms_max)
            else:
                refusal = self._refuse_request(replica, self.readers.waiting + 1)
            if refusal is not None:
                replica.answer(connection, [request], [refusal], outbox)
            elif stale or query.consistency == Query.OPTIMISTIC:
                self.readers.add_stale(connection, request, query, outbox.arrived_at)
            elif query.consistency in (Query.LINEARIZABLE, Query.STALE):
                self.readers.add(connection, request, query, outbox.arrived_at)
            else:
                unknown = error_result(
                    INVALID_REQUEST, "unknown consistency; use LINEARIZABLE, STALE or OPTIMISTIC"
                )
                replica.answer(connection, [request], [unknown], outbox)

    def submit_own(self, submission: Submission) -> None:
        """Queue an upkeep command, unless one of the same kind is in flight.

        Each kind has its own slot, so that no kind can starve another. The caller submits the
        command again at a later tick if it is still due.
        """
        admitted = _own_command(submission)
        if not self._own[admitted.ids[0]]:
            self._own.update(admitted.ids)
            self._pending_commands += 1
            self._own_new.append(admitted)

    def conclude(
        self, deferred: bytes, submission: Submission, in_flight_max: int, *, is_urgent: bool
    ) -> None:
        """Queue the result of a deferred request for this turn if urgent, else for the next tick.

        At most ``in_flight_max`` commands of each kind are queued or in flight. A queued command
        waits for log capacity: dropping it would repeat the request and fill other groups' logs.
        """
        admitted = _own_command(submission)
        if deferred not in self.conclusions and self._own[admitted.ids[0]] < in_flight_max:
            self._own.update(admitted.ids)
            self.conclusions[deferred] = admitted
            self._conclusions_are_due |= is_urgent

    def flush_postponed(self) -> None:
        """Transactions end with the next entry, before all else that is in it: it may be that
        somebody waits for their locks.
        """
        for connection, admitted in self._postponed:
            self._batcher.add(connection, admitted)
        self._postponed.clear()

    @property
    def await_ticks(self) -> bool:
        """Whether a tick would bring anything on here."""
        return bool(self.conclusions or self._postponed or self.readers.meet_locks)

    def tick(self) -> None:
        """What has waited for others to share an entry with waits no longer."""
        self._conclusions_are_due = bool(self.conclusions)
        self.flush_postponed()

    def _answer(
        self,
        replica: "Replica",
        connection: int,
        ids: list[int],
        results: list[bytes],
        outbox: Outbox,
    ) -> None:
        """Answers commands; those of the node itself are over, and nobody waits."""
        if connection == NOBODY:
            self._own.subtract(ids)
            assert min(self._own.values()) >= 0, "nothing is answered twice"
        else:
            replica.answer(connection, ids, results, outbox)

    def _refuse_request(self, replica: "Replica", waiting: int) -> bytes | None:
        if self.stopping:
            return error_result(UNAVAILABLE, "the node is stopping; ask another one")
        if not replica.is_leader:
            return _not_leader(replica)
        return self._refuse_crowd(waiting)

    def _refuse_crowd(self, waiting: int) -> bytes | None:
        limit = self._config.pending_commands_max
        return busy_result(retry_after_ms(waiting / limit)) if waiting > limit else None

    def _refuse_stale(self, replica: "Replica", staleness_ms_max: int) -> bytes | None:
        if replica.consensus.rebuilding:
            return REBUILDING
        if staleness_ms_max == 0 or replica.is_fresh(staleness_ms_max):
            return self._refuse_crowd(self.readers.waiting + 1)
        return error_result(
            TOO_STALE,
            f"this replica may be over {staleness_ms_max} ms behind its leader; ask another one",
        )

    def forget(self, connection: int) -> None:
        """The client is gone: nobody takes the answers of its queries."""
        self.readers.forget(connection)

    @property
    def has_new(self) -> bool:
        """Whether this turn has anything to propose or to begin a read round for."""
        return bool(
            self._own_new
            or self._conclusions_are_due
            or self._batcher.batches
            or self._urgent.batches
            or self.readers.has_new
        )

    # --- Being appended ---

    def propose(self, replica: "Replica", level: int, outbox: Outbox) -> None:
        """Appends what was admitted in this turn and starts a read round for what was asked.

        What the node itself has to propose goes last: a lease that is renewed in the turn that
        finds it due lives on. Only what deferred requests have found out goes before new work, and
        waits while the log is full.
        """
        for admitted in self._own_new:
            self._batcher.add(NOBODY, admitted)
        self._own_new.clear()
        for batch in self._urgent.take():
            self._propose_batch(replica, level, batch, outbox)
        if self._conclusions_are_due or self._log_was_full:
            self._conclusions_are_due = False
            self._propose_conclusions(replica, level)
        for batch in self._batcher.take():
            self._propose_batch(replica, level, batch, outbox)
        if self.readers.has_new:
            token = self.readers.seal()
            if not replica.consensus.read(token):
                self.refuse_reads(replica, token, outbox)

    def _propose_batch(self, replica: "Replica", level: int, batch: Batch, outbox: Outbox) -> None:
        batch.arrived_at, batch.taken_at = outbox.arrived_at, outbox.moment
        refusal = self._append(replica, level, batch)
        if refusal is not None:
            self._refuse_batch(replica, batch, refusal, outbox)

    def _append(self, replica: "Replica", level: int, batch: Batch) -> ProposeRefusal | None:
        outcome = replica.append(EntryKind.COMMANDS, level, batch.payload())
        if not isinstance(outcome, Entry):
            return outcome
        self._pending[outcome.index] = Pending(outcome.term, batch)
        return None

    def _propose_conclusions(self, replica: "Replica", level: int) -> None:
        """As many as the log has room for, before new work; the rest waits."""
        self._log_was_full = False
        for admitted in self.conclusions.values():
            self._urgent.add(NOBODY, admitted)
        for batch in self._urgent.take():
            if self._append(replica, level, batch) is not None:
                # Try again before every client batch, or clients would take all freed capacity.
                self._log_was_full = True
                return
            self._pending_commands += len(batch.submissions)
            for name in list(islice(self.conclusions, len(batch.submissions))):
                del self.conclusions[name]

    def _refuse_batch(
        self, replica: "Replica", batch: Batch, refusal: ProposeRefusal, outbox: Outbox
    ) -> None:
        self._pending_commands -= len(batch.submissions)
        if refusal is ProposeRefusal.NOT_LEADER:
            result = _not_leader(replica)
        else:
            backlog = self._pending_commands / self._config.pending_commands_max
            result = busy_result(retry_after_ms(backlog))
        position = 0
        for connection, ids in batch.takers:
            if connection == NOBODY and refusal is ProposeRefusal.LOG_FULL:
                self.conclusions[b"upkeep %d" % ids[0]] = _own_command(batch.submissions[position])
                self._log_was_full = True
            else:
                self._answer(replica, connection, ids, [result] * len(ids), outbox)
            position += len(ids)

    # --- Being answered ---

    def take(self, entry: Entry) -> Batch | None:
        """Whose commands an entry holds that is about to be applied; None: not ours."""
        pending = self._pending.pop(entry.index, None)
        if pending is None:
            return None
        assert pending.term == entry.term, "an entry of ours was replaced while we lead"
        self._pending_commands -= len(pending.batch.submissions)
        return pending.batch

    def answer_batch(
        self, replica: "Replica", batch: Batch, results: list[bytes], outbox: Outbox
    ) -> None:
        """The commands of an entry have their results: each client gets its own."""
        position = 0
        moments = (
            batch.arrived_at,
            batch.taken_at,
            *replica.log_moments.of(replica.applied[0] + 1),
        )
        for connection, ids in batch.takers:
            end = position + len(ids)
            answers = results[position:end]
            if connection > NOBODY:
                operations = batch.operations[position:end]
                submissions = batch.submissions[position:end]
                outbox.served.count_commands(
                    replica.group, operations, submissions, answers, moments
                )
                if outbox.auditor.is_on:
                    outbox.auditor.answered(connection, replica.group, submissions, answers)
            self._answer(replica, connection, ids, answers, outbox)
            position = end
        assert position == len(results), "one result for each command"

    def lose_leadership(self, replica: "Replica", outbox: Outbox) -> None:
        """What was appended may or may not be committed by the next leader.

        So each of them is told ``UNCERTAIN``. What was never appended is refused as ``NOT_LEADER``,
        ``BUSY`` or ``UNAVAILABLE``: the client may try elsewhere.
        """
        result = error_result(
            UNCERTAIN, "leadership was lost before the command was committed; ask again"
        )
        for pending in self._pending.values():
            results = [result] * len(pending.batch.submissions)
            self.answer_batch(replica, pending.batch, results, outbox)
        for connection, admitted in self._postponed:
            results = [_not_leader(replica)] * len(admitted.ids)
            replica.answer(connection, admitted.ids, results, outbox)
        self._postponed.clear()
        self._pending.clear()
        self._pending_commands = 0
        for admitted in self.conclusions.values():
            self._own.subtract(admitted.ids)
        self.conclusions.clear()
        replica.log_moments.forget()

    def close(self, replica: "Replica", outbox: Outbox) -> None:
        """The replica is removed: nothing that waits here will be answered by it."""
        self.lose_leadership(replica, outbox)
        result = error_result(WRONG_GROUP, "this node holds no replica of the group any more")
        for connection, request in self.readers.close():
            replica.answer(connection, [request], [result], outbox)

    def refuse_all_reads(self, replica: "Replica", outbox: Outbox) -> None:
        """There is no state to read from any more."""
        for connection, request in self.readers.close():
            replica.answer(connection, [request], [REBUILDING], outbox)

    def refuse_reads(self, replica: "Replica", token: int, outbox: Outbox) -> None:
        """No read round will confirm these queries."""
        result = _not_leader(replica)
        for connection, request in self.readers.refuse(token):
            replica.answer(connection, [request], [result], outbox)

    def check_invariants(self, *, is_leader: bool) -> None:
        """Raises AssertionError when somebody waits who should not.

        An entry that is pending was appended by this leader in its present term.
        """
        assert self._pending_commands >= 0
        assert not self._pending or is_leader


def _only_finishes(admitted: Admitted) -> bool:
    return all(one.WhichOneof("command") == "finish" for one in admitted.submissions)


def _own_command(submission: Submission) -> Admitted:
    """Wrap a command of the node itself. Its request id is its kind: the field number of the
    command in ``Submission``.
    """
    kind = Submission.DESCRIPTOR.fields_by_name[submission.WhichOneof("command") or ""].number
    encoded = CommandBatch(submissions=[submission]).SerializeToString()
    return Admitted([submission], [kind], encoded)


def _not_leader(replica: "Replica") -> bytes:
    address = replica.leader_address()
    known = "this node does not lead the group" if address else "no leader of the group is known"
    return error_result(NOT_LEADER, known, leader=address)
