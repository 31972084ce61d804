"""A manually stepped cluster of consensus cores, with simulated disks and network.

A message stays in ``network`` until it is delivered or dropped, and a write stays in a node's
``writes`` until it is synced or lost in a crash. The golden scripts use this cluster. Each step
checks these invariants, for both Raft and Multi-Paxos:

* Each term has at most one leader.
* Each committed index has only one payload.
* The commit index never decreases.
* A node applies an entry only after that entry is durable on its own disk.
"""

from collections import deque
from collections.abc import Callable

from kvorum_server.config.options import Config
from kvorum_server.consensus import PROTOCOLS, ConsensusCore
from kvorum_server.consensus.ready import Randomness, ReadReady, Ready, Role
from kvorum_server.types import (
    Configuration,
    ConsensusMessage,
    Entry,
    PreVoteRequest,
    ReplicaId,
    SnapshotMeta,
    VoteRequest,
    VoteResponse,
)
from tests.kit.core_disk import Disk, Write

Sent = tuple[ReplicaId, ReplicaId, ConsensusMessage]


class Node:
    """One replica with its disk. ``consensus`` is None while it is down."""

    def __init__(self, disk: Disk) -> None:
        self.replica = disk.replica
        self.disk = disk
        self.boot = 0
        self.consensus: ConsensusCore | None = None
        self.writes: deque[Write] = deque()
        self.held = False
        """Whether writes wait for an explicit sync."""
        self.installed: SnapshotMeta | None = None
        self.applied: list[Entry] = []


class Cluster:
    """The replicas and their network. ``report`` receives a line for each notable event."""

    def __init__(
        self,
        *,
        config: Config,
        randomness: Callable[[ReplicaId], Randomness],
        protocol: str = "raft",
        report: Callable[[str, str], None] = lambda kind, line: None,
    ) -> None:
        self.config = config
        self.protocol = protocol
        self.nodes: dict[ReplicaId, Node] = {}
        self.network: list[Sent] = []
        self.blocked: set[tuple[ReplicaId, ReplicaId]] = set()
        self.committed: dict[int, Entry] = {}
        self.leaders: dict[int, ReplicaId] = {}
        self.snapshot_targets: list[tuple[ReplicaId, ReplicaId]] = []
        self.reads: list[ReadReady] = []
        self._randomness = randomness
        self._report = report

    def add(self, disk: Disk) -> None:
        """Add a replica with the contents of `disk`, and start it."""
        self.nodes[disk.replica] = Node(disk)
        self.start(disk.replica)

    def running(self) -> list[Node]:
        """Return the running nodes in ascending order."""
        return [node for node in self.nodes.values() if node.consensus is not None]

    def consensus(self, replica: ReplicaId) -> ConsensusCore:
        """Return the consensus core of a running node."""
        consensus = self.nodes[replica].consensus
        assert consensus is not None, f"n{replica} is down"
        return consensus

    # --- Crash and restart ---

    def start(self, replica: ReplicaId) -> None:
        """Start a node from its disk. Entries are applied again from the start of the log."""
        node = self.nodes[replica]
        assert node.consensus is None, f"n{replica} is already running"
        node.boot += 1
        start = node.disk.start
        node.applied = [entry for entry in node.applied if entry.index <= start.index]
        node.consensus = ConsensusCore(
            elections=PROTOCOLS[self.protocol],
            replica=replica,
            boot=node.boot,
            config=self.config,
            randomness=self._randomness(replica),
            configuration=start.configuration,
            hard_state=node.disk.hard_state,
            log_start=(start.index, start.term),
            log_start_stamp=start.stamp,
            entries=node.disk.entries,
            applied=start.index,
            rebuilding=node.disk.state_lost,
        )

    def crash(self, replica: ReplicaId) -> None:
        """Crash a node. Unsynced writes are lost, but messages in flight are not."""
        node = self.nodes[replica]
        node.consensus = None
        node.installed = None
        lost = sum(not write.is_empty for write in node.writes)
        node.writes.clear()
        self._report("crash", f"n{replica} crashed, {lost} unsynced writes lost")

    # --- Turns ---

    def drain(self, replica: ReplicaId) -> None:
        """Process all pending output of a node: send its messages and queue its writes."""
        node = self.nodes[replica]
        while node.consensus is not None and node.consensus.has_ready():
            ready = node.consensus.ready()
            assert ready != Ready(), "has_ready() was true but there is no output"
            for change in ready.transitions:
                self._transition(node, change.role, change.term, change.leader, change.reason)
            for target, message in ready.messages:
                self.send(replica, target, message)
            node.writes.append(Write(node.consensus.term, ready, node.installed))
            node.installed = None
            self._deliver_committed(node, ready.committed)
            self.reads += ready.reads
            for read in ready.reads:
                outcome = "refused" if read.index is None else f"at {read.index}"
                self._report("read", f"n{replica} read {read.token} {outcome}")
            for target in ready.snapshot_targets:
                self.snapshot_targets.append((replica, target))
                self._report("snapshot", f"n{replica} wants a snapshot sent to n{target}")
            if not node.held:
                self.sync(replica)
            while node.writes and node.writes[0].is_empty:
                self.sync(replica, 1)
        if node.consensus is not None:
            node.consensus.check_invariants()

    def sync(self, replica: ReplicaId, count: int | None = None) -> None:
        """Sync the oldest `count` writes (all by default) and send the messages they held back."""
        node = self.nodes[replica]
        assert node.consensus is not None
        for _ in range(len(node.writes) if count is None else count):
            write = node.writes.popleft()
            node.disk.apply(write)
            if write.ready.entries:
                node.consensus.appended(write.ready.entries[-1].index, write.ready.entries[-1].term)
            if write.term != node.consensus.term:
                continue
            for target, message in write.ready.messages_after_append:
                if target == replica:
                    node.consensus.step(replica, message)
                else:
                    self.send(replica, target, message)

    def _deliver_committed(self, node: Node, entries: list[Entry]) -> None:
        assert node.consensus is not None
        for entry in entries:
            assert entry.index <= node.disk.last_index, "delivered an entry that is not durable"
            known = self.committed.setdefault(entry.index, entry)
            assert known == entry, f"two entries were committed at index {entry.index}"
            assert not node.applied or entry.index == node.applied[-1].index + 1
            assert not node.disk.state_lost, "an entry was applied to a lost state"
            node.applied.append(entry)
            self._report("commit", f"n{node.replica} applies {entry.index}@{entry.term}")
            node.consensus.applied(entry.index)

    def _transition(
        self, node: Node, role: Role, term: int, leader: ReplicaId | None, reason: str
    ) -> None:
        if role is Role.LEADER:
            known = self.leaders.setdefault(term, node.replica)
            assert known == node.replica, f"two leaders in term {term}"
            for entry in self.committed.values():
                assert node.disk.holds(entry), f"the leader of term {term} lacks {entry}"
        following = f" of n{leader}" if leader not in (None, node.replica) else ""
        self._report("role", f"n{node.replica}@{term} {role.value}{following}: {reason}")

    # --- The network ---

    def send(self, source: ReplicaId, target: ReplicaId, message: ConsensusMessage) -> None:
        """Add a message to the network, unless that direction is blocked."""
        if (source, target) in self.blocked:
            self._report("lost", f"n{source} ✗ n{target} {describe(message)}")
            return
        self.network.append((source, target, message))
        self._report("send", f"n{source} → n{target} {describe(message)}")

    def deliver(self, sent: Sent) -> None:
        """Deliver a message. It is dropped if the target is down or does not exist."""
        source, target, message = sent
        node = self.nodes.get(target)
        if node is not None and node.consensus is not None:
            before = node.consensus.status()
            node.consensus.step(source, message)
            after = node.consensus.status()
            assert after.term >= before.term, "the term decreased"
            assert after.commit >= before.commit, "the commit index decreased"
            self.drain(target)

    def holders(self, entry: Entry) -> set[ReplicaId]:
        """Return the replicas, running or not, on whose disks a committed entry is durable."""
        return {node.replica for node in self.nodes.values() if node.disk.holds(entry)}

    def partition(self, *sides: set[ReplicaId]) -> None:
        """Block all messages except those between replicas on the same side."""
        all_members = set(self.nodes)
        self.blocked = {
            (source, target)
            for source in all_members
            for target in all_members
            if not any(source in side and target in side for side in sides)
        }

    def install(self, source: ReplicaId, target: ReplicaId) -> bool:
        """Install a snapshot of the applied state of `source` on `target`."""
        sender, receiver = self.nodes[source], self.nodes[target]
        index = self.consensus(source).status().applied
        term = self.committed[index].term
        stamp = self.committed[index].stamp
        configuration = self.consensus(source).configuration_at(index)
        meta = SnapshotMeta(index, term, stamp, configuration)
        if not self.consensus(target).install(meta):
            return False
        receiver.installed = meta
        receiver.applied = [entry for entry in sender.applied if entry.index <= index]
        receiver.disk.state_lost = False
        self.drain(target)
        return True

    def rebuild(self, source: ReplicaId, target: ReplicaId) -> bool:
        """Restore the lost state of `target` from `source`, keeping the log of `target`."""
        index = self.consensus(source).status().applied
        term, stamp = self.committed[index].term, self.committed[index].stamp
        configuration = self.consensus(source).configuration_at(index)
        meta = SnapshotMeta(index, term, stamp, configuration)
        if not self.consensus(target).rebuild(meta):
            return False
        receiver = self.nodes[target]
        receiver.disk.state_lost = False
        receiver.applied = [e for e in self.nodes[source].applied if e.index <= index]
        self.drain(target)
        return True

    def compact(self, replica: ReplicaId, index: int) -> None:
        """Compact a node's log up to `index`, in memory and on disk."""
        self.nodes[replica].disk.cut(self.consensus(replica).compact(index))


def initial_log_start(configuration: Configuration) -> SnapshotMeta:
    """Return the position and configuration at which an initial member's log starts."""
    return SnapshotMeta(0, 0, 0, configuration)


def describe(message: ConsensusMessage) -> str:
    """Format a message as one line, with log positions as index@term."""
    words = [type(message).__name__]
    for name in message.__match_args__:
        value = getattr(message, name)
        match name:
            case "last_index":
                if value or not isinstance(message, VoteResponse):
                    words.append(f"last={value}@{getattr(message, 'last_term', 0)}")
            case "previous_index":
                words.append(f"previous={value}@{getattr(message, 'previous_term', 0)}")
            case "hint_index":
                if getattr(message, "accepted", True) is False:
                    words.append(f"hint={value}@{getattr(message, 'hint_term', 0)}")
            case "last_term" | "previous_term" | "hint_term":
                continue
            case "entries":
                words.append("entries=" + span(value))
            case "granted" | "accepted":
                words.append(name if value else "refused")
            case "matched_index" | "refused_index":
                if (name == "matched_index") == getattr(message, "accepted", False):
                    words.append(f"{name.removesuffix('_index')}={value}")
            case "round":
                words += [f"round={value.boot}.{value.counter}"] if value.counter else []
            case "commit" if isinstance(message, PreVoteRequest | VoteRequest):
                words += [f"commit={value}"] if value else []
            case "term" | "commit":
                words.append(f"{name}={value}")
            case _:
                words += [name if value is True else f"{name}={value}"] if value else []
    return " ".join(words)


def span(entries: tuple[Entry, ...] | list[Entry]) -> str:
    """Format the position of each entry as index@term.

    >>> span(())
    '-'
    """
    return ",".join(f"{entry.index}@{entry.term}" for entry in entries) or "-"
