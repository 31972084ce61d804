"""The ceiling: what this stack can do when there is nobody who decides.

    python -m bench.skeleton DIRECTORY ADDRESS                      a follower
    python -m bench.skeleton DIRECTORY ADDRESS FOLLOWER FOLLOWER    the leader

Three processes do for a write what three nodes do, with the very same parts: the client's stream
and its frames (``rpc.sessions``), one entry for all that has arrived, parsed once at admission; the
frame to two followers; the write-ahead log with its sync in a thread, on all three; the state
machine with its rows (current, event, history, session) in RocksDB, on all three; the answer, when
one follower and the leader have the entry on disk. One entry is under way at a time: several would
be smaller, and cost more than they gain. For a read the leader asks one follower, as one has to
that must know that it still leads, and looks at its rows when that has answered.

Left out is everything else: terms, votes, ticks, retries, limits, turns of a Host, checkpoints and
cuts of the log. So the distance between a node and this is what agreement, and care, cost.
It is no bound of nature: whoever makes a shared part faster lifts both.
"""

import asyncio
import gc
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import uvloop

from kvorum_proto.command_pb2 import Result, Submission
from kvorum_proto.kv_pb2 import Partition, PartitionTable, ServerHello
from kvorum_proto.wire.stream import dial
from kvorum_proto.wire.tokens import TOKENS
from kvorum_server.clients.client_calls import ClientCalls
from kvorum_server.clients.client_streams import WIRE_VERSION, ClientStreams
from kvorum_server.clients.request_streams import RequestStreams
from kvorum_server.clients.watch_streams import WatchStreams
from kvorum_server.config import Config
from kvorum_server.events import Asked, Event, Proposed, Reply, Write
from kvorum_server.kv.machine import KvMachine
from kvorum_server.node.log_writer import LogWriter
from kvorum_server.node.worker import Worker
from kvorum_server.peers.codec import decode_frame, encode_frame
from kvorum_server.peers.peer_connections import EXCHANGE
from kvorum_server.peers.peer_frames import PEER_MESSAGE_BYTES_MAX
from kvorum_server.state_machine import parse_batch
from kvorum_server.storage.data_directory import STATE_DIRECTORY, open_log
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.record import EntriesAppended, ReplicaCreated
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.frame_stream import QueuedStream
from kvorum_server.transport.framed_calls import Handler
from kvorum_server.transport.listener import Listener
from kvorum_server.transport.socket_directory import SocketDirectory
from kvorum_server.transport.stream_tasks import drive
from kvorum_server.types import (
    FEATURE_LEVEL,
    AppendRequest,
    AppendResponse,
    Configuration,
    Entry,
    EntryKind,
    Envelope,
    HeartbeatRequest,
    HeartbeatResponse,
    Message,
)
from tests.kit.access import open_access

GROUP, SPACE, TERM, REPLICA = 1, 1, 1, 1
MEMBERS = Configuration.initial((1,))
"""Every process takes itself for the only replica: its log asks for one."""


def fail(error: BaseException) -> None:
    """Nothing is expected to go wrong."""
    raise error


class State:
    """Log, rows and state machine of one process. ``durable`` hears up to where the log is."""

    def __init__(self, config: Config, durable: Callable[[int], None]) -> None:
        log = open_log(
            config.data,
            segment_bytes=config.segment_bytes,
            new_identity=lambda: 1,
            may_join=False,
        ).log
        log.append([ReplicaCreated(GROUP, REPLICA, SPACE, MEMBERS)])
        self._overlay = Overlay(RocksEngine(config.data / STATE_DIRECTORY, config))
        self.machine = KvMachine(space=SPACE, overlay=self._overlay, config=config, group=GROUP)
        worker = Worker("sync", fail)
        self._writer = LogWriter(
            wal=log,
            claim_idle_ms=config.claim_idle_ms,
            sync=lambda done: worker.submit(log.sync, done),
            appended=durable,
            disk_full=lambda reason, _: fail(OSError(reason)),
        )

    def append(self, entry: Entry) -> None:
        """Begins to make an entry durable."""
        record = EntriesAppended(GROUP, REPLICA, (entry,))
        self._writer.put(Write(entry.index, (record,)))

    def apply(self, entry: Entry, submissions: Sequence[Submission] | None = None) -> list[bytes]:
        """Changes the rows; the results for the client."""
        results = self.machine.apply(entry, submissions)
        self._overlay.flush()
        return results


class Follower(QueuedStream[AppendResponse | HeartbeatResponse]):
    """Appends what the leader sends, says so, and applies it; answers its questions."""

    def __init__(self, config: Config) -> None:
        super().__init__()
        self._state = State(config, self._durable)
        self._entries: deque[Entry] = deque()

    async def exchange(self, _: object, context: ServicerContext) -> None:
        """Handler of the stream that the leader opens."""
        await drive(self, context, lambda error: None)

    def receive(self, data: bytes) -> None:
        """The leader has sent entries."""
        for envelope in decode_frame(data):
            if isinstance(envelope.message, HeartbeatRequest):
                self.put(HeartbeatResponse(TERM), 0)
                continue
            assert isinstance(envelope.message, AppendRequest)
            for entry in envelope.message.entries:
                self._entries.append(entry)
                self._state.append(entry)

    def frames(self) -> list[bytes]:
        """All answers that wait."""
        return [_framed(self.take())]

    def _durable(self, index: int) -> None:
        self.put(AppendResponse(term=TERM, accepted=True, matched_index=index), 0)
        # The answer leaves first: the leader waits for it, and for nothing else of a follower.
        asyncio.get_running_loop().call_soon(self._apply, index)

    def _apply(self, index: int) -> None:
        while self._entries and self._entries[0].index <= index:
            self._state.apply(self._entries.popleft())


def _framed(messages: Sequence[Message]) -> bytes:
    return encode_frame([Envelope(GROUP, REPLICA, REPLICA, message) for message in messages])


class Replication(QueuedStream[AppendRequest | HeartbeatRequest]):
    """The stream from the leader to a follower; ``matched`` hears up to where that one is, and
    ``confirmed`` that it has answered a question.
    """

    def __init__(self, matched: Callable[[int], None], confirmed: Callable[[], None]) -> None:
        super().__init__()
        self._matched = matched
        self._confirmed = confirmed

    def receive(self, data: bytes) -> None:
        """The follower has made entries durable, or answers."""
        for envelope in decode_frame(data):
            if isinstance(envelope.message, AppendResponse):
                self._matched(envelope.message.matched_index)
            else:
                self._confirmed()

    def frames(self) -> list[bytes]:
        """All messages that wait."""
        return [_framed(self.take())]


@dataclass(frozen=True, slots=True)
class Pending:
    """An entry that is not answered yet, and who waits for it."""

    entry: Entry
    submissions: list[Submission]
    proposals: list[Proposed]


class Leader:
    """Makes an entry of all that has arrived, and answers once two of three have it on disk."""

    def __init__(self, config: Config, followers: Sequence[str]) -> None:
        self._state = State(config, self._durable)
        self._followers = followers
        self._streams = [Replication(self._matched, self._confirmed) for _ in followers]
        self._inbox: list[Proposed] = []
        self._questions: list[Asked] = []
        self._asked: list[Asked] = []
        """Those for which a follower has to answer."""
        self._pending: Pending | None = None
        self._last_index = self._own_index = self._follower_index = 0
        table = PartitionTable(version=1)
        table.partitions.append(
            Partition(group=GROUP, token_first=0, token_last=TOKENS - 1, leader=config.listen)
        )
        hello = ServerHello(
            wire_version=WIRE_VERSION,
            cluster_id=bytes(16),
            member=1,
            name=config.name,
            table=table,
            addresses=[config.listen],
        )
        streams = ClientStreams(
            config=config, post=self._post, hello=lambda: hello, access=open_access()
        )
        self.sessions = RequestStreams(streams, lambda: False)
        self.calls = ClientCalls(self.sessions, WatchStreams(streams), fail)

    async def follow(self) -> None:
        """Keeps the streams to both followers."""
        await asyncio.gather(*map(self._replicate, self._followers, self._streams))

    async def _replicate(self, address: str, stream: Replication) -> None:
        transport = await dial(address, EXCHANGE, frame_bytes_max=PEER_MESSAGE_BYTES_MAX)
        stream.put(HeartbeatRequest(TERM, 0), 0)  # a listener drops who says nothing for seconds
        await drive(stream, transport, lambda error: None)

    def _matched(self, index: int) -> None:
        self._follower_index = max(self._follower_index, index)
        self._answer()

    def _post(self, event: Event) -> None:
        if isinstance(event, Proposed):
            if not self._inbox:
                asyncio.get_running_loop().call_soon(self._turn)
            self._inbox.append(event)
        elif isinstance(event, Asked):
            if not self._questions:
                asyncio.get_running_loop().call_soon(self._ask)
            self._questions.append(event)

    def _ask(self) -> None:
        """Asks a follower for all questions that have arrived, one time after the other."""
        if self._questions and not self._asked:
            self._asked, self._questions = self._questions, []
            self._streams[0].put(HeartbeatRequest(TERM, self._last_index), 0)

    def _confirmed(self) -> None:
        asked, self._asked = self._asked, []
        machine = self._state.machine
        for one in asked:
            results = [machine.read(query) for query in one.queries]
            answers = [
                result.SerializeToString() for result in results if isinstance(result, Result)
            ]
            assert len(answers) == len(results), "nobody scans here"
            self._deliver(one, answers, machine.status().revision, 0)
        self._ask()

    def _deliver(
        self, asked: Asked | Proposed, results: list[bytes], revision: int, log_time: int
    ) -> None:
        self.sessions.deliver(
            Reply(
                connection=asked.connection,
                group=GROUP,
                ids=list(asked.ids),
                results=results,
                term=TERM,
                log_time=log_time,
                revision=revision,
            )
        )

    def _turn(self) -> None:
        """Makes an entry, one at a time: what comes meanwhile makes the next one larger."""
        if self._pending is not None or not self._inbox:
            return
        proposals, self._inbox = self._inbox, []
        payload = b"".join(proposal.commands for proposal in proposals)
        self._last_index += 1
        entry = Entry(
            index=self._last_index,
            term=TERM,
            kind=EntryKind.COMMANDS,
            stamp=time.monotonic_ns() // 1_000_000,
            level=FEATURE_LEVEL,
            payload=payload,
        )
        self._pending = Pending(entry, parse_batch(payload), proposals)
        previous = entry.index - 1
        message = AppendRequest(TERM, previous, min(previous, TERM), (entry,), previous)
        for stream in self._streams:
            stream.put(message, len(payload))
        self._state.append(entry)

    def _durable(self, index: int) -> None:
        self._own_index = index
        self._answer()

    def _answer(self) -> None:
        """Applies what two of three have on disk, and tells the clients."""
        done, committed = self._pending, min(self._own_index, self._follower_index)
        if done is None or done.entry.index > committed:
            return
        self._pending = None
        results = self._state.apply(done.entry, done.submissions)
        revision, first = self._state.machine.status().revision, 0
        for proposal in done.proposals:
            after = first + len(proposal.ids)
            self._deliver(proposal, results[first:after], revision, done.entry.stamp)
            first = after
        self._turn()


async def serve(directory: str, address: str, *followers: str) -> None:
    """One of the three, until the process is ended."""
    config = Config(name=address, data=Path(directory), listen=address)
    sys.setswitchinterval(config.switch_interval_us / 1_000_000)
    leader = Leader(config, followers) if followers else None
    handlers: dict[str, Handler] = (
        {"KV/Session": leader.calls.session}
        if leader is not None
        else {EXCHANGE: Follower(config).exchange}
    )
    listener = Listener(
        handlers,
        sockets=SocketDirectory(),
        http=asyncio.Protocol,
        frame_bytes_max=PEER_MESSAGE_BYTES_MAX,
        fail=fail,
    )
    await listener.start(address)
    gc.collect()
    gc.freeze()
    await (leader.follow() if leader is not None else asyncio.Event().wait())


if __name__ == "__main__":
    uvloop.run(serve(*sys.argv[1:]))
