"""The snapshot transfers of one replica: those it sends as leader and the one it receives.

The chunk protocol is in ``snapshot_stream.py``.
"""

from collections.abc import Callable
from dataclasses import dataclass

from kvorum_server.config import Config
from kvorum_server.replica.base import ReplicaBase
from kvorum_server.replica.log_tail import LogTail
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.snapshot_stream import (
    RESEND_TICKS,
    SnapshotReceiver,
    SnapshotSender,
    size_of,
)
from kvorum_server.storage.engine import space_prefix
from kvorum_server.storage.overlay import Overlay
from kvorum_server.types import (
    AppendRequest,
    Entry,
    NodeId,
    ReplicaId,
    SnapshotChunk,
    SnapshotResponse,
    SnapshotWanted,
)

CHUNKS_PER_TURN = 4

UNLIMITED = 1 << 62
"""A number of bytes so large that, as the per-tick limit for sending snapshot data, it disables
throttling.
"""

CHUNKS_PER_TIMEOUT = 4
"""The minimum number of snapshot chunks that throttling lets through per
``snapshot_timeout_ticks``. This keeps a throttled transfer from timing out.
"""

SNAPSHOT_REQUEST_TICKS = 8
"""The number of timer ticks between snapshot requests from a replica that has lost its state
machine data.
"""


@dataclass(slots=True)
class CatchUp:
    """The leader's record of a follower that has installed a snapshot and still needs the log
    entries after that snapshot. ``matched`` is the last log index that the follower has
    acknowledged.
    """

    # The leader reads these entries from its LogTail and sends one AppendRequest at a time. This
    # ends when the leader's in-memory log has the follower's next entry, or on a timeout.
    matched: int
    is_due: bool = True
    idle_ticks: int = 0

    def move_to(self, matched: int) -> None:
        """Record that the follower has acknowledged all log entries up to the index `matched`. If
        the index has increased, schedule sending the next entries and reset the timeout.
        """
        if matched > self.matched:
            self.matched, self.is_due, self.idle_ticks = matched, True, 0

    def tick(self, timeout_ticks: int) -> bool:
        """Count a timer tick in which the follower acknowledged no new log entries, and
        periodically schedule a resend.

        Return False if the follower has made no progress for `timeout_ticks` ticks. The caller
        should then stop sending it entries.
        """
        self.idle_ticks += 1
        self.is_due |= self.idle_ticks % RESEND_TICKS == 0
        return self.idle_ticks < timeout_ticks


class SnapshotTransfers:
    """Sends and receives the snapshots of one replica. The callbacks ``new_transfer`` and
    ``new_space`` return a transfer id and a storage key prefix number, each unique on this node.
    """

    def __init__(
        self,
        replica: ReplicaBase,
        *,
        overlay: Overlay,
        config: Config,
        new_transfer: Callable[[], int],
        new_space: Callable[[], int],
    ) -> None:
        self._replica = replica
        self._overlay = overlay
        self._config = config
        self._new_transfer = new_transfer
        self._new_space = new_space
        self._senders: dict[ReplicaId, SnapshotSender] = {}
        self._wanted: set[ReplicaId] = set()
        self._catching_up: dict[ReplicaId, CatchUp] = {}
        self._tail: LogTail | None = None
        self._tail_ticks = 0
        """The number of timer ticks until the leader may delete its ``LogTail``, the temporary copy
        of log entries that followers need after a snapshot.
        """
        self._catch_up_timeout_ticks = config.snapshot_timeout_ticks
        """The number of timer ticks after which the leader stops sending log entries to a follower
        that has installed a snapshot but makes no further progress. All followers share this value.
        """
        self.rebuilding: set[ReplicaId] = set()
        """Followers that still have their Raft log, but need a snapshot because they lost their
        state machine data.
        """
        self._request_ticks = 0
        self.sharers = 1
        """The number of groups on this node that are sending snapshots."""
        self.engine_is_behind = False
        """Whether the storage engine has too many rows that await a flush or a compaction."""
        self._budget = 0
        """Bytes that may be sent before the next tick. Negative if a chunk exceeded the budget."""
        self.receiver: SnapshotReceiver | None = None
        self._abandoned_spaces: list[int] = []

    # --- Sending ---

    def begin(self, target: ReplicaId) -> None:
        """Schedule sending a snapshot to the follower `target`, which needs log entries that the
        leader has already compacted. Do nothing if a snapshot is still being sent to `target`.

        If the leader has kept a separate copy of the compacted entries, send those entries instead
        of a snapshot.
        """
        # Close completed transfers before checking `_senders`, because a follower that has just
        # installed a snapshot may already need a newer one.
        self._finish_installed_transfers()
        if target in self._senders:
            return
        matched = self._replica.consensus.status().matched.get(target, 0)
        if self._tail is not None and self._tail.has_entry_after(matched):
            self._catching_up.setdefault(target, CatchUp(matched)).move_to(matched)
        else:
            self._wanted.add(target)

    def begin_rebuild(self, target: ReplicaId, wanted: SnapshotWanted) -> None:
        """Schedule sending a snapshot to the follower `target`, which has lost its state machine
        data but still has its log. `wanted` is the follower's request for the snapshot.

        The follower repeats that request periodically until its data is restored. Do nothing if a
        snapshot is already being sent to `target`.
        """
        replica = self._replica
        configuration = replica.consensus.configuration
        if not replica.is_leader or wanted.term != replica.consensus.term:
            return
        if target in self._senders or configuration.identity_of(target) is None:
            return
        self._wanted.add(target)
        # This follower keeps acknowledging log entries, so its log index does not show whether the
        # snapshot has arrived. The transfer ends when the last chunk is acknowledged instead.
        self.rebuilding.add(target)

    def _finish_installed_transfers(self) -> None:
        matched = self._replica.consensus.status().matched
        for target, sender in list(self._senders.items()):
            if target not in self.rebuilding and matched.get(target, 0) >= sender.meta.index:
                self._keep_tail_after(sender)
                self._end(target)

    def _keep_tail_after(self, completed: SnapshotSender) -> None:
        # Reuse the timeout of the completed transfer, which grows with the snapshot's size.
        self._tail_ticks = self._catch_up_timeout_ticks = completed.timeout_ticks

    def _end(self, target: ReplicaId) -> None:
        self._senders.pop(target).close()
        self.rebuilding.discard(target)

    def produce(self, outbox: Outbox) -> None:
        """Start the scheduled snapshot transfers to followers, and send a bounded number of chunks.

        Call this after the applied rows are written to the engine, so that an engine snapshot
        contains exactly the applied state. Each follower has at most one transfer, which keeps one
        engine snapshot open until it ends.
        """
        replica = self._replica
        assert len(self._overlay) == 0
        if self._wanted and self._tail is None:
            self._tail = LogTail(self._overlay, self._new_space(), replica.applied)
        for target in sorted(self._wanted):
            self._catching_up.pop(target, None)
            self._senders[target] = SnapshotSender(
                transfer=self._new_transfer(),
                meta=replica.meta(),
                view=self._overlay.engine.bulk_snapshot(),
                space=replica.space,
                config=self._config,
            )
        self._wanted.clear()
        for target, catch_up in self._catching_up.items():
            if catch_up.is_due:
                catch_up.is_due = False
                self._send_tail(target, catch_up.matched, outbox)
        for target, sender in self._senders.items():
            for _ in range(CHUNKS_PER_TURN):
                if not sender.can_produce or self._budget <= 0:
                    break
                chunk = sender.next_chunk(replica.consensus.term)
                self._budget -= size_of(chunk.rows)
                replica.send(target, chunk, outbox)

    def _send_tail(self, target: ReplicaId, matched: int, outbox: Outbox) -> None:
        """Send the follower `target` the next log entries after the index `matched`.

        The entries come from ``LogTail``, which keeps copies of entries that the leader may already
        have compacted out of its Raft log.
        """
        assert self._tail is not None, "catching up requires the tail"
        term, entries = self._tail.after(matched, self._config.append_bytes_max)
        consensus = self._replica.consensus
        commit = consensus.status().commit
        request = AppendRequest(consensus.term, matched, term, entries, commit)
        self._replica.send(target, request, outbox)

    def keep(self, entry: Entry) -> None:
        """Append an applied log entry to the temporary on-disk copy of the log, from which
        followers catch up after installing a snapshot. Do nothing if no such copy is being kept.
        """
        if self._tail is not None:
            self._tail.add(entry)

    def needed_from(self) -> int | None:
        """Return the highest index up to which the leader can compact its log without dropping
        entries that a follower needs after its snapshot. Return None if no follower is receiving a
        snapshot or catching up after one.
        """
        # If the in-memory log exceeds its size limit, the caller compacts past this index anyway.
        # Followers then get the entries from LogTail, which keeps a separate copy on disk.
        snapshots = [sender.meta.index for sender in self._senders.values()]
        return min(snapshots + [one.matched for one in self._catching_up.values()], default=None)

    def forget_tail(self) -> None:
        """Discard the extra copy of log entries that the leader kept so that followers could catch
        up after installing a snapshot. The Raft log itself is not changed.
        """
        if self._tail is not None:
            self._abandoned_spaces.append(self._tail.space)
            self._tail = None
        self._tail_ticks = 0

    def _refill_budget(self) -> None:
        """Set the number of snapshot bytes that this replica may send during the next timer tick.

        This limit keeps snapshot transfers from slowing down client requests. All Raft groups on
        the node share the rate ``snapshot_bytes_per_second``.
        """
        config = self._config
        # A lagging voter is not throttled, because the group tolerates fewer failures until it has
        # caught up.
        if not self._replica.consensus.configuration.all_voters().isdisjoint(self._senders):
            self._budget = UNLIMITED
            return
        share = config.snapshot_bytes_per_second * config.tick_ms // (1000 * self.sharers)
        least = config.snapshot_chunk_bytes * CHUNKS_PER_TIMEOUT // config.snapshot_timeout_ticks
        # Unused budget does not accumulate, so there are no bursts. An overloaded node runs fewer
        # ticks and therefore sends less.
        self._budget = min(self._budget, 0) + max(share, least, 1)

    @property
    def is_sending(self) -> bool:
        """Whether this replica is sending a snapshot to any follower."""
        return bool(self._senders)

    @property
    def chunks_in_flight(self) -> int:
        """The highest number of sent but unacknowledged chunks among this replica's outgoing
        snapshot transfers.
        """
        return max((sender.chunks_in_flight for sender in self._senders.values()), default=0)

    @property
    def has_work(self) -> bool:
        """Whether more snapshot chunks can be sent now."""
        return self._budget > 0 and any(sender.can_produce for sender in self._senders.values())

    def acknowledged(self, source: ReplicaId, message: SnapshotResponse) -> None:
        """Handle a follower's response to a snapshot chunk."""
        sender = self._senders.get(source)
        if sender is None or sender.transfer != message.transfer:
            return
        if message.refused or not sender.acknowledge(message.next_number):
            self._give_up(source)
        elif source in self.rebuilding and sender.finished:
            # Probe the follower again, because its log may have fallen behind meanwhile.
            self._keep_tail_after(sender)
            self._give_up(source)

    def _give_up(self, target: ReplicaId) -> None:
        self._end(target)
        self._replica.consensus.snapshot_failed(target)

    def stop_sending(self) -> None:
        """Cancel all outgoing transfers after losing leadership. The next leader restarts them."""
        for sender in self._senders.values():
            sender.close()
        self._senders.clear()
        self._wanted.clear()
        self._catching_up.clear()
        self.rebuilding.clear()
        self.forget_tail()

    # --- Receiving ---

    def _request_snapshot(self, outbox: Outbox) -> None:
        """Periodically request a snapshot from the leader, unless one is being received."""
        replica = self._replica
        self._request_ticks += 1
        leader = replica.consensus.leader
        is_due = self.receiver is None and self._request_ticks % SNAPSHOT_REQUEST_TICKS == 0
        if is_due and leader not in (None, replica.replica):
            replica.send(leader, SnapshotWanted(replica.consensus.term), outbox)

    def receive(
        self,
        peer: NodeId,
        source: ReplicaId,
        chunk: SnapshotChunk,
        outbox: Outbox,
    ) -> None:
        """Store the rows of a snapshot `chunk` from the leader of the current term, and respond.
        Ignore a chunk from any other sender.

        If this node's disk is full, ignore the chunk too. The leader resends it and eventually
        times out.

        This method does not install the snapshot. After the last chunk, the ReplicaManager flushes
        the rows to disk and installs them atomically.

        An unfinished transfer and its rows are dropped if the commit index passes the snapshot's
        index, the leader changes, or the transfer times out.
        """
        replica = self._replica
        if replica.disk_full:
            return
        consensus = replica.consensus
        if chunk.term != consensus.term or consensus.leader != source:
            return
        # A follower that lost only its state machine data can use a snapshot older than its commit
        # index, provided that its log still has all entries after the snapshot.
        useful = (
            chunk.meta.index >= replica.log_start
            if consensus.rebuilding
            else chunk.meta.index > consensus.status().commit
        )
        if not useful:
            self._respond(source, chunk, 0, outbox, refused=True)
            return
        receiver = self.receiver
        if receiver is None or receiver.transfer != chunk.transfer:
            if receiver is not None and receiver.complete and receiver.source == source:
                return
            if chunk.number != 0:
                self._respond(source, chunk, 0, outbox, refused=True)
                return
            self.abandon()
            receiver = SnapshotReceiver(source=source, chunk=chunk, space=self._new_space())
            self.receiver = receiver
        elif self.engine_is_behind and receiver.idle_ticks < self._throttled_chunk_ticks:
            # Unflushed rows stay in memory. The sender resends the ignored chunk, and accepting an
            # occasional one prevents a timeout.
            return
        rows = receiver.accept(chunk)
        if rows is None:
            self.abandon()
            self._respond(source, chunk, 0, outbox, refused=True)
            return
        prefix = space_prefix(receiver.space)
        for key, value in rows:
            self._overlay.put(prefix + key, value)
        self._respond(source, chunk, receiver.next_number, outbox)

    @property
    def _throttled_chunk_ticks(self) -> int:
        return self._config.snapshot_timeout_ticks // CHUNKS_PER_TIMEOUT

    def _respond(
        self,
        source: ReplicaId,
        chunk: SnapshotChunk,
        next_number: int,
        outbox: Outbox,
        *,
        refused: bool = False,
    ) -> None:
        response = SnapshotResponse(chunk.term, chunk.transfer, next_number, refused)
        self._replica.send(source, response, outbox)

    def arrived(self) -> SnapshotReceiver | None:
        """Return the SnapshotReceiver once all chunks of the incoming snapshot have arrived. Each
        receiver is returned only once; all other calls return None.
        """
        receiver = self.receiver
        if receiver is None or not receiver.complete or receiver.reported:
            return None
        receiver.reported = True
        return receiver

    def abandon(self) -> None:
        """Cancel the incoming snapshot transfer, and mark the rows received so far for deletion."""
        if self.receiver is not None:
            self._abandoned_spaces.append(self.receiver.space)
            self.receiver = None

    def take_abandoned(self) -> list[int]:
        """Return the integer key prefixes under which snapshot transfers have left obsolete rows in
        the storage engine. Each prefix is returned only once, and the caller should delete its
        rows.
        """
        spaces, self._abandoned_spaces = self._abandoned_spaces, []
        return spaces

    @property
    def in_progress(self) -> bool:
        """Whether this replica has any of the following snapshot work left:

        - Sending or receiving a snapshot.
        - Keeping the log entries that a follower needs after it installs a snapshot.
        - Deleting stored rows that a snapshot transfer no longer uses.
        """
        return bool(
            self._senders
            or self._wanted
            or self._catching_up
            or self._tail is not None
            or self.receiver
            or self._abandoned_spaces
        )

    # --- Time ---

    def tick(self, outbox: Outbox) -> None:
        """Advance the timers of this replica's snapshot transfers, and end the transfers that have
        completed or timed out.

        If this replica has lost its data, also request a snapshot from the leader periodically.
        """
        if self._replica.consensus.rebuilding:
            self._request_snapshot(outbox)
        if self._senders:
            self._refill_budget()
            # A transfer is complete when the follower acknowledges the snapshot's last log index.
            self._finish_installed_transfers()
            for target, sender in list(self._senders.items()):
                # After `snapshot_timeout_ticks` without progress, the leader probes the follower
                # again and sends a new snapshot if necessary.
                if not sender.tick():
                    self._give_up(target)
        if self._tail is not None:
            self._tick_tail()
        receiver = self.receiver
        if receiver is not None and not receiver.tick(self._config.snapshot_timeout_ticks):
            self.abandon()

    def _tick_tail(self) -> None:
        """Handle a timer tick for ``LogTail``, an on-disk copy of compacted log entries from which
        followers catch up after a snapshot.

        A follower stops using the copy when the in-memory log has its next entry, or when it has
        made no progress for too long. The copy is discarded when no follower has used it recently,
        or when the disk is full.
        """
        replica = self._replica
        for target, catch_up in list(self._catching_up.items()):
            if catch_up.matched >= replica.log_start:
                del self._catching_up[target]
                self._tail_ticks = self._catch_up_timeout_ticks
            elif not catch_up.tick(self._catch_up_timeout_ticks):
                del self._catching_up[target]
                replica.consensus.snapshot_failed(target)
        if replica.disk_full:
            for target in self._catching_up:
                replica.consensus.snapshot_failed(target)
            self._catching_up.clear()
        # A follower that has just reached the in-memory log is still far behind, and the next
        # checkpoint may compact the entries that it needs. Without the tail, it would need another
        # snapshot.
        self._tail_ticks = max(0, self._tail_ticks - 1)
        is_needed = self._senders or self._wanted or self._catching_up or self._tail_ticks
        if replica.disk_full or not is_needed:
            self.forget_tail()
