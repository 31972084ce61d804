"""The ceiling: the throughput of kvorum's I/O and storage stack without consensus.

    python -m bench.skeleton DIRECTORY ADDRESS                      a follower
    python -m bench.skeleton DIRECTORY ADDRESS FOLLOWER FOLLOWER    the leader

Three processes handle a write with the same components as real nodes: client streams, batching into
one entry, peer frames, the write-ahead log, and the state machine on RocksDB. The leader responds
once it and one follower have the entry on disk. Only one entry is in flight, because smaller
entries would cost more than pipelining gains. For a read, the leader waits for one follower's
heartbeat response, as in the read index protocol.

Terms, elections, ticks, retries, limits, the ``ReplicaManager``, checkpoints and log truncation are
omitted, so the gap to a real cluster is their cost. Speeding up a shared component raises both.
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
from kvorum_server.events import Event, Proposed, Queried, Reply, Write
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
"""Each process acts as the only replica, because its log requires a configuration."""


def fail(error: BaseException) -> None:
    """Re-raise `error`; no failures are expected."""
    raise error


class State:
    """The log and state machine of one process. `durable` receives the durable index."""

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
        """Start writing an entry to the log."""
        record = EntriesAppended(GROUP, REPLICA, (entry,))
        self._writer.put(Write(entry.index, (record,)))

    def apply(self, entry: Entry, submissions: Sequence[Submission] | None = None) -> list[bytes]:
        """Apply an entry and return the encoded results."""
        results = self.machine.apply(entry, submissions)
        self._overlay.flush()
        return results


class Follower(QueuedStream[AppendResponse | HeartbeatResponse]):
    """Appends, acknowledges and applies the leader's entries, and responds to heartbeats."""

    def __init__(self, config: Config) -> None:
        super().__init__()
        self._state = State(config, self._durable)
        self._entries: deque[Entry] = deque()

    async def exchange(self, _: object, context: ServicerContext) -> None:
        """Handle the stream that the leader opens."""
        await drive(self, context, lambda error: None)

    def receive(self, data: bytes) -> None:
        """Handle entries and heartbeats from the leader."""
        for envelope in decode_frame(data):
            if isinstance(envelope.message, HeartbeatRequest):
                self.put(HeartbeatResponse(TERM), 0)
                continue
            assert isinstance(envelope.message, AppendRequest)
            for entry in envelope.message.entries:
                self._entries.append(entry)
                self._state.append(entry)

    def frames(self) -> list[bytes]:
        """Return the pending responses as one frame."""
        return [_framed(self.take())]

    def _durable(self, index: int) -> None:
        self.put(AppendResponse(term=TERM, accepted=True, matched_index=index), 0)
        # Send the response before applying, because the leader waits only for the response.
        asyncio.get_running_loop().call_soon(self._apply, index)

    def _apply(self, index: int) -> None:
        while self._entries and self._entries[0].index <= index:
            self._state.apply(self._entries.popleft())


def _framed(messages: Sequence[Message]) -> bytes:
    return encode_frame([Envelope(GROUP, REPLICA, REPLICA, message) for message in messages])


class Replication(QueuedStream[AppendRequest | HeartbeatRequest]):
    """The leader's stream to one follower.

    `matched` receives the follower's durable index, and `confirmed` is called for each heartbeat
    response.
    """

    def __init__(self, matched: Callable[[int], None], confirmed: Callable[[], None]) -> None:
        super().__init__()
        self._matched = matched
        self._confirmed = confirmed

    def receive(self, data: bytes) -> None:
        """Handle append and heartbeat responses."""
        for envelope in decode_frame(data):
            if isinstance(envelope.message, AppendResponse):
                self._matched(envelope.message.matched_index)
            else:
                self._confirmed()

    def frames(self) -> list[bytes]:
        """Return the pending messages as one frame."""
        return [_framed(self.take())]


@dataclass(frozen=True, slots=True)
class Pending:
    """The entry in flight and the proposals that wait for it."""

    entry: Entry
    submissions: list[Submission]
    proposals: list[Proposed]


class Leader:
    """Batches proposals into an entry, and responds once it and one follower have synced it."""

    def __init__(self, config: Config, followers: Sequence[str]) -> None:
        self._state = State(config, self._durable)
        self._followers = followers
        self._streams = [Replication(self._matched, self._confirmed) for _ in followers]
        self._inbox: list[Proposed] = []
        self._queued_reads: list[Queried] = []
        self._asked: list[Queried] = []
        """The reads that wait for the current heartbeat response."""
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
        """Run the streams to both followers."""
        await asyncio.gather(*map(self._replicate, self._followers, self._streams))

    async def _replicate(self, address: str, stream: Replication) -> None:
        transport = await dial(address, EXCHANGE, frame_bytes_max=PEER_MESSAGE_BYTES_MAX)
        stream.put(HeartbeatRequest(TERM, 0), 0)  # the listener closes silent connections
        await drive(stream, transport, lambda error: None)

    def _matched(self, index: int) -> None:
        self._follower_index = max(self._follower_index, index)
        self._answer()

    def _post(self, event: Event) -> None:
        if isinstance(event, Proposed):
            if not self._inbox:
                asyncio.get_running_loop().call_soon(self._turn)
            self._inbox.append(event)
        elif isinstance(event, Queried):
            if not self._queued_reads:
                asyncio.get_running_loop().call_soon(self._confirm_leadership)
            self._queued_reads.append(event)

    def _confirm_leadership(self) -> None:
        """Start a heartbeat round for the queued reads, unless one is in flight."""
        if self._queued_reads and not self._asked:
            self._asked, self._queued_reads = self._queued_reads, []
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
        self._confirm_leadership()

    def _deliver(
        self, asked: Queried | Proposed, results: list[bytes], revision: int, log_time: int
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
        """Batch the queued proposals into an entry, unless one is in flight."""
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
        """Apply the pending entry once it is committed, and respond to the clients."""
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
    """Run the leader or a follower until the process is killed."""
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
