"""Generates the message diagrams in ``docs/reference/consensus.md`` from simulated clusters.

Three nodes on a fault-free network run three cases with both Raft and Multi-Paxos: a put, a leader
crash and a partitioned leader. Each message of the key group is drawn as an arrow at its arrival
time. Heartbeats without new information are omitted. To update the page, run:

    UPDATE_GOLDEN=1 pytest tests/simulator/scenarios/test_diagram.py
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any

from kvorum_proto.command_pb2 import CommandBatch
from kvorum_server.peers.codec import decode_frame, encode_frame
from kvorum_server.peers.peer_streams import PeerStream
from kvorum_server.types import (
    AppendRequest,
    AppendResponse,
    Committed,
    Entry,
    EntryKind,
    Envelope,
    HeartbeatRequest,
    HeartbeatResponse,
    LogRequest,
    LogResponse,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    VoteRequest,
    VoteResponse,
)
from tests.simulator.scenarios.scripted_cluster import CONFIG, KEYS, ScriptedCluster
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND

COLUMN = 30
"""Characters between the lines of two nodes."""
CUTS = [(at_ms, lag_ms) for at_ms in range(300, 500, 20) for lag_ms in (10, 20, 30, 40)]
"""When to disconnect a follower, and how much later to crash the leader."""
PROTOCOLS = ("raft", "paxos")


@dataclass(frozen=True, slots=True)
class Arrow:
    """A received message. `at` is in virtual microseconds, and nodes are numbered from 1."""

    at: int
    source: int
    target: int
    text: str
    size: int = 0
    """Bytes on the wire."""


def label(message: Message) -> str:
    """Return a short label for `message`, or an empty string if it should be omitted."""
    match message:
        case AppendRequest():
            return f"append {span(message.entries)}" if message.entries else ""
        case AppendResponse(accepted=True):
            return f"accepted {message.matched_index}" if message.matched_index else ""
        case AppendResponse():
            return f"refused, term {message.term}"
        case Committed():
            return f"committed {message.commit}"
        case PreVoteRequest():
            return f"pre-vote for {message.term}?"
        case VoteRequest():
            return f"vote in {message.term}?"
        case PreVoteResponse():
            return f"{'yes' if message.granted else 'no'}, {message.term}"
        case VoteResponse():
            end = f", has {message.last_index}" if message.last_index else ""
            return f"{'vote' if message.granted else 'no'}, {message.term}{end}"
        case LogRequest():
            return f"what follows {message.last_index}?"
        case LogResponse():
            return span(message.entries)
        case HeartbeatRequest() | HeartbeatResponse():
            return ""
        case _:
            return type(message).__name__


def span(entries: Sequence[Entry]) -> str:
    """Format entries as ranges of index@term.

    >>> from kvorum_server.types import EntryKind
    >>> places = (7, 2), (8, 2), (9, 4)
    >>> span([Entry(index, term, EntryKind.NO_OP, 0, 1, b"") for index, term in places])
    '7..8@2 9@4'
    """
    parts = []
    for term, group in groupby(entries, key=lambda entry: entry.term):
        first, *rest = (entry.index for entry in group)
        parts.append(f"{first}..{rest[-1]}@{term}" if rest else f"{first}@{term}")
    return " ".join(parts)


def is_put(entry: Entry) -> bool:
    """Return whether `entry` contains exactly one command, a put."""
    if entry.kind is not EntryKind.COMMANDS:
        return False
    submissions = CommandBatch.FromString(entry.payload).submissions
    return [each.WhichOneof("command") for each in submissions] == ["put"]


def draw(arrows: Sequence[Arrow], names: Sequence[str]) -> Iterator[str]:
    """Yield the lines of the diagram. Times are milliseconds since the first message.

    >>> arrows = [Arrow(5000, 1, 2, "hello"), Arrow(6500, 3, 1, "bye")]
    >>> print("\\n".join(draw(arrows, ["a", "b", "c"])))
       ms   a                             b                             c
      0.0   |--hello--------------------->|                             |
      1.5   |<-bye------------------------------------------------------|
    """
    yield "   ms   " + "".join(name.ljust(COLUMN) for name in names).rstrip()
    for arrow in arrows:
        line = "".join("|".ljust(COLUMN) for _ in names).rstrip()
        left, right = sorted((arrow.source, arrow.target))
        start, end = (left - 1) * COLUMN + 1, (right - 1) * COLUMN
        shaft = arrow.text.ljust(end - start - 3, "-")
        shaft = f"--{shaft}>" if arrow.source == left else f"<-{shaft}-"
        line = line[:start] + shaft + line[end:]
        yield f"{(arrow.at - arrows[0].at) / MILLISECOND:5.1f}   {line}"


class Recorder:
    """Records the key group's messages that the nodes of a scripted cluster receive."""

    def __init__(self, protocol: str, **changes: Any) -> None:
        self.arrows: list[Arrow] = []
        self.has_seen_a_put = False
        """Whether the newest entry that was sent contains only a put."""
        config = replace(CONFIG, consensus=protocol)
        quiet = {
            "clients": 1,
            "in_flight": 1,
            "reads": 0.0,
            "leases": 0.0,
            "operations_max": 300,
            "watchers": 0,
        }
        self.scripted = ScriptedCluster(config=config, **quiet, **changes)
        for node in self.scripted.nodes:
            self._listen(node)

    def _listen(self, node: Node) -> None:
        receive = node.receive

        def note(stream: PeerStream, payload: bytes | tuple[Envelope, ...]) -> None:
            for envelope in decode_frame(payload) if isinstance(payload, bytes) else payload:
                text = label(envelope.message) if envelope.group == KEYS else ""
                if text and isinstance(envelope.message, AppendRequest):
                    self.has_seen_a_put = is_put(envelope.message.entries[-1])
                if text:
                    number = self.scripted.cluster.node_of(stream.peer.identity).number
                    now = self.scripted.simulation.scheduler.now
                    size = len(encode_frame([envelope]))
                    self.arrows.append(Arrow(now, number, node.number, text, size))
            receive(stream, payload)

        node.receive = note  # type: ignore[method-assign]

    def count(self, word: str) -> int:
        """Return the number of recorded messages that contain `word`."""
        return sum(word in arrow.text for arrow in self.arrows)

    def has_seen_one_entry(self) -> bool:
        """Return whether exactly two appends and their acknowledgements were recorded."""
        counts = Counter(arrow.text for arrow in self.arrows)
        return list(counts.values()) == [2, 2] and self.count("append") == 2

    def has_caught_up(self, node: Node) -> bool:
        """Return whether the followers have acknowledged the leader's whole log."""
        assert self.scripted.leader.manager is not None
        status = self.scripted.leader.manager.replicas[KEYS].consensus.status()
        return min(status.matched.values()) == status.last_index

    def names(self, leader: Node) -> list[str]:
        """Return the column headings."""
        return [
            f"{node.name}{' (leads)' if node is leader else ''}" for node in self.scripted.nodes
        ]


def draw_put(protocol: str) -> list[str]:
    """Draw one put, from the leader's append to the last acknowledgement."""
    recorder = Recorder(protocol)
    scripted = recorder.scripted
    scripted.run_until(lambda: recorder.count("accepted") >= 10, "a few commands")
    # A response for the previous entry may still be in flight.
    while not (recorder.has_seen_a_put and recorder.has_seen_one_entry()):
        scripted.run_until(lambda: recorder.has_caught_up(scripted.leader), "idle network")
        recorder.arrows.clear()
        scripted.run_until(lambda: recorder.count("accepted") >= 2, "second acknowledgement")
    traffic = f"{len(recorder.arrows)} messages, {sum(each.size for each in recorder.arrows)} bytes"
    return [*draw(recorder.arrows, recorder.names(scripted.leader)), "", traffic]


def draw_dead_leader(protocol: str) -> list[str]:
    """Draw the election after a leader crashes while one follower lags behind.

    The diagram shows that Multi-Paxos elects the lagging follower, whereas Raft elects the other
    follower.
    """
    # The follower must miss a write, and must time out shortly before the other follower.
    for at_ms, behind_ms in CUTS:
        drawn = {each: _dead_leader(each, at_ms, behind_ms) for each in PROTOCOLS}
        if "<-no" in drawn["raft"][2] and any("--what follows" in line for line in drawn["paxos"]):
            return drawn[protocol]
    raise AssertionError("no lag lets the lagging follower start the election")


def _dead_leader(protocol: str, at_ms: int, behind_ms: int) -> list[str]:
    recorder = Recorder(protocol, silence=1.0)
    scripted = recorder.scripted
    scripted.run(at_ms)
    leader = scripted.leader
    names = recorder.names(leader)
    behind = next(node for node in scripted.nodes if node is not leader)
    scripted.cluster.network.cut(leader.number, behind.number)
    scripted.run(behind_ms)
    scripted.crash(leader)
    recorder.arrows.clear()
    scripted.run_until(lambda: _has_new_leader(scripted, leader), "next leader")
    return list(draw(recorder.arrows, names))


def draw_partitioned_leader(protocol: str) -> list[str]:
    """Draw the return of a partitioned leader after the others have replaced it."""
    recorder = Recorder(protocol, silence=1.0)
    scripted = recorder.scripted
    scripted.run(200)
    leader = scripted.leader
    names = recorder.names(leader)
    others = [node.number for node in scripted.nodes if node is not leader]
    recorder.arrows.clear()
    scripted.cluster.network.split([leader.number], others)
    scripted.cluster.links_changed()
    scripted.run_until(lambda: _has_new_leader(scripted, leader), "next leader")
    scripted.cluster.network.heal()
    scripted.cluster.links_changed()
    scripted.run_until(lambda: recorder.has_caught_up(leader), "same log everywhere")
    return list(draw(recorder.arrows, names))


def _has_new_leader(scripted: ScriptedCluster, old: Node) -> bool:
    """Return whether a node other than `old` leads and has committed its own entry."""
    leader = scripted.leader if scripted.has_leader else old
    if leader is old or leader.manager is None:
        return False
    status = leader.manager.replicas[KEYS].consensus.status()
    return status.commit == status.last_index


CASES: dict[str, Callable[[str], list[str]]] = {
    "a put": draw_put,
    "a dead leader": draw_dead_leader,
    "a leader cut off": draw_partitioned_leader,
}
