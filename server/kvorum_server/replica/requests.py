"""Tracks the client requests of one replica, from their validation to their reply.

Commands wait in ``admission_queue.py`` while the leader has too much work to apply. Those that are
admitted together share a log entry if they fit (see ``batching.py``), and get their replies when
the entry is applied. Queries wait in ``reads.ReadQueue``: a linearizable one for its read index, a
stale one for the end of the turn.

Every request gets exactly one reply, unless the node fails or the client disconnects.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final, TypeAlias

from kvorum_proto.command_pb2 import (
    INVALID_REQUEST,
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
from kvorum_proto.levels import FOLLOWER_READS_LEVEL
from kvorum_server.auth.authorizer import Authorizer
from kvorum_server.config import Config
from kvorum_server.consensus.ready import ProposeRejection
from kvorum_server.events import Abandoned, Proposed, Queried
from kvorum_server.kv.commands.admission import check_query_lengths
from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.versions.timeline import time_prefix
from kvorum_server.replica.admission_queue import AdmissionQueue, WorkLimit
from kvorum_server.replica.base import ReplicaBase
from kvorum_server.replica.batching import (
    Admitted,
    Batch,
    Batcher,
    admit,
    busy_result,
    error_result,
    only_renewals,
    paced,
    retry_after_ms,
)
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.reads import ReadQueue
from kvorum_server.replica.timing import errors_in
from kvorum_server.state_machine import commands_in
from kvorum_server.types import Entry, EntryKind

REBUILDING: Final = error_result(
    TOO_STALE, "this replica has lost its state and is waiting for a snapshot; try another node"
)


LINEARIZABLE: Final[int] = Query.LINEARIZABLE
STALE: Final[int] = Query.STALE
OPTIMISTIC: Final[int] = Query.OPTIMISTIC

FAST_COMMIT_MS: Final = 5
FAST_COMMIT_AGE_MS: Final = 1000
"""Commits count as fast for ``FAST_COMMIT_AGE_MS`` after one has taken at most ``FAST_COMMIT_MS``
(see ``Requests._is_collecting``).
"""

OVERDUE_MS: Final = 500
"""The age of an unapplied entry from which the renewals behind it are confirmed early."""

COLLECTED_COMMANDS_MAX: Final = 64
"""With this many commands, an entry is appended without waiting for more, because the fixed cost of
replication no longer matters.
"""

THIS_NODE: Final = 0
"""The connection id of the node's own commands. Client connections start at 1.

Each of these commands has a *slot* instead of a request id, and the commands in flight are counted
per slot. The slot is normally the field number of the command's type.
"""

NODES: Final = -1
"""The connection id of calls from other nodes (see ``multigroup/group_requests.py``)."""

AWAITED_EXPIRY: Final = 0
"""The slot of a lease expiry that blocked queries wait for. It differs from the slot of the regular
expiry, so that neither delays the other.
"""

Authorize: TypeAlias = Callable[[Proposed, ReplicaBase], Authorizer | Error | None]
"""Returns the Authorizer of a client's commands, an Error that rejects all of them, or None if auth
is disabled.
"""


class Pending:
    """An entry that this leader has appended but not yet applied."""

    def __init__(self, term: int, batch: Batch) -> None:
        self.term = term
        self.batch = batch


class Requests:
    def __init__(self, replica: ReplicaBase, config: Config) -> None:
        self._replica = replica
        self.reads = ReadQueue(replica, config, on_blocked=self._unblock_query)
        self.stopping = False
        self._config = config
        self._urgent = Batcher(config, self._lease_keys, self._prepared_keys)
        self._batcher = Batcher(config, self._lease_keys, self._prepared_keys)
        self._queue = AdmissionQueue(self._batcher.work_of)
        self._limit = WorkLimit(config.entry_commands_max)
        self._appended_work = 0
        """The total ``Batch.work`` in ``_pending``."""
        self._pending: dict[int, Pending] = {}
        """Keyed by log index."""
        self._pending_commands = 0
        """The admitted commands that are not applied yet."""
        self._own: Counter[int] = Counter()
        """The number of the node's own commands in flight, by slot (see ``THIS_NODE``)."""
        self._own_new: list[Admitted] = []
        """Maintenance commands for the next call of ``propose``."""
        self.follow_ups: dict[bytes, Admitted] = {}
        """The node's own commands that are not appended yet, by unique name: steps of transactions,
        and maintenance that found the log full.
        """
        self._follow_ups_are_due = False
        self._log_was_full = False
        """Whether ``follow_ups`` found the log full, and must be retried before client commands."""
        self._query_was_blocked = False
        self._new_reads_need_leader = False
        """Whether the next batch of reads has a query that a follower may not serve."""
        self._batch_is_due = False
        """Whether the queued commands must be appended without waiting for more."""
        self._commits_are_fast_until = 0
        self._postponed: list[tuple[int, Admitted]] = []
        """``finish`` commands, which apply a transaction's outcome and release its locks. They wait
        up to one tick to share an entry.
        """

    def set_limits(self, config: Config) -> None:
        self._batcher.set_limits(config)
        self._urgent.set_limits(config)
        self.reads.set_limits(config)

    def _lease_keys(self, lease: int) -> int:
        # Not bound in advance, because a snapshot replaces the machine.
        return self._replica.machine.lease_keys(lease)

    def _prepared_keys(self, transaction: bytes) -> int:
        return self._replica.machine.prepared_keys(transaction)

    @property
    def pending_commands(self) -> int:
        """The number of accepted commands that are not applied yet. This includes the node's own,
        except those that are still in ``follow_ups``.
        """
        return self._pending_commands + self._queue.commands

    @property
    def has_waiting(self) -> bool:
        """Whether commands wait for admission."""
        return self._queue.commands > 0

    # --- Admission ---

    def submit(self, proposed: Proposed, level: int, authorize: Authorize, outbox: Outbox) -> None:
        """Admit a client's commands to the next entry, make them wait, or reject them."""
        # The limits do not apply to lease renewals, or to requests from nodes, which release locks
        # and so reduce the load.
        is_exempt = _is_exempt(proposed)
        rejection = self._check_request(
            0 if is_exempt else self.pending_commands + len(proposed.ids)
        )
        if rejection is not None:
            self._reject(proposed.connection, list(proposed.ids), rejection, outbox)
        elif is_exempt:
            self._admit(proposed, outbox.arrived_at, level, authorize, outbox)
        else:
            self._queue.add(proposed, outbox.arrived_at)
            self.admit_waiting(level, authorize, outbox)

    def share_with(self, groups: int) -> None:
        """Record how many groups have unapplied work on this node, including this one."""
        self._limit.sharers = groups

    def admit_waiting(self, level: int, authorize: Authorize, outbox: Outbox) -> None:
        """Admit waiting commands until the unapplied work reaches its limit."""
        if self._replica.consensus.transferee is not None:
            # The log would reject them too, and validating them first would delay the transfer.
            self._reject_waiting(self._busy(), outbox)
        self._limit.adjust(outbox.moment)
        while self._can_admit():
            proposed, arrived_at = self._queue.take(self._free_work(), self._limit.work)
            work = self._batcher.work
            self._admit(proposed, arrived_at, level, authorize, outbox)
            self._limit.charge(self._batcher.work - work)

    def _free_work(self) -> int:
        return self._limit.free(self._appended_work + self._batcher.work)

    def _can_admit(self) -> bool:
        return self.has_waiting and self._free_work() > 0

    def _reject_waiting(self, result: bytes, outbox: Outbox) -> None:
        for connection in self._queue.connections():
            self._reject(connection, self._queue.remove(connection), result, outbox)

    def _reject(self, connection: int, ids: list[int], result: bytes, outbox: Outbox) -> None:
        self._replica.reply(connection, ids, [result] * len(ids), outbox)

    def _admit(
        self,
        proposed: Proposed,
        arrived_at: float,
        level: int,
        authorize: Authorize,
        outbox: Outbox,
    ) -> None:
        """Validate the commands, and add them to the next entry or reject them.

        Permissions, locks and disk space are checked only now, because they may have changed while
        the commands waited.
        """
        replica = self._replica
        connection = proposed.connection
        ids = proposed.ids
        from_node = connection == NODES
        authorizer = None if from_node else authorize(proposed, replica)
        if authorizer is not None and isinstance(authorizer, Error):
            result = Result(error=authorizer).SerializeToString()
            self._reject(connection, list(ids), result, outbox)
            return
        admitted = admit(
            proposed.commands,
            ids,
            replica.machine,
            replica.disk_full_reason(),
            config=self._config,
            level=level,
            log_time=replica.log_time,
            from_node=from_node,
            is_quota_only=bool(replica.disk_space.quota_rejection) and not replica.quorum_is_full(),
            authorizer=authorizer,
        )
        if proposed.urgent:
            admitted = only_renewals(admitted)
        machine = replica.machine
        if isinstance(machine, KvMachine) and machine.ttl_pacing.is_active:
            admitted = paced(admitted, machine.ttl_pacing, connection)
        if admitted.rejected_ids:
            replica.reply(connection, admitted.rejected_ids, admitted.rejections, outbox)
        self._pending_commands += len(admitted.submissions)
        if from_node and _only_finishes(admitted):
            self._postponed.append((connection, admitted))
            # A watch or a blocked query is waiting for the outcome.
            if replica.consensus.watched or self.reads.has_blocked:
                self.flush_postponed()
            return
        self.flush_postponed()
        batcher = self._urgent if proposed.urgent else self._batcher
        batcher.add(connection, admitted, not _is_exempt(proposed))
        for batch in batcher.batches:
            if not batch.arrived_at:
                batch.arrived_at = arrived_at

    def submit_queries(
        self,
        queried: Queried,
        level: int,
        authorizer: Authorizer | Error | None,
        outbox: Outbox,
    ) -> None:
        """Authorize a client's queries, and queue or reject each one."""
        replica = self._replica
        connection = queried.connection
        serves_as_follower = level >= FOLLOWER_READS_LEVEL and not replica.is_leader
        for request, query in zip(queried.ids, queried.queries, strict=True):
            error = check_query_lengths(query, self._config)
            if error is None and authorizer is not None:
                error = authorizer if isinstance(authorizer, Error) else authorizer.query(query)
            if error is not None:
                result = Result(error=error).SerializeToString()
                replica.reply(connection, [request], [result], outbox)
                continue
            # A reservation waits only for commands that are in the log, so append the others now.
            if self._batcher.batches and query.HasField("reserve"):
                self._batch_is_due = True
            if query.HasField("lease"):
                self._continue_revocation(query.lease.lease)
            consistency: int = query.consistency
            stale = consistency == STALE
            if stale and query.staleness_ms_max:
                # The query ignores the locks that were acquired after this time.
                query.asked_at = replica.log_time_before(query.staleness_ms_max)
            if stale and query.staleness_ms_max and replica.is_leader:
                # A leader may have been deposed, or may not know the earlier commits yet. If its
                # last confirmation is too old, it therefore runs the query as a linearizable one.
                stale = replica.is_fresh(query.staleness_ms_max)
            if stale:
                rejection = self._check_stale_read(query.staleness_ms_max)
            else:
                any_replica = serves_as_follower and _suits_follower(query)
                rejection = self._check_request(self.reads.waiting + 1, any_replica=any_replica)
            if rejection is not None:
                replica.reply(connection, [request], [rejection], outbox)
            elif stale or consistency == OPTIMISTIC:
                # An optimistic read needs no read index: its transaction is validated at commit.
                self.reads.add_stale(connection, request, query, outbox.arrived_at)
            elif consistency in (LINEARIZABLE, STALE):
                self.reads.add(connection, request, query, outbox.arrived_at)
                if not serves_as_follower:
                    self._new_reads_need_leader = True
            else:
                unknown = error_result(
                    INVALID_REQUEST, "unknown consistency; use LINEARIZABLE, STALE or OPTIMISTIC"
                )
                replica.reply(connection, [request], [unknown], outbox)

    def submit_own(self, submission: Submission) -> None:
        """Queue a maintenance command, unless one of the same kind is in flight.

        Each kind has its own slot, so that no kind can starve another. The caller resubmits the
        command while it is due.
        """
        machine = self._replica.machine
        steps = machine.in_steps(submission) if isinstance(machine, KvMachine) else [submission]
        self._submit_to_slot([_own_command(step) for step in steps])

    def _submit_to_slot(self, steps: list[Admitted]) -> None:
        if self._own[steps[0].ids[0]]:
            return
        for admitted in steps:
            self._own.update(admitted.ids)
            self._pending_commands += 1
            self._own_new.append(admitted)

    def queue_follow_up(
        self, deferred: bytes, submission: Submission, in_flight_max: int, *, is_urgent: bool
    ) -> None:
        """Queue one of the node's own commands, such as the next step of a two-phase commit.

        It is appended immediately if `is_urgent`, otherwise at the next tick, and waits while the
        log is full. Do nothing if the name `deferred` is already queued, or if `in_flight_max`
        commands of its type are queued or in flight.
        """
        admitted = _own_command(submission)
        if deferred not in self.follow_ups and self._own[admitted.ids[0]] < in_flight_max:
            self._own.update(admitted.ids)
            self.follow_ups[deferred] = admitted
            self._follow_ups_are_due |= is_urgent

    def _unblock_query(self) -> None:
        """Speed up the commands that a blocked query may wait for: a ``finish`` or an expiry."""
        self.flush_postponed()
        self._query_was_blocked = True

    def _continue_revocation(self, lease: int) -> None:
        """Delete the remaining keys of a revoked `lease` now, instead of at the next tick.

        A revocation skips locked keys, and its client then polls the lease. This happens when the
        release of a lock overtakes the ``finish`` command of a fenced write.
        """
        replica = self._replica
        machine = replica.machine
        if replica.is_leader and isinstance(machine, KvMachine) and machine.request_expiry(lease):
            self._unblock_query()

    def _submit_awaited_expiry(self) -> None:
        machine = self._replica.machine
        expiry = machine.awaited_expiry() if isinstance(machine, KvMachine) else None
        if expiry is not None and not self.stopping:
            self._submit_to_slot([_in_slot(expiry, AWAITED_EXPIRY)])

    def flush_postponed(self) -> None:
        """Add the postponed ``finish`` commands to the next entry.

        Call this before queuing a new command, so that the command does not find keys still locked
        by those transactions.
        """
        for connection, admitted in self._postponed:
            self._batcher.add(connection, admitted)
        self._postponed.clear()

    @property
    def needs_ticks(self) -> bool:
        """Whether the next tick has waiting or postponed commands, or blocked queries to retry."""
        has_commands = self.follow_ups or self._postponed or self._has_batches
        return bool(has_commands) or self.has_waiting or self.reads.has_blocked

    def tick(self, outbox: Outbox) -> None:
        """Redirect the queries that have waited too long for this follower to catch up, and
        schedule the postponed commands.
        """
        for connection, request in self.reads.take_overdue():
            self._replica.reply(connection, [request], [_not_leader(self._replica)], outbox)
        self._limit.tick(is_paced=self._replica.consensus.outpaces_followers())
        self._follow_ups_are_due = bool(self.follow_ups)
        self.flush_postponed()
        self._batch_is_due = self._has_batches

    def _reply(
        self,
        connection: int,
        ids: list[int],
        results: list[bytes],
        outbox: Outbox,
    ) -> None:
        """Send `results` to the client, or release the slots of the node's own commands."""
        if connection == THIS_NODE:
            self._own.subtract(ids)
            assert min(self._own.values()) >= 0, "a command was completed twice"
        else:
            self._replica.reply(connection, ids, results, outbox)

    def _check_request(self, waiting: int, *, any_replica: bool = False) -> bytes | None:
        """Return an encoded error if a request must be rejected. `waiting` is the length of the
        queue including that request.
        """
        if self.stopping:
            return error_result(UNAVAILABLE, "the node is stopping; try another node")
        if not (any_replica or self._replica.is_leader):
            return _not_leader(self._replica)
        return self._reject_if_overloaded(waiting)

    def _reject_if_overloaded(self, waiting: int) -> bytes | None:
        limit = self._config.pending_commands_max
        return busy_result(retry_after_ms(waiting / limit)) if waiting > limit else None

    def _busy(self) -> bytes:
        backlog = self.pending_commands / self._config.pending_commands_max
        return busy_result(retry_after_ms(backlog))

    def _check_stale_read(self, staleness_ms_max: int) -> bytes | None:
        if self._replica.consensus.rebuilding:
            return REBUILDING
        if staleness_ms_max == 0 or self._replica.is_fresh(staleness_ms_max):
            return self._reject_if_overloaded(self.reads.waiting + 1)
        return error_result(
            TOO_STALE,
            f"this replica may be over {staleness_ms_max} ms behind its leader; try another node",
        )

    def abandon(self, event: Abandoned, outbox: Outbox) -> None:
        """Stop the range queries of `event`. Each still gets a reply, so that it no longer counts
        as in flight.
        """
        ids = self.reads.cancel(event.connection, event.ids)
        result = error_result(UNAVAILABLE, "the query was cancelled")
        self._replica.reply(event.connection, ids, [result] * len(ids), outbox)

    def forget(self, connection: int) -> None:
        """Drop the queries and the waiting commands of a closed connection."""
        self._queue.remove(connection)
        self.reads.forget(connection)

    @property
    def has_new(self) -> bool:
        """Whether there are commands to admit or append, or a read index to request."""
        if self._own_new or self._follow_ups_are_due or self._query_was_blocked:
            return True
        has_due_batch = self._has_batches and not self._is_collecting()
        return has_due_batch or self.reads.has_new or self._can_admit()

    @property
    def _has_batches(self) -> bool:
        return bool(self._batcher.batches or self._urgent.batches)

    def _is_collecting(self) -> bool:
        """Return whether new commands should wait for the commit of all earlier entries, or for the
        next tick.

        Each entry costs messages and a sync on every replica, so commands that arrive one by one
        are cheaper together. With slow commits, entries are pipelined instead.
        """
        consensus = self._replica.consensus
        return (
            consensus.commit < consensus.log.last_index
            and consensus.now_ms < self._commits_are_fast_until
            and self._batcher.commands + self._urgent.commands < COLLECTED_COMMANDS_MAX
            and self._batcher.size < self._config.entry_bytes_max
            and self._replica.is_leader
            and not (self._batch_is_due or self.stopping)
        )

    # --- Proposing ---

    def propose(self, level: int, outbox: Outbox) -> None:
        """Append the accepted commands, and request a read index for new linearizable queries.

        The commands are appended in this order:

        1. Urgent client commands (lease renewals).
        2. The commands in ``follow_ups``.
        3. Other client commands.
        4. The node's own maintenance commands, such as lease expiry. They go last so that a lease
           survives if it is renewed just as it is due to expire.
        """
        if self._query_was_blocked:
            self._query_was_blocked = False
            self._submit_awaited_expiry()
        if self._own_new or self._follow_ups_are_due or self._log_was_full:
            self._batch_is_due = True
        for admitted in self._own_new:
            self._batcher.add(THIS_NODE, admitted)
        self._own_new.clear()
        if not self._is_collecting():
            self._batch_is_due = False
            for batch in self._urgent.take():
                self._propose_batch(level, batch, outbox)
            if self._follow_ups_are_due or self._log_was_full:
                self._follow_ups_are_due = False
                self._propose_follow_ups(level, outbox)
            for batch in self._batcher.take():
                self._propose_batch(level, batch, outbox)
        if self.reads.has_new:
            token = self.reads.seal()
            any_replica = not self._new_reads_need_leader
            self._new_reads_need_leader = False
            if not self._replica.consensus.read(token, any_replica=any_replica):
                self.reject_reads(token, outbox)

    def _propose_batch(self, level: int, batch: Batch, outbox: Outbox) -> None:
        if not batch.arrived_at:
            batch.arrived_at = outbox.arrived_at
        batch.taken_at = outbox.moment
        rejection = self._append(level, batch, outbox)
        if rejection is not None:
            self._reject_batch(batch, rejection, outbox)

    def _append(self, level: int, batch: Batch, outbox: Outbox) -> ProposeRejection | None:
        payload = batch.payload(time_prefix(outbox.wall_us, level))
        outcome = self._replica.append(EntryKind.COMMANDS, level, payload)
        if not isinstance(outcome, Entry):
            return outcome
        self._appended_work += batch.work
        batch.work_in_log = self._appended_work
        self._pending[outcome.index] = Pending(outcome.term, batch)
        return None

    def _propose_follow_ups(self, level: int, outbox: Outbox) -> None:
        self._log_was_full = False
        # `propose` has just emptied `_urgent`, so that batcher can pack the follow-ups into
        # entries.
        for admitted in self.follow_ups.values():
            self._urgent.add(THIS_NODE, admitted)
        for batch in self._urgent.take():
            if self._append(level, batch, outbox) is not None:
                # Keep the commands. If they were dropped, this node would resend the requests that
                # led to them, and those requests would fill the logs of other groups.
                # Try again before every client batch, or clients would take all freed capacity.
                self._log_was_full = True
                return
            self._pending_commands += len(batch.submissions)
            for name in list(islice(self.follow_ups, len(batch.submissions))):
                del self.follow_ups[name]

    def _reject_batch(self, batch: Batch, rejection: ProposeRejection, outbox: Outbox) -> None:
        self._pending_commands -= len(batch.submissions)
        is_leader = rejection is not ProposeRejection.NOT_LEADER
        result = self._busy() if is_leader else _not_leader(self._replica)
        position = 0
        for connection, ids in batch.clients:
            if connection == THIS_NODE and rejection is ProposeRejection.LOG_FULL:
                # Maintenance becomes a follow-up, which gets freed capacity before clients do.
                command = batch.submissions[position]
                name = b"upkeep %d " % ids[0] + command.SerializeToString()
                self.follow_ups[name] = _in_slot(command, ids[0])
                self._log_was_full = True
            else:
                self._reply(connection, ids, [result] * len(ids), outbox)
            position += len(ids)

    # --- Replying ---

    def commands_of(self, entry: Entry) -> Sequence[Submission]:
        """Return the commands in `entry`, which need no parsing if this leader appended them."""
        pending = self._pending.get(entry.index)
        return commands_in(entry.payload) if pending is None else pending.batch.submissions

    def take(self, entry: Entry) -> Batch | None:
        """Remove and return the batch of `entry`, or None if this leader did not append it."""
        pending = self._pending.pop(entry.index, None)
        if pending is None:
            return None
        assert pending.term == entry.term, "a leader's own entry was replaced"
        if self._replica.log_time - entry.stamp <= FAST_COMMIT_MS:
            self._commits_are_fast_until = self._replica.consensus.now_ms + FAST_COMMIT_AGE_MS
        self._pending_commands -= len(pending.batch.submissions)
        self._appended_work -= pending.batch.work
        return pending.batch

    def is_overdue(self, entry: Entry) -> bool:
        """Return whether this leader appended the unapplied `entry` over ``OVERDUE_MS`` ago."""
        return entry.index in self._pending and self._replica.log_time - entry.stamp > OVERDUE_MS

    def reply_early(self, entry: Entry, results: list[bytes], outbox: Outbox) -> None:
        """Send the predicted `results` of the committed but unapplied `entry`. An empty result
        means that the command gets its reply when it is applied.
        """
        pending = self._pending.get(entry.index)
        if pending is None:
            return
        batch = pending.batch
        position = 0
        for connection, ids in batch.clients:
            positions = range(position, position + len(ids))
            known = [index for index in positions if results[index] and index not in batch.replied]
            if known:
                batch.replied.update(known)
                early_ids = [ids[index - position] for index in known]
                self._reply(connection, early_ids, [results[index] for index in known], outbox)
            position += len(ids)

    def reply_to_batch(self, batch: Batch, results: list[bytes], outbox: Outbox) -> None:
        replica = self._replica
        position = 0
        # `applied` does not include the entry of `batch` yet.
        durable_at, committed_at = replica.log_timings.of(replica.applied[0] + 1)
        moments = (batch.arrived_at, batch.taken_at, durable_at, committed_at)
        # Rejections cost almost nothing. They would raise the limit while a backup locks all keys,
        # just before the same commands are retried and succeed.
        if batch.work and 2 * errors_in(results) <= len(results):
            self._limit.measure(
                batch.work_in_log,
                appended_at=batch.taken_at,
                committed_at=committed_at,
                is_saturated=self.has_waiting,
            )
        for connection, ids in batch.clients:
            end = position + len(ids)
            own_results = results[position:end]
            if connection > THIS_NODE:
                operations = batch.operations[position:end]
                submissions = batch.submissions[position:end]
                outbox.served.count_commands(
                    replica.group, operations, submissions, own_results, moments
                )
                if outbox.auditor.is_on:
                    outbox.auditor.answered(connection, replica.group, submissions, own_results)
            if batch.replied:
                rest = [index for index in range(position, end) if index not in batch.replied]
                ids = [ids[index - position] for index in rest]
                own_results = [results[index] for index in rest]
            if ids:
                self._reply(connection, ids, own_results, outbox)
            position = end
        assert position == len(results), "each command must have one result"

    def lose_leadership(self, outbox: Outbox) -> None:
        """Fail all pending commands: appended ones with ``UNCERTAIN``, because the next leader may
        commit them, and the others with ``NOT_LEADER``.
        """
        replica = self._replica
        result = error_result(
            UNCERTAIN,
            "leadership was lost before the command was committed; its outcome is unknown",
        )
        for pending in self._pending.values():
            results = [result] * len(pending.batch.submissions)
            self.reply_to_batch(pending.batch, results, outbox)
        for batch in self._urgent.take() + self._batcher.take():
            self._reject_batch(batch, ProposeRejection.NOT_LEADER, outbox)
        for connection, admitted in self._postponed:
            results = [_not_leader(replica)] * len(admitted.ids)
            replica.reply(connection, admitted.ids, results, outbox)
        self._postponed.clear()
        self._reject_waiting(_not_leader(replica), outbox)
        self._pending.clear()
        self._pending_commands = self._appended_work = 0
        for admitted in self.follow_ups.values():
            self._own.subtract(admitted.ids)
        self.follow_ups.clear()
        replica.log_timings.forget()

    def close(self, outbox: Outbox) -> None:
        """Fail all pending commands and queries, because the replica was removed."""
        self.lose_leadership(outbox)
        result = error_result(
            WRONG_GROUP,
            "this node no longer has a replica of the requested group; try another node",
        )
        for connection, request in self.reads.close():
            self._replica.reply(connection, [request], [result], outbox)

    def reject_all_reads(self, outbox: Outbox) -> None:
        """Reject all pending queries, because the state is lost."""
        for connection, request in self.reads.close():
            self._replica.reply(connection, [request], [REBUILDING], outbox)

    def reject_reads(self, token: int, outbox: Outbox) -> None:
        """Redirect the batch of queries `token`, which got no read index, to the leader."""
        result = _not_leader(self._replica)
        for connection, request in self.reads.reject(token):
            self._replica.reply(connection, [request], [result], outbox)

    def check_invariants(self, *, is_leader: bool) -> None:
        assert self._pending_commands >= 0
        assert not self._pending or is_leader
        assert self._appended_work == sum(entry.batch.work for entry in self._pending.values())


def _is_exempt(proposed: Proposed) -> bool:
    return proposed.urgent or proposed.connection == NODES


def _only_finishes(admitted: Admitted) -> bool:
    return all(submission.WhichOneof("command") == "finish" for submission in admitted.submissions)


def _own_command(submission: Submission) -> Admitted:
    """Wrap a command that this node generated in a one-command batch, without validating it."""
    kind = Submission.DESCRIPTOR.fields_by_name[submission.WhichOneof("command") or ""].number
    return _in_slot(submission, kind)


def _in_slot(submission: Submission, slot: int) -> Admitted:
    # The command is encoded like a client's, so that it can share an entry with client commands.
    encoded = CommandBatch(submissions=[submission]).SerializeToString()
    return Admitted([submission], [slot], encoded)


def _not_leader(replica: ReplicaBase) -> bytes:
    return replica.not_leader().SerializeToString()


def _suits_follower(query: Query) -> bool:
    """Return whether a follower may serve the linearizable `query`."""
    # A query with `asked_at` was blocked by a lock, and needs the leader's lock queue.
    return (
        query.any_replica
        and query.consistency == Query.LINEARIZABLE
        and not query.asked_at
        and query.WhichOneof("query") in ("get", "range", "txn")
    )
