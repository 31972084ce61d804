"""Sends a follower the entries that the leader has compacted, from the write-ahead log on disk.

Before a leader compacts entries that a follower may lack, it records the last entry that the
follower is assumed to have (its *position*), and the node retains the segments with later entries.
The leader sends a snapshot instead if the retained segments exceed their *budget* (at most
``log_retention_bytes``) or are unreadable, if its own disk is full, or if the follower lacks
earlier entries too.

To the consensus algorithm, such a follower is in the state SNAPSHOT (see ``consensus/progress.py``)
until it needs only entries that the leader has in memory. After a leader change or a restart, the
follower needs a snapshot.
"""

from collections import deque

from kvorum_server.config.options import Config
from kvorum_server.consensus.log import entry_bytes
from kvorum_server.replica.base import ReplicaBase
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.snapshot_stream import RESEND_TICKS
from kvorum_server.types import AppendRequest, AppendResponse, Entry, LogRead, ReplicaId


class CatchUp:
    """One follower that needs the entries after `start`, an (index, term)."""

    def __init__(self, start: tuple[int, int]) -> None:
        self.start = start
        self.sent = start
        """The last entry that was sent."""
        self.in_flight: deque[tuple[Entry, ...]] = deque()
        """The entries of each unacknowledged append."""
        self.unsent: deque[Entry] = deque()
        """Entries that were read from the disk and wait to be sent."""
        self.read: LogRead | None = None
        self.is_sending = False
        self.must_probe = False
        """Whether to send a *probe*: an empty append, whose response shows if the follower has
        ``sent``.
        """
        self.idle_ticks = 0
        """The ticks since the follower last acknowledged an entry."""
        self.exempt_ticks = 0
        """The ticks for which the budget does not apply, because the follower got a snapshot."""

    def acknowledge(self, matched: int) -> None:
        while self.in_flight and self.in_flight[0][-1].index <= matched:
            last = self.in_flight.popleft()[-1]
            self.start = (last.index, last.term)
            self.idle_ticks = 0
        # After `rewind`, a late response can acknowledge entries that count as unsent.
        while not self.in_flight and self.unsent and self.unsent[0].index <= matched:
            last = self.unsent.popleft()
            self.start = self.sent = (last.index, last.term)
            self.idle_ticks = 0

    def next_entries(self, bytes_max: int) -> tuple[Entry, ...]:
        """Mark the next entries as sent, and return them. They fit in `bytes_max`, unless the first
        one alone exceeds it.
        """
        entries = [self.unsent.popleft()]
        size = entry_bytes(entries[0])
        while self.unsent and size + entry_bytes(self.unsent[0]) <= bytes_max:
            entries.append(self.unsent.popleft())
            size += entry_bytes(entries[-1])
        self.in_flight.append(tuple(entries))
        self.sent = (entries[-1].index, entries[-1].term)
        return self.in_flight[-1]

    def rewind(self) -> None:
        while self.in_flight:
            self.unsent.extendleft(reversed(self.in_flight.pop()))
        self.sent = self.start

    def pause(self) -> None:
        self.in_flight.clear()
        self.unsent.clear()
        self.sent = self.start
        self.read = None
        self.is_sending = False


class CatchUps:
    """The followers for which the leader `replica` retains compacted entries."""

    def __init__(self, replica: ReplicaBase, config: Config) -> None:
        self._replica = replica
        self._config = config
        self._followers: dict[ReplicaId, CatchUp] = {}
        self._given_up: set[ReplicaId] = set()
        """Followers that are known to need a snapshot."""
        self._timeout_ticks = config.snapshot_timeout_ticks

    def needed_after(self, *, is_sending: bool = False) -> list[int]:
        """Return, for each follower, the index after which it needs entries. With `is_sending`,
        include only the followers that are receiving entries.
        """
        followers = self._followers.values()
        return [
            follower.start[0] for follower in followers if follower.is_sending or not is_sending
        ]

    @property
    def is_sending(self) -> bool:
        return bool(self._followers) and any(
            follower.is_sending for follower in self._followers.values()
        )

    def before_compaction(self, index: int) -> None:
        """Note the position of each follower that may lack entries up to `index`."""
        replica = self._replica
        for target, matched in replica.consensus.status().matched.items():
            catch_up = self._followers.get(target)
            if catch_up is not None:
                self._follow(catch_up, matched)
            elif matched < index and self._config.log_retention_bytes:
                # 0 means that the follower has not responded in this term.
                is_unknown = matched == 0 and target not in self._given_up
                if matched >= replica.log_start or is_unknown:
                    start = self._position(max(matched, replica.log_start))
                    self._followers[target] = CatchUp(start)

    def _position(self, index: int) -> tuple[int, int]:
        term = self._replica.consensus.log.term_of(index)
        assert term is not None, "the entry is compacted or missing"
        return index, term

    def _follow(self, catch_up: CatchUp, matched: int) -> None:
        """If the follower needs no compacted entry, move its position to `matched` and stop sending
        from the disk.
        """
        if matched >= max(self._replica.log_start, catch_up.start[0]):
            catch_up.start = self._position(matched)
            catch_up.pause()

    def snapshot_started(self, target: ReplicaId) -> None:
        """Retain the entries after the applied index for `target`."""
        self._followers[target] = CatchUp(self._replica.applied)
        self.snapshot_continues(target, self._config.snapshot_timeout_ticks)

    def snapshot_continues(self, target: ReplicaId, timeout_ticks: int) -> None:
        """Exempt `target` from the budget for `timeout_ticks`.

        If the entries after its snapshot were released, `target` would need a second snapshot,
        during which the budget would be exceeded again.
        """
        if target in self._followers:
            self._followers[target].exempt_ticks = self._timeout_ticks = timeout_ticks

    def begin(self, target: ReplicaId) -> bool:
        """Start or continue sending entries to `target`. Return False if it needs a snapshot."""
        catch_up = self._followers.get(target)
        if catch_up is None:
            return False
        if not catch_up.is_sending:
            catch_up.is_sending = catch_up.must_probe = True
            catch_up.idle_ticks = 0
        return True

    def rejected(self, source: ReplicaId, response: AppendResponse) -> None:
        """Handle a rejected append. Ignore the response unless the append directly followed
        ``CatchUp.sent``, as a probe does.
        """
        catch_up = self._followers.get(source)
        consensus = self._replica.consensus
        if catch_up is None or not catch_up.is_sending or response.term != consensus.term:
            return
        if response.refused_index != catch_up.sent[0]:
            return
        if consensus.status().matched.get(source, 0) < catch_up.start[0]:
            self._give_up(source)  # the follower also lacks entries that were not retained
        else:
            catch_up.rewind()  # an append was lost

    def produce(self, outbox: Outbox) -> None:
        """Send the entries that were read, and request the next ones."""
        if not self.is_sending:
            return
        matched = self._replica.consensus.status().matched
        for target, catch_up in list(self._followers.items()):
            if catch_up.is_sending and target in matched:
                self._follow(catch_up, matched[target])
                if catch_up.is_sending:
                    self._produce(target, catch_up, matched[target], outbox)

    def _produce(self, target: ReplicaId, catch_up: CatchUp, matched: int, outbox: Outbox) -> None:
        replica = self._replica
        read = catch_up.read
        if read is not None and read.is_complete:
            # An empty result means that the entries are no longer on the disk or are unreadable.
            if not read.entries:
                self._give_up(target)
                return
            catch_up.unsent.extend(read.entries)
            catch_up.read = None
        catch_up.acknowledge(matched)
        # The exemption lasts for as long as the follower makes progress.
        if catch_up.exempt_ticks and not catch_up.idle_ticks:
            catch_up.exempt_ticks = self._timeout_ticks
        if catch_up.must_probe:
            catch_up.must_probe = False
            self._send(target, catch_up.sent, (), outbox)
        if matched < catch_up.start[0]:
            return  # the probe will show whether the follower has this entry
        while catch_up.unsent and len(catch_up.in_flight) < self._config.snapshot_window:
            previous = catch_up.sent
            entries = catch_up.next_entries(self._config.append_bytes_max)
            self._send(target, previous, entries, outbox)
        if not catch_up.unsent and catch_up.read is None and catch_up.sent[0] < replica.log_start:
            first = catch_up.sent[0] + 1
            catch_up.read = LogRead(replica.group, replica.replica, first, replica.log_start)
            outbox.log_reads.append(catch_up.read)

    def _send(
        self,
        target: ReplicaId,
        previous: tuple[int, int],
        entries: tuple[Entry, ...],
        outbox: Outbox,
    ) -> None:
        consensus = self._replica.consensus
        commit = consensus.status().commit
        request = AppendRequest(consensus.term, previous[0], previous[1], entries, commit)
        self._replica.send(target, request, outbox)

    def tick(self, *, is_over_budget: bool) -> None:
        """Advance the timeouts, and release the entries that are unneeded, exceed the budget or
        occupy a full disk.
        """
        if not self._followers:
            return
        replica = self._replica
        consensus = replica.consensus
        matched = consensus.status().matched
        for target, catch_up in list(self._followers.items()):
            is_exempt = catch_up.exempt_ticks > 0
            if is_exempt:
                catch_up.exempt_ticks -= 1
            was_removed = target not in matched
            has_caught_up = not (was_removed or is_exempt) and matched[target] >= replica.log_start
            exceeds_budget = is_over_budget and not is_exempt
            if was_removed or has_caught_up:
                del self._followers[target]
            elif replica.disk_full or exceeds_budget:
                self._give_up(target)
            elif catch_up.is_sending:
                catch_up.idle_ticks += 1
                if catch_up.idle_ticks % RESEND_TICKS == 0:
                    catch_up.must_probe = True
                if catch_up.idle_ticks >= self._timeout_ticks or consensus.withholds_from(target):
                    catch_up.pause()
                    consensus.snapshot_failed(target)  # the leader probes the follower again

    def _give_up(self, target: ReplicaId) -> None:
        """Stop retaining entries for `target`, which then needs a snapshot."""
        self._given_up.add(target)
        if self._followers.pop(target).is_sending:
            self._replica.consensus.snapshot_failed(target)

    def give_up_before(self, index: int) -> None:
        """Make sure that no follower receives the entry `index` from the disk."""
        for target, catch_up in list(self._followers.items()):
            if catch_up.start[0] < index:
                self._give_up(target)

    def clear(self) -> None:
        self._followers.clear()
        self._given_up.clear()
