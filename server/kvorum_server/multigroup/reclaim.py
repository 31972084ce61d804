"""Returns the disk space of deleted rows to the file system, while the node keeps serving.

A *run* deletes the compacted history, takes a checkpoint and rewrites the engine's files. A node
starts one on request, if it exceeds its quota, or if deleted rows fill much of its files.

A leader sends neither entries nor snapshots to a full disk while the other replicas form a quorum,
so a follower with a full disk cannot receive the deletes that would free space. That follower is
*stranded*. On an operator's request it discards its outdated state and is rebuilt from a snapshot.
It keeps its log and its vote, as after corruption.
"""

from collections.abc import Callable, Generator, Iterator
from functools import partial

from kvorum_server.config.options import Config
from kvorum_server.events import Effects, ReclaimRequested, Ticked
from kvorum_server.multigroup.space import DiskSpace
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.replica import Replica
from kvorum_server.storage.record import StateLost
from kvorum_server.storage.rows import MetaRow
from kvorum_server.types import CATALOG_GROUP

STRANDED_MS = 3000

CATCH_UP_MS = 30_000
"""How long a request waits for the replicas to apply a compaction, or to discard their state."""

RETRY_PAUSES_MS = (500, 1500)
"""The pauses before a request retries a run that lacked space."""

CHECK_MS = 900
"""The minimum interval between the checks that start a run automatically."""

BATCH_MS = 10
"""The mean interval between the batches of compacted history that ``clean`` deletes. They are in
addition to the one batch per tick of ``DiskSpace.maintain``.
"""

NO_SPACE = (
    "the disk has too little free space to rewrite the database files; add disk space or delete "
    "other files, then try again"
)

Steps = Generator[None, None, str]
"""Work that yields to wait for the next tick, and returns an error message or an empty string."""


def stranded_ms(config: Config) -> int:
    """Return how long a follower must have lacked committed entries to be stranded."""
    # Even a current follower can only prove that it was up to date several heartbeats ago, so this
    # time must grow with the timer options.
    return max(STRANDED_MS, 3 * config.election_ticks_max * config.tick_ms)


def is_stranded(replica: Replica) -> bool:
    """Return whether `replica` has a full disk and a leader, but lacks committed entries."""
    return (
        replica.disk_full
        and replica.group != CATALOG_GROUP
        and replica.consensus.leader not in (None, replica.replica)
        and replica.consensus.has_leader_contact
        and not replica.has_backlog
        and not replica.is_fresh(stranded_ms(replica.consensus.config))
    )


class Reclaims:
    """Advances one node's requests and runs. `activate` includes a replica in the current turn."""

    def __init__(
        self, config: Config, space: DiskSpace, activate: Callable[[Replica], Replica]
    ) -> None:
        self._config = config
        self._space = space
        self._engine = space.engine
        self._replicas = space.replicas
        self._checkpoints = space.checkpoints
        self._activate = activate
        self._now = self._check_at = 0
        self._tick = Ticked(0)
        self._requests: dict[int, Steps] = {}
        self._results: list[tuple[int, str]] = []
        self._stranded: list[Replica] = []
        self._run: Iterator[None] | None = None
        self._started = self._finished = 0
        self._is_wanted = self._must_rewrite = False
        """Whether a request waits for a run to start, and whether ``emit`` must start a rewrite."""
        self._is_rewritten: bool | None = None
        """Whether the last rewrite was complete, or None while it is running."""
        self._error = ""
        self._reclaimed: tuple[tuple[int, int], ...] | None = None
        """The space and compacted revision of each replica at the start of the last run."""
        self._batches = 0
        """The additional batches of history that ``clean`` may delete before the next tick."""
        self.has_work = False
        """Whether the next turn must call ``clean`` and ``emit``."""

    def request(self, request: ReclaimRequested) -> None:
        """Start `request` at the next tick."""
        self._requests[request.number] = self._serve(request)

    def rewritten(self, is_complete: bool) -> None:
        self._is_rewritten = is_complete

    def tick(self, now: int, tick: Ticked, outbox: Outbox) -> bool:
        """Advance the run and the requests. Return whether any of them is unfinished."""
        self._now = now
        self._tick = tick
        if self._run is None and (self._is_wanted or self._is_due()):
            self._run = self._free_space()
        if self._run is not None:
            next(self._run, None)
        for number, steps in list(self._requests.items()):
            try:
                next(steps)
            except StopIteration as end:
                del self._requests[number]
                self._results.append((number, end.value))
        while self._stranded:
            replica = self._stranded.pop()
            if replica.consensus.rebuilding:
                # `lose_state` writes no record for a rebuilding replica. Its rows may still exist,
                # and `when_durable` below needs a write to wait for.
                outbox.records.append(StateLost(replica.group, replica.replica))
            replica.lose_state(outbox)
            # A received snapshot that does not fit on the disk would block every flush.
            self._activate(replica).transfers.abandon()
            outbox.when_durable.append(partial(self._engine.drop, replica.space))
        self.has_work = bool(self._batches or self._must_rewrite or self._results)
        return self._run is not None or bool(self._requests)

    def clean(self) -> None:
        """Delete one additional batch of history, if any is due. More would lengthen the turn."""
        if self._batches:
            self._batches = self._batches - 1 if self._space.clean() else 0

    def emit(self, effects: Effects) -> None:
        effects.rewrite = self._must_rewrite
        effects.reclaimed = tuple(self._results)
        self._must_rewrite = False
        self._results = []
        self.has_work = self._batches > 0

    # --- Requests ---

    def _serve(self, request: ReclaimRequested) -> Steps:
        if error := (yield from self._catch_up(request)):
            return error
        if not request.rewrites:
            yield from self._delete_history()
            return ""
        # Retry, because a RocksDB compaction, a snapshot or the copies of deleted values may occupy
        # the space only briefly.
        for pause_ms in RETRY_PAUSES_MS:
            error = yield from self._await_run()
            if not error:
                return ""
            retry_at = self._now + pause_ms
            while self._now < retry_at:
                yield
        return (yield from self._await_run())

    def _await_run(self) -> Steps:
        # A run that has already started may have missed the request's compaction. All requests that
        # arrive during a run therefore share the next one.
        self._is_wanted = True
        started = self._started
        while self._finished <= started:
            yield
        return self._error

    def _discard_stranded(self) -> Iterator[None]:
        """Discard the state of the replicas that stay stranded, if that can free enough space."""
        stranded = yield from self._find_stranded()
        tick, resume_bytes = self._tick, self._space.status.resume_bytes
        # Assume the best case, in which all of the engine's files are freed.
        if tick.unused_bytes + self._engine.stats().disk_bytes < resume_bytes:
            return
        log_is_short = tick.log_free_bytes is not None and tick.log_free_bytes < resume_bytes
        if log_is_short and tick.free_bytes >= resume_bytes:
            return  # only the log lacks space, so it is on a separate disk
        self._stranded += stranded
        deadline = self._now + CATCH_UP_MS
        # Wait until `tick` has dropped the rows.
        for key in [MetaRow.key(replica.space) for replica in stranded]:
            while self._engine.get(key) and self._now < deadline:
                yield

    def _find_stranded(self) -> Generator[None, None, list[Replica]]:
        """Observe the followers for several election timeouts, and return the stranded ones."""
        # A replica must stay stranded for a whole election timeout, because its leader may have
        # failed without the replica knowing yet. Count ticks, because the clock also advances while
        # the process is paused.
        config = self._config
        timeout = config.election_ticks_max
        ticks_min = stranded_ms(config) // config.tick_ms + timeout
        since: dict[tuple[Replica, int], int] = {}
        stranded: list[Replica] = []
        for tick in range(3 * ticks_min):
            yield
            followers = [replica for replica in self._replicas.values() if not replica.is_leader]
            if not followers or not self._space.status.is_full:
                return []
            # The key includes the applied index, so that any progress restarts the wait.
            found = [
                (replica, replica.applied[0])
                for replica in followers
                if is_stranded(self._activate(replica))
            ]
            since = {position: since.get(position, tick) for position in found}
            stranded = [replica for (replica, _), start in since.items() if tick - start >= timeout]
            # A follower can fall behind during the wait, when the other nodes have freed space. So
            # wait up to three times `ticks_min` while a partition's follower has a leader, but is
            # neither fresh nor stranded.
            if tick >= ticks_min and all(
                replica in stranded
                or replica.group == CATALOG_GROUP
                or replica.is_fresh(timeout * config.tick_ms)
                or not replica.consensus.has_leader_contact
                for replica in followers
            ):
                break
        return stranded

    def _catch_up(self, request: ReclaimRequested) -> Steps:
        """Wait until the replicas have compacted their history up to ``request.revisions``.

        If the disk is full and `request` permits a rewrite, first free space with a run, and
        discard the states of stranded replicas.
        """
        deadline = self._now + CATCH_UP_MS
        has_run = False
        while True:
            # The leader may send the compaction only after this node has freed some space. The
            # disk can also fill up while the replicas catch up.
            if request.rewrites and self._space.status.is_full:
                if not has_run:
                    yield from self._await_run()
                    deadline = self._now + CATCH_UP_MS
                    has_run = True
                yield from self._discard_stranded()
            behind = [
                group
                for group, replica in self._replicas.items()
                if not replica.consensus.rebuilding
                and replica.machine.status().compacted_revision < request.revisions.get(group, 0)
            ]
            if not behind:
                return ""
            if self._now >= deadline:
                return (
                    f"the node's replica of partition {behind[0]} did not apply the compaction "
                    f"within {CATCH_UP_MS // 1000} s; {self._lag_remedy()}"
                )
            yield

    def _lag_remedy(self) -> str:
        status = self._space.status
        if status.is_full:  # waiting would not help, because a full follower receives no entries
            return f"{status.describe_shortage()}; add disk space or delete other files"
        return "try again when 'kvorum status' shows no lag"

    # --- Runs ---

    def _is_due(self) -> bool:
        # RocksDB rewrites its files only when new files are added. That takes long on a quiet node,
        # and never happens while writes are rejected.
        if self._now < self._check_at:
            return False
        self._check_at = self._now + CHECK_MS
        if self._space.has_much_garbage():
            return True
        # Over the quota, another run helps only if something was compacted since the last one.
        return self._space.is_over_quota and self._compacted_revisions() != self._reclaimed

    def _compacted_revisions(self) -> tuple[tuple[int, int], ...]:
        replicas = self._replicas.values()
        return tuple(
            (replica.space, replica.machine.status().compacted_revision) for replica in replicas
        )

    def _free_space(self) -> Iterator[None]:
        started_at = self._now
        self._started += 1
        self._is_wanted = False
        self._reclaimed = self._compacted_revisions()
        yield from self._delete_history()
        self._space.forget_garbage()
        error = yield from self._checkpoint()
        if not error:
            error = yield from self._rewrite()
        self._error = error
        self._run = None
        self._finished = self._started
        # Pause for as long as this run took, so that automatic runs take at most half of the time.
        self._check_at = max(self._check_at, self._now + (self._now - started_at))

    def _delete_history(self) -> Iterator[None]:
        """Wait until no compacted history is left, and speed up its deletion."""
        cleanups = self._space.cleanups
        while self._space.cleanups == cleanups:
            self._batches = -(-self._config.tick_ms // BATCH_MS)  # rounded up
            yield

    def _checkpoint(self) -> Steps:
        started = self._checkpoints.started
        self._checkpoints.request()
        yield
        while self._checkpoints.finished <= started:
            if self._tick.flush_is_blocked:
                return NO_SPACE
            yield
        return ""

    def _rewrite(self) -> Steps:
        self._must_rewrite = True
        self._is_rewritten = None
        while self._is_rewritten is None:
            yield
        return "" if self._is_rewritten else NO_SPACE
