"""The snapshot transfers of one replica: those that it sends as leader and the one that it
receives.

How chunks travel is told in ``snapshot_stream.py``.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvorum_server.config import Config
from kvorum_server.replica.log_tail import LogTail
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.snapshot_stream import RESEND_TICKS, SnapshotReceiver, SnapshotSender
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

if TYPE_CHECKING:
    from kvorum_server.replica.replica import Replica

CHUNKS_PER_TURN = 4

UNLIMITED = 1 << 62
"""More bytes than leave within a tick."""

CHUNKS_PER_TIMEOUT = 4
"""However many groups share the pace, each sends so much that nobody takes it for gone."""

WANT_TICKS = 8
"""A replica without a state asks for a snapshot this often until one comes."""


@dataclass(slots=True)
class CatchUp:
    """A follower that has its snapshot and gets what came after it from the disk, a request at a
    time, until the log goes on from where it is. Who stands still is given up.
    """

    matched: int
    is_due: bool = True
    idle_ticks: int = 0

    def move_to(self, matched: int) -> None:
        """It has acknowledged everything up to here."""
        if matched > self.matched:
            self.matched, self.is_due, self.idle_ticks = matched, True, 0

    def tick(self, timeout_ticks: int) -> bool:
        """Asks again now and then, since messages get lost; False when it stands still."""
        self.idle_ticks += 1
        self.is_due |= self.idle_ticks % RESEND_TICKS == 0
        return self.idle_ticks < timeout_ticks


class SnapshotTransfers:
    """``new_transfer`` and ``new_space`` give numbers that are unique on this node."""

    def __init__(
        self,
        *,
        overlay: Overlay,
        config: Config,
        new_transfer: Callable[[], int],
        new_space: Callable[[], int],
    ) -> None:
        self._overlay = overlay
        self._config = config
        self._new_transfer = new_transfer
        self._new_space = new_space
        self._senders: dict[ReplicaId, SnapshotSender] = {}
        self._wanted: set[ReplicaId] = set()
        self._catching_up: dict[ReplicaId, CatchUp] = {}
        self._tail: LogTail | None = None
        self.rebuilding: set[ReplicaId] = set()
        """Targets whose log needs no snapshot: they have lost their state."""
        self._want_ticks = 0
        self.sharers = 1
        """How many groups of this node are sending snapshots."""
        self._budget = 0
        """Bytes that may leave before the next tick; less than nothing after a chunk was larger."""
        self.receiver: SnapshotReceiver | None = None
        self._abandoned_spaces: list[int] = []

    # --- Sending ---

    def begin(self, replica: "Replica", target: ReplicaId) -> None:
        """A follower needs entries that the log no longer holds.

        It may have installed the last snapshot in this very turn and need a newer one already.
        """
        self._end_arrived(replica)
        if target in self._senders:
            return
        matched = replica.consensus.status().matched.get(target, 0)
        if self._tail is not None and self._tail.reaches_on_from(matched):
            self._catching_up.setdefault(target, CatchUp(matched)).move_to(matched)
        else:
            self._wanted.add(target)

    def begin_rebuild(self, replica: "Replica", target: ReplicaId, wanted: SnapshotWanted) -> None:
        """A follower has lost its state; one that is being sent a snapshot gets no second one.

        It asks again and again, and goes on acknowledging entries meanwhile. What it has matched
        tells nothing, so its transfer is over when the last chunk is acknowledged; if that did not
        help, it asks again. It installs any snapshot from which its log leads on, be it older than
        what is committed.
        """
        configuration = replica.consensus.configuration
        if not replica.is_leader or wanted.term != replica.consensus.term:
            return
        if target in self._senders or configuration.identity_of(target) is None:
            return
        self._wanted.add(target)
        self.rebuilding.add(target)

    def _end_arrived(self, replica: "Replica") -> None:
        matched = replica.consensus.status().matched
        for target, sender in list(self._senders.items()):
            if target not in self.rebuilding and matched.get(target, 0) >= sender.meta.index:
                self._end(target)

    def _end(self, target: ReplicaId) -> None:
        self._senders.pop(target).close()
        self.rebuilding.discard(target)

    def produce(self, replica: "Replica", outbox: Outbox) -> None:
        """Starts what was begun in this turn and sends a bounded number of chunks.

        Comes after the turn's rows were written, so that a view holds exactly the applied state.

        There is one transfer per follower; it takes its view once and gives it back with the last
        chunk.
        """
        assert len(self._overlay) == 0
        if replica.comparison.is_in_doubt:
            return
        if self._wanted and self._tail is None:
            self._tail = LogTail(self._overlay, self._new_space(), replica.applied)
        for target in sorted(self._wanted):
            self._catching_up.pop(target, None)
            self._senders[target] = SnapshotSender(
                transfer=self._new_transfer(),
                meta=replica.meta(),
                view=self._overlay.engine.snapshot(),
                space=replica.space,
                config=self._config,
            )
        self._wanted.clear()
        for target, catch_up in self._catching_up.items():
            if catch_up.is_due:
                catch_up.is_due = False
                self._send_tail(replica, target, catch_up.matched, outbox)
        for target, sender in self._senders.items():
            for _ in range(CHUNKS_PER_TURN):
                if not sender.can_produce or self._budget <= 0:
                    break
                chunk = sender.next_chunk(replica.consensus.term)
                self._budget -= sum(len(key) + len(value) for key, value in chunk.rows)
                replica.send(target, chunk, outbox)

    def _send_tail(
        self, replica: "Replica", target: ReplicaId, matched: int, outbox: Outbox
    ) -> None:
        """What the leader would send if its log still reached so far back."""
        assert self._tail is not None, "who catches up does so from the tail"
        term, entries = self._tail.after(matched, self._config.append_bytes_max)
        consensus = replica.consensus
        commit = consensus.status().commit
        request = AppendRequest(consensus.term, matched, term, entries, commit)
        replica.send(target, request, outbox)

    def keep(self, entry: Entry) -> None:
        """An entry was applied: a follower may need it after its snapshot."""
        if self._tail is not None:
            self._tail.add(entry)

    def needed_from(self) -> int | None:
        """The first snapshot that is on its way, or follower behind one, needs the log after this
        index; None when nobody does.

        The log is not cut beyond that, unless it gets too long for the memory; then the follower
        gets the rest from the disk (``log_tail.py``).
        """
        snapshots = [sender.meta.index for sender in self._senders.values()]
        return min(snapshots + [one.matched for one in self._catching_up.values()], default=None)

    def forget_tail(self) -> None:
        """Nobody needs the entries on the disk any more, or their room is needed."""
        if self._tail is not None:
            self._abandoned_spaces.append(self._tail.space)
            self._tail = None

    def _earn(self, replica: "Replica") -> None:
        """A tick has passed.

        Chunks to newcomers would otherwise follow each other as fast as they are acknowledged, on a
        machine that has to answer clients meanwhile. So a node earns ``snapshot_bytes_per_second``
        tick by tick, and the groups that send a snapshot share it. Nothing is saved up: there are
        no bursts, and a node that is too busy for its ticks sends less. A voter that has fallen
        behind gets its snapshot as fast as it can take it: until then its group can lose fewer
        others.
        """
        config = self._config
        if not replica.consensus.configuration.all_voters().isdisjoint(self._senders):
            self._budget = UNLIMITED
            return
        share = config.snapshot_bytes_per_second * config.tick_ms // (1000 * self.sharers)
        least = config.snapshot_chunk_bytes * CHUNKS_PER_TIMEOUT // config.snapshot_timeout_ticks
        self._budget = min(self._budget, 0) + max(share, least, 1)

    @property
    def is_sending(self) -> bool:
        """Whether anybody is being sent a snapshot."""
        return bool(self._senders)

    @property
    def chunks_under_way(self) -> int:
        """Unacknowledged chunks of the transfer that has the most of them."""
        return max((sender.chunks_under_way for sender in self._senders.values()), default=0)

    @property
    def has_work(self) -> bool:
        """Whether chunks could leave next turn."""
        return self._budget > 0 and any(sender.can_produce for sender in self._senders.values())

    def acknowledged(
        self, replica: "Replica", source: ReplicaId, message: SnapshotResponse
    ) -> None:
        """The receiver says which chunk it wants next."""
        sender = self._senders.get(source)
        if sender is None or sender.transfer != message.transfer:
            return
        if message.refused or not sender.acknowledge(message.next_number):
            self._give_up(replica, source)
        elif source in self.rebuilding and sender.finished:
            # Its log may have fallen behind meanwhile: if it waits for a snapshot, look again.
            self._give_up(replica, source)

    def _give_up(self, replica: "Replica", target: ReplicaId) -> None:
        self._end(target)
        replica.consensus.snapshot_failed(target)

    def stop_sending(self) -> None:
        """Leadership is over; the next leader sends what is needed."""
        for sender in self._senders.values():
            sender.close()
        self._senders.clear()
        self._wanted.clear()
        self._catching_up.clear()
        self.rebuilding.clear()
        self.forget_tail()

    # --- Receiving ---

    def _want(self, replica: "Replica", outbox: Outbox) -> None:
        """A tick of a replica without a state: asks its leader, unless a snapshot is coming."""
        self._want_ticks += 1
        leader = replica.consensus.leader
        is_due = self.receiver is None and self._want_ticks % WANT_TICKS == 0
        if is_due and leader not in (None, replica.replica):
            replica.send(leader, SnapshotWanted(replica.consensus.term), outbox)

    def receive(
        self,
        replica: "Replica",
        peer: NodeId,
        source: ReplicaId,
        chunk: SnapshotChunk,
        outbox: Outbox,
    ) -> None:
        """A chunk of a snapshot; only the leader of the present term may send one.

        A node whose disk is full lets it go by: the sender repeats it, and gives up after a while.

        The first chunk of a transfer claims a new space; rows go there through the turn's overlay.
        After the last one the Host flushes the engine, and only then is the consensus core asked to
        install: its log and the record ``SnapshotInstalled`` change in the same write. A transfer
        that is overtaken (by commit, by another leader, by silence) is dropped together with its
        rows.
        """
        if replica.disk_full:
            return
        consensus = replica.consensus
        if chunk.term != consensus.term or consensus.leader != source:
            return
        useful = (
            chunk.meta.index >= replica.log_start
            if consensus.rebuilding
            else chunk.meta.index > consensus.status().commit
        )
        if not useful:
            self._respond(replica, source, chunk, 0, outbox, refused=True)
            return
        receiver = self.receiver
        if receiver is None or receiver.transfer != chunk.transfer:
            if receiver is not None and receiver.complete and receiver.source == source:
                return
            if chunk.number != 0:
                self._respond(replica, source, chunk, 0, outbox, refused=True)
                return
            self.abandon()
            receiver = SnapshotReceiver(source=source, chunk=chunk, space=self._new_space())
            self.receiver = receiver
        rows = receiver.accept(chunk)
        if rows is None:
            self.abandon()
            self._respond(replica, source, chunk, 0, outbox, refused=True)
            return
        prefix = space_prefix(receiver.space)
        for key, value in rows:
            self._overlay.put(prefix + key, value)
        self._respond(replica, source, chunk, receiver.next_number, outbox)

    def _respond(
        self,
        replica: "Replica",
        source: ReplicaId,
        chunk: SnapshotChunk,
        next_number: int,
        outbox: Outbox,
        *,
        refused: bool = False,
    ) -> None:
        response = SnapshotResponse(chunk.term, chunk.transfer, next_number, refused)
        replica.send(source, response, outbox)

    def arrived(self) -> SnapshotReceiver | None:
        """The transfer whose last chunk has come; said once."""
        receiver = self.receiver
        if receiver is None or not receiver.complete or receiver.reported:
            return None
        receiver.reported = True
        return receiver

    def abandon(self) -> None:
        """Forgets the transfer under way; its rows are garbage."""
        if self.receiver is not None:
            self._abandoned_spaces.append(self.receiver.space)
            self.receiver = None

    def take_abandoned(self) -> list[int]:
        """Spaces with rows that nobody needs, for the Host to delete."""
        spaces, self._abandoned_spaces = self._abandoned_spaces, []
        return spaces

    @property
    def are_under_way(self) -> bool:
        """Whether a turn has to look here at all."""
        return bool(
            self._senders
            or self._wanted
            or self._catching_up
            or self.receiver
            or self._abandoned_spaces
        )

    # --- Time ---

    def tick(self, replica: "Replica", outbox: Outbox) -> None:
        """Ends transfers that arrived or stand still; asks for one that is needed.

        One has arrived when the follower acknowledges its index. When nothing has moved for
        ``snapshot_timeout_ticks``, the follower is probed again and, if need be, gets a new one.
        """
        if replica.consensus.rebuilding:
            self._want(replica, outbox)
        if self._senders:
            self._earn(replica)
            self._end_arrived(replica)
            for target, sender in list(self._senders.items()):
                if not sender.tick():
                    self._give_up(replica, target)
        if self._tail is not None:
            self._tick_tail(replica)
        receiver = self.receiver
        if receiver is not None and not receiver.tick(self._config.snapshot_timeout_ticks):
            self.abandon()

    def _tick_tail(self, replica: "Replica") -> None:
        """Lets go who has reached the log in memory, who stands still, and the tail after the last
        of them; all of it on a full disk.
        """
        for target, catch_up in list(self._catching_up.items()):
            has_arrived = catch_up.matched >= replica.log_start
            if has_arrived or not catch_up.tick(self._config.snapshot_timeout_ticks):
                del self._catching_up[target]
                if not has_arrived:
                    replica.consensus.snapshot_failed(target)
        if replica.disk_full:
            for target in self._catching_up:
                replica.consensus.snapshot_failed(target)
            self._catching_up.clear()
        if replica.disk_full or not (self._senders or self._wanted or self._catching_up):
            self.forget_tail()
