"""The snapshot transfers of one replica: those it sends as leader and the one it receives.

The chunk protocol is in ``snapshot_stream.py``.
"""

from collections.abc import Callable
from typing import Final

from kvorum_server.config.options import Config
from kvorum_server.replica.base import ReplicaBase
from kvorum_server.replica.catch_up import CatchUps
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.snapshot_stream import (
    SnapshotReceiver,
    SnapshotSender,
    size_of,
)
from kvorum_server.storage.engine import space_prefix
from kvorum_server.storage.overlay import Overlay
from kvorum_server.types import (
    NodeId,
    ReplicaId,
    SnapshotChunk,
    SnapshotResponse,
    SnapshotWanted,
)

CHUNKS_PER_TURN: Final = 4
"""The limit for each follower, which keeps a turn short."""

UNLIMITED: Final = 1 << 62
"""A budget that disables throttling."""

CHUNKS_PER_TIMEOUT: Final = 4
"""The fewest chunks that throttling allows per ``snapshot_timeout_ticks``, to prevent a timeout."""

SNAPSHOT_REQUEST_TICKS: Final = 8
"""The interval at which a rebuilding replica requests a snapshot."""


class SnapshotTransfers:
    """One replica's transfers. `new_transfer` and `new_space` return ids that are unique on this
    node.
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
        """The followers for which ``produce`` must start a snapshot."""
        self.catch_ups = CatchUps(replica, config)
        self.rebuilding: set[ReplicaId] = set()
        """The rebuilding followers whose snapshot is scheduled or being sent."""
        self._request_ticks = 0
        self.sharers = 1
        """The number of groups on this node that are sending snapshots."""
        self._budget = 0
        """Bytes that may be sent before the next tick. Negative if a chunk exceeded the budget."""
        self.receiver: SnapshotReceiver | None = None
        self._abandoned_spaces: list[int] = []

    # --- Sending ---

    def begin(self, target: ReplicaId) -> None:
        """Schedule sending compacted entries to `target`, from the disk or else as a snapshot. Do
        nothing if `target` is still receiving a snapshot.
        """
        # Close completed transfers before checking `_senders`, because a follower that has just
        # installed a snapshot may already need a newer one.
        self._finish_installed_transfers()
        if target not in self._senders and not self.catch_ups.begin(target):
            self._wanted.add(target)

    def begin_rebuild(self, target: ReplicaId, wanted: SnapshotWanted) -> None:
        """Schedule a snapshot for `target`, unless it is already receiving one. A rebuilding
        follower sends the request `wanted` repeatedly.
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
                self._end(target)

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
        for target in self._take_ready_targets():
            self.catch_ups.snapshot_started(target)
            self._senders[target] = SnapshotSender(
                transfer=self._new_transfer(),
                meta=replica.meta(),
                view=self._overlay.engine.bulk_snapshot(),
                space=replica.space,
                config=self._config,
            )
        for target, sender in self._senders.items():
            for _ in range(CHUNKS_PER_TURN):
                if not sender.can_produce or self._budget <= 0:
                    break
                chunk = sender.next_chunk(replica.consensus.term)
                self._budget -= size_of(chunk.rows)
                replica.send(target, chunk, outbox)

    def _take_ready_targets(self) -> list[ReplicaId]:
        """Remove and return the scheduled followers that have reported free disk space.

        A follower with a full disk ignores chunks. A snapshot that waited for it would still have
        the rows that were deleted to make space, and would fill its disk again.
        """
        if not self._wanted:
            return []
        status = self._replica.consensus.status()
        removed = self._wanted - status.matched.keys()
        ready = self._wanted & status.replicas_with_space
        self._wanted -= removed | ready
        self.rebuilding -= removed
        return sorted(ready)

    def needed_from(self) -> int | None:
        """Return the lowest index after which a follower needs entries, among the followers that
        are receiving a snapshot or compacted entries. Return None if there are none.
        """
        # If the in-memory log exceeds its size limit, the caller compacts past this index anyway.
        # Followers then get the entries from the disk.
        snapshots = [sender.meta.index for sender in self._senders.values()]
        return min(snapshots + self.catch_ups.needed_after(is_sending=True), default=None)

    def _refill_budget(self) -> None:
        """Set the bytes that may be sent until the next tick. All groups share
        ``snapshot_bytes_per_second``, so that snapshots do not slow down client requests.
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
        return bool(self._senders)

    @property
    def chunks_in_flight(self) -> int:
        return max((sender.chunks_in_flight for sender in self._senders.values()), default=0)

    @property
    def has_work(self) -> bool:
        if not self._senders:
            return False
        return self._budget > 0 and any(sender.can_produce for sender in self._senders.values())

    def acknowledged(self, source: ReplicaId, message: SnapshotResponse) -> None:
        sender = self._senders.get(source)
        if sender is None or sender.transfer != message.transfer:
            return
        if message.refused or not sender.acknowledge(message.next_number):
            self._give_up(source)
        elif source in self.rebuilding and sender.finished:
            # The transfer has succeeded, but the follower's log may have fallen behind during it.
            # `_give_up` makes the leader probe the follower again.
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
        self.catch_ups.clear()
        self.rebuilding.clear()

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
        """Store the rows of a `chunk` from the current leader, and respond.

        The ReplicaManager installs the snapshot after the last chunk and a flush. An unfinished
        transfer is abandoned if a chunk is corrupt, another transfer starts, or no chunk is
        accepted within the timeout.
        """
        replica = self._replica
        if replica.disk_full:
            return  # the leader resends the chunk and eventually times out
        consensus = replica.consensus
        if chunk.term != consensus.term or consensus.leader != source:
            return
        # A rebuilding follower can use a snapshot older than its commit index, provided that its
        # log still has all entries after the snapshot.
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
                return  # the complete snapshot is waiting for its flush
            if chunk.number != 0:  # the start of this transfer is missing
                self._respond(source, chunk, 0, outbox, refused=True)
                return
            self.abandon()
            receiver = SnapshotReceiver(source=source, chunk=chunk, space=self._new_space())
            self.receiver = receiver
        elif (
            self._replica.disk_space.engine_is_behind
            and receiver.idle_ticks < self._throttled_chunk_ticks
        ):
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
        """Return the receiver exactly once, after its last chunk has arrived."""
        receiver = self.receiver
        if receiver is None or not receiver.complete or receiver.reported:
            return None
        receiver.reported = True
        return receiver

    def abandon(self) -> None:
        if self.receiver is not None:
            self._abandoned_spaces.append(self.receiver.space)
            self.receiver = None

    def take_abandoned(self) -> list[int]:
        """Remove and return the spaces of abandoned transfers, which the caller must drop."""
        spaces, self._abandoned_spaces = self._abandoned_spaces, []
        return spaces

    @property
    def in_progress(self) -> bool:
        return bool(
            self._senders
            or self._wanted
            or self.catch_ups.is_sending
            or self.receiver
            or self._abandoned_spaces
        )

    # --- Time ---

    def tick(self, outbox: Outbox) -> None:
        """End completed and expired transfers. A rebuilding replica also requests a snapshot."""
        if self._replica.consensus.rebuilding:
            self._request_snapshot(outbox)
        if self._senders:
            self._refill_budget()
            # A transfer is complete when the follower acknowledges the snapshot's last log index.
            self._finish_installed_transfers()
            full = self._replica.consensus.status().full_replicas
            for target, sender in list(self._senders.items()):
                self.catch_ups.snapshot_continues(target, sender.timeout_ticks)
                # A snapshot must not wait for a full disk (see `_take_ready_targets`). A transfer
                # with progress continues, because a flush may free enough space for the rest.
                is_waiting = target in full and not sender.has_progress
                # After a timeout, the leader probes the follower again and sends a new snapshot if
                # necessary.
                if is_waiting or not sender.tick():
                    self._give_up(target)
        self.catch_ups.tick(is_over_budget=self._replica.disk_space.retains_too_much)
        receiver = self.receiver
        if receiver is not None and not receiver.tick(self._config.snapshot_timeout_ticks):
            self.abandon()
