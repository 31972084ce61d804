"""Run golden consensus scripts. Each block has commands, ``---`` and the expected output.

    # A comment. Blocks are separated by empty lines.
    campaign 1
    deliver
    ---
    n1@1 leader: elected

``UPDATE_GOLDEN=1 pytest tests/scripts`` writes the actual output into the scripts; review that diff
like code. Each command is a method of :class:`Runner` and is documented there: ``drop from=1 to=2``
calls ``drop(from_="1", to="2")``. The prefix ``quietly`` hides messages, and ``silently`` hides all
events.

Only time and message delivery are manual. Nodes are drained after each command, and their writes
are synced immediately unless they are on ``hold``. Election timeouts are deterministic: node n
waits ``election_ticks_min + n - 1`` ticks.
"""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvorum_server.config.options import Config
from kvorum_server.types import Configuration, Entry, EntryKind, HardState, Member, ReplicaId
from tests.kit.core_disk import Disk
from tests.scripts.cluster import Cluster, Sent, initial_log_start, span

CONFIG = Config(heartbeat_ticks=2, election_ticks_min=10, election_ticks_max=20)

ALL = frozenset({"role", "send", "lost", "commit", "read", "snapshot", "crash"})
SHOWN = {"quietly": ALL - {"send", "lost"}, "silently": frozenset[str]()}
"""A dict from a word that may precede a script command to the event kinds that are then printed."""


class ByReplica:
    """A deterministic source of randomness that gives each replica a fixed value."""

    def __init__(self, replica: ReplicaId) -> None:
        self._replica = replica

    def randrange(self, start: int, stop: int, /) -> int:
        """Return `start` for replica 1 and one more for each further replica, wrapping around."""
        return start + (self._replica - 1) % (stop - start)


def numbers(text: str) -> tuple[int, ...]:
    """Parse a list such as ``1,2,3``. A dash means an empty list."""
    return tuple(int(number) for number in text.split(",") if number not in ("", "-"))


def entries_of(terms: str) -> list[Entry]:
    """Return a log whose entries have the comma-separated `terms`."""
    return [
        Entry(index, term, EntryKind.COMMANDS, 0, 1, b"")
        for index, term in enumerate(numbers(terms), 1)
    ]


def configuration_of(
    voters: str, outgoing: str = "-", learners: str = "-", write_quorum: str = "0"
) -> Configuration:
    """Return a configuration in which replica n is on node 10 + n."""
    halves = numbers(voters), numbers(outgoing), numbers(learners)
    all_members = sorted({replica for half in halves for replica in half})
    members = tuple(Member(replica, 10 + replica) for replica in all_members)
    next_replica = max(all_members, default=0) + 1
    return Configuration(*halves, members, next_replica, write_quorum=int(write_quorum))


class Runner:
    """The cluster of one script and the commands that drive it."""

    def __init__(self, protocol: str) -> None:
        self._protocol = protocol
        self._lines: list[str] = []
        self._shown = ALL
        self._changes = 0
        self._cluster = self._new_cluster(CONFIG)

    def run(self, line: str) -> list[str]:
        """Run one command and return its output lines."""
        self._lines = []
        name, *words = line.split()
        self._shown = SHOWN.get(name, ALL)
        if name in SHOWN:
            name, *words = words
        arguments = [word for word in words if "=" not in word]
        options = dict(word.split("=", 1) for word in words if "=" in word)
        if "from" in options:
            options["from_"] = options.pop("from")
        method: Callable[..., None] = getattr(self, name.replace("-", "_"))
        method(*arguments, **options)
        for node in self._cluster.running():
            self._cluster.drain(node.replica)
        return self._lines

    def _new_cluster(self, config: Config) -> Cluster:
        return Cluster(
            config=config, randomness=ByReplica, protocol=self._protocol, report=self._report
        )

    def _report(self, kind: str, line: str) -> None:
        self._changes += kind == "role"
        if kind in self._shown:
            self._lines.append(line)

    # --- Cluster setup ---

    def configure(self, **options: str) -> None:
        """``configure append_bytes_max=200``: override limits. Must be the first command."""
        limits: dict[str, Any] = {name: int(value) for name, value in options.items()}
        self._cluster = self._new_cluster(replace(CONFIG, **limits))

    def cluster(
        self, voters: str, outgoing: str = "-", learners: str = "-", write_quorum: str = "0"
    ) -> None:
        """``cluster 1,2,3``: add members with empty logs; joint if ``outgoing=`` is given."""
        configuration = configuration_of(voters, outgoing, learners, write_quorum)
        for replica in configuration.replicas():
            self._cluster.add(Disk(replica, initial_log_start(configuration)))

    def node(self, replica: str, members: str, log: str, term: str = "0", vote: str = "0") -> None:
        """``node 1 1,2,3 log=1,1,2 term=3 vote=0``: add a replica whose log has these terms."""
        disk = Disk(int(replica), initial_log_start(configuration_of(members)))
        disk.entries = entries_of(log)
        disk.hard_state = HardState(int(term), int(vote), 0)
        self._cluster.add(disk)

    # --- Time and the network ---

    def tick(self, replicas: str, count: str = "1") -> None:
        """``tick 1,2 5``: advance the given replicas together by a number of ticks."""
        for _ in range(int(count)):
            for replica in numbers(replicas):
                self._cluster.consensus(replica).tick()
                self._cluster.drain(replica)

    def campaign(self, replica: str) -> None:
        """``campaign 1``: advance one replica until its election timeout."""
        before = self._changes
        for _ in range(CONFIG.election_ticks_max):
            if self._changes == before:
                self.tick(replica)

    def _take(self, from_: str, to: str, count: str) -> list[Sent]:
        sources, targets = numbers(from_), numbers(to)
        chosen = [
            sent
            for sent in self._cluster.network
            if (not sources or sent[0] in sources) and (not targets or sent[1] in targets)
        ][: int(count) or None]
        for sent in chosen:
            self._cluster.network.remove(sent)
        return chosen

    def deliver(self, from_: str = "-", to: str = "-", count: str = "0") -> None:
        """``deliver from=1 to=2 count=1``: deliver messages in flight, oldest first."""
        for sent in self._take(from_, to, count):
            self._cluster.deliver(sent)

    def deliver_reversed(self, from_: str = "-", to: str = "-", count: str = "0") -> None:
        """Deliver like ``deliver``, but newest first, to reorder messages."""
        for sent in reversed(self._take(from_, to, count)):
            self._cluster.deliver(sent)

    def duplicate(self, from_: str = "-", to: str = "-", count: str = "0") -> None:
        """Deliver messages in flight, and keep them in flight."""
        chosen = self._take(from_, to, count)
        self._cluster.network = chosen + self._cluster.network
        for sent in chosen:
            self._cluster.deliver(sent)

    def drop(self, from_: str = "-", to: str = "-", count: str = "0") -> None:
        """Drop messages in flight."""
        self._take(from_, to, count)

    def settle(self) -> None:
        """Deliver messages until none are in flight."""
        while self._cluster.network:
            self._cluster.deliver(self._cluster.network.pop(0))

    def elect(self, replica: str) -> None:
        """Run ``campaign`` and then ``settle``."""
        self.campaign(replica)
        self.settle()

    def partition(self, *sides: str) -> None:
        """``partition 1,2 3``: block messages between the sides."""
        self._cluster.partition(*(set(numbers(side)) for side in sides))

    def heal(self) -> None:
        """Remove the partition."""
        self._cluster.blocked = set()

    # --- Disks ---

    def hold(self, *replicas: str) -> None:
        """``hold 1 2``: make the writes of these replicas wait for ``sync``."""
        for replica in replicas:
            self._cluster.nodes[int(replica)].held = True

    def sync(self, replica: str, count: str = "") -> None:
        """``sync 1``: make pending writes durable; with a count, only the oldest ones."""
        self._cluster.sync(int(replica), int(count) if count else None)

    def release(self, replica: str) -> None:
        """``release 1``: make this replica's pending writes durable, and stop delaying new ones."""
        self._cluster.nodes[int(replica)].held = False
        self._cluster.sync(int(replica))

    def crash(self, *replicas: str) -> None:
        """Crash replicas, losing their unsynced writes."""
        for replica in replicas:
            self._cluster.crash(int(replica))

    def restart(self, *replicas: str) -> None:
        """Restart replicas from their disks."""
        for replica in replicas:
            self._cluster.start(int(replica))

    # --- The consensus API ---

    def propose(self, replica: str, *names: str, count: str = "1", size: str = "1") -> None:
        """``propose 1 a b`` or ``propose 1 count=3 size=100``: propose commands on a replica."""
        consensus = self._cluster.consensus(int(replica))
        for name in names or ("x" * int(size),) * int(count):
            outcome = consensus.propose(EntryKind.COMMANDS, consensus.log_time, 1, name.encode())
            if not isinstance(outcome, Entry):
                self._lines.append(f"refused: {outcome.value}")

    def reconfigure(
        self,
        replica: str,
        voters: str,
        outgoing: str = "-",
        learners: str = "-",
        write_quorum: str = "0",
    ) -> None:
        """``reconfigure 1 2,3,4 outgoing=1,2,3``: propose a configuration entry."""
        configuration = configuration_of(voters, outgoing, learners, write_quorum)
        consensus = self._cluster.consensus(int(replica))
        outcome = consensus.reconfigure(configuration, consensus.log_time, 1)
        if not isinstance(outcome, Entry):
            self._lines.append(f"refused: {outcome.value}")

    def join(self, replica: str) -> None:
        """Start a replica with an empty log and no configuration."""
        self._cluster.add(Disk(int(replica), initial_log_start(configuration_of("-"))))

    def read(self, replica: str, *tokens: str) -> None:
        """``read 1 7 8``: start linearizable reads with these tokens."""
        for token in tokens:
            if not self._cluster.consensus(int(replica)).read(int(token)):
                self._lines.append(f"read {token} refused: not leader")

    def transfer(self, replica: str, target: str) -> None:
        """``transfer 1 2``: transfer leadership from replica 1 to replica 2."""
        if not self._cluster.consensus(int(replica)).transfer(int(target)):
            self._lines.append("refused: impossible now")

    def step_down(self, replica: str) -> None:
        """Make the leader step down."""
        self._cluster.consensus(int(replica)).step_down()

    def lost(self, replica: str, other: str) -> None:
        """``lost 2 1``: notify replica 2 that its connection to replica 1 is lost."""
        self._cluster.consensus(int(replica)).connection_lost(int(other))

    def restored(self, replica: str, other: str) -> None:
        """``restored 2 1``: notify replica 2 that its connection to replica 1 is restored."""
        self._cluster.consensus(int(replica)).connection_restored(int(other))

    def compact(self, replica: str, index: str) -> None:
        """``compact 1 5``: compact the log of replica 1 up to index 5."""
        self._cluster.compact(int(replica), int(index))

    def install(self, source: str, target: str) -> None:
        """``install 1 2``: install a snapshot of replica 1's applied state on replica 2."""
        if not self._cluster.install(int(source), int(target)):
            self._lines.append("refused: not later than what is committed")

    def lose_state(self, replica: str) -> None:
        """``lose-state 2``: discard replica 2's applied state, keeping its log and vote."""
        self._cluster.nodes[int(replica)].disk.state_lost = True
        self._cluster.consensus(int(replica)).lose_state()

    def rebuild(self, source: str, target: str) -> None:
        """``rebuild 1 2``: restore replica 2's lost state from replica 1, keeping its log."""
        if not self._cluster.rebuild(int(source), int(target)):
            self._lines.append("refused: the log does not continue from the snapshot")

    def snapshot_failed(self, replica: str, target: str) -> None:
        """``snapshot-failed 1 2``: report that the snapshot transfer from 1 to 2 failed."""
        self._cluster.consensus(int(replica)).snapshot_failed(int(target))

    def clock(self, replica: str, now: str) -> None:
        """``clock 2 100``: set the local clock of a replica, in milliseconds."""
        self._cluster.consensus(int(replica)).at(int(now))

    def disk_full(self, replica: str) -> None:
        """Mark the disk of a replica as full."""
        self._cluster.consensus(int(replica)).disk_full = True

    def watched(self, replica: str) -> None:
        """Mark a replica as having watchers that wait for applied entries."""
        self._cluster.consensus(int(replica)).watched = True

    # --- Inspection ---

    def status(self, *replicas: str) -> None:
        """Print the role, term, vote and indexes of `replicas` (default: all running)."""
        for node in self._cluster.running():
            if not replicas or str(node.replica) in replicas:
                consensus = self._cluster.consensus(node.replica)
                status = consensus.status()
                line = (
                    f"n{status.replica}@{status.term} {status.role.value} commit={status.commit} "
                    f"durable={status.durable} log={status.first_index}..{status.last_index}"
                )
                line += f" vote=n{status.vote}" if status.vote else ""
                matched = ",".join(f"n{r}:{i}" for r, i in sorted(status.matched.items()))
                line += f" matched={matched}" if matched else ""
                line += f" fresh={status.fresh_at}" if status.fresh_at else ""
                line += f" time={consensus.log_time}" if consensus.log_time else ""
                full = ",".join(f"n{r}" for r in sorted(status.full_replicas))
                self._lines.append(line + (f" full={full}" if full else ""))

    def applied(self, *replicas: str) -> None:
        """Print the commands applied by `replicas` (default: all running), for any protocol."""
        for node in self._cluster.running():
            if not replicas or str(node.replica) in replicas:
                commands = [entry for entry in node.applied if entry.kind is EntryKind.COMMANDS]
                payloads = [entry.payload.decode() for entry in commands]
                self._lines.append(f"n{node.replica} applied {' '.join(payloads) or 'nothing'}")

    def log(self, *replicas: str) -> None:
        """Print the durable log of `replicas` (default: all) as index@term."""
        for node in self._cluster.nodes.values():
            if not replicas or str(node.replica) in replicas:
                self._lines.append(f"n{node.replica} {span(node.disk.entries)}")


def run_script(text: str, protocol: str) -> str:
    """Run a script and return it with the actual output in place of the expected output."""
    runner = Runner(protocol)
    blocks: list[str] = []
    for block in text.strip("\n").split("\n\n"):
        commands = block.split("\n---")[0].splitlines()
        output: list[str] = []
        for command in commands:
            if not command.startswith("#"):
                output += runner.run(command)
        blocks.append("\n".join([*commands, *(["---", *output] if output else [])]))
    return "\n\n".join(blocks) + "\n"


def protocols_of(path: Path, known: list[str]) -> list[str]:
    """Return the protocols in a script's first line (``# only: raft``), or else all `known`."""
    first = path.read_text().split("\n", 1)[0]
    if first.startswith("# only:"):
        return first.removeprefix("# only:").split()
    return known
