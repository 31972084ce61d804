"""Real data directories, created by a ReplicaManager without a server process.

:class:`DiskNode` is one node on a directory. After a test stops it, the directory looks like one
that ``kvorum-server`` has left.
"""

import hashlib
from collections.abc import Sequence
from pathlib import Path
from random import Random

from kvorum_proto import command_pb2 as wire
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.options import KIB, Config
from kvorum_server.events import Appended, Bootstrapped, Effects, Event, Flushed, Proposed, Ticked
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.storage.filedisk import FileDisk
from kvorum_server.storage.record import (
    BootstrapRecord,
    EntriesAppended,
    HardStateChanged,
    Record,
    ReplicaCreated,
)
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.wal import WriteAheadLog
from kvorum_server.types import CATALOG_GROUP, Configuration, Entry, EntryKind, GroupId, HardState
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    GROUP,
    PLENTY_BYTES,
    bootstrap_record,
    encoded,
)

IDENTITY = 0xAB
MEMBERS = (7, IDENTITY, 9)
CONFIG = Config(segment_bytes=16 * KIB, checkpoint_entries=20, log_tail_entries=10)


class DiskNode:
    """A node that runs on ``data`` until :meth:`stop`."""

    def __init__(self, data: Path, config: Config = CONFIG) -> None:
        self.data = data
        self.config = config
        self.now = 1000
        self.answers: dict[int, wire.Result] = {}
        self.names: list[str] = []
        self._last_request = 0
        self._disk = FileDisk(data / "log")
        self._wal, recovered = WriteAheadLog.open(
            self._disk, segment_bytes=config.segment_bytes, new_identity=lambda: IDENTITY
        )
        self._engine = RocksEngine(data / "state", config)
        self.manager = ReplicaManager(
            config=config, engine=self._engine, recovered=recovered, randomness=Random(1)
        )

    def turn(self, *events: Event) -> None:
        """Run the replica manager until it has no work left."""
        waiting, again = self._perform(self.manager.turn(self.now, list(events)))
        while waiting or again:
            waiting, again = self._perform(self.manager.turn(self.now, waiting))

    def _perform(self, effects: Effects) -> tuple[list[Event], bool]:
        done: list[Event] = []
        if effects.append is not None:
            self._wal.append(effects.append.records)
            self._wal.sync()
            done.append(Appended(effects.append.number))
        if effects.flush is not None:
            self._engine.flush()
            done.append(Flushed(effects.flush))
        for reply in effects.replies:
            results = map(wire.Result.FromString, reply.results)
            self.answers.update(zip(reply.ids, results, strict=True))
        self.names += [transition.name for transition in effects.transitions]
        return done, effects.again

    def found(self) -> None:
        """Bootstrap a single-node cluster and wait for its election."""
        self.turn(Bootstrapped(bootstrap_record([IDENTITY])))
        self.lead()

    def lead(self) -> None:
        """Tick until this node leads all of its groups."""
        for _ in range(4 * self.config.election_ticks_max):
            if all(replica.is_leader for replica in self.manager.replicas.values()):
                return
            self.tick()
        raise AssertionError("the node does not become a leader")

    def tick(self) -> None:
        """Advance the clock by one tick."""
        self.now += self.config.tick_ms
        self.turn(Ticked(PLENTY_BYTES))

    def submit(self, *submissions: wire.Submission) -> list[wire.Result]:
        """Submit commands to the partition as one entry and return their results."""
        ids = tuple(range(self._last_request + 1, self._last_request + 1 + len(submissions)))
        self._last_request += len(submissions)
        self.turn(Proposed(CLIENT, GROUP, ids, encoded(*submissions)))
        return [self.answers[number] for number in ids]

    def log(self, records: Sequence[Record]) -> None:
        """Append records directly, bypassing the ReplicaManager."""
        self._wal.append(records)
        self._wal.sync()

    def stop(self, *, flush: bool = True) -> None:
        """Stop after recording that all writes are durable. If `flush`, also flush the engine."""
        self._wal.claim()
        self._wal.sync()
        if flush:
            self._engine.flush()
        self._engine.close()
        self._wal.close()
        self._disk.close()


def node_with_history(data: Path) -> None:
    """Create a stopped single-node cluster with rows in all tables and several segments."""
    node = DiskNode(data)
    node.found()
    (opened,) = node.submit(wire.Submission(session_open=wire.SessionOpen()))
    session = opened.session_open.session
    for number in range(60):
        node.submit(
            wire.Submission(
                session=session,
                sequence=number + 1,
                acknowledged_below=number // 2 + 1,
                put=wire.Put(key=b"key\x00%d" % (number % 20), value=b"%d" % number * 300),
            )
        )
    node.submit(wire.Submission(compact=wire.Compact(revision=30)))
    node.submit(wire.Submission(delete=wire.Delete(key=b"key\x003")))
    node.submit(
        wire.Submission(lease_grant=wire.LeaseGrant(lease=5, ttl_ms=60_000)),
        wire.Submission(put=wire.Put(key=b"aa", lease=5)),
    )
    node.submit(
        wire.Submission(put=wire.Put(key=b"a", value=b"1")),
        wire.Submission(put=wire.Put(key=b"b", value=b"2")),
    )
    node.stop()


def write_member_log(
    data: Path, records: Sequence[Record], *, members: Sequence[int], partitions: int = 1
) -> None:
    """Write a log with a bootstrap record for `members`, followed by `records`."""
    disk = FileDisk(data / "log")
    wal, _ = WriteAheadLog.open(
        disk, segment_bytes=CONFIG.segment_bytes, new_identity=lambda: IDENTITY
    )
    bootstrap = bootstrap_record(members, partitions=partitions).SerializeToString(
        deterministic=True
    )
    wal.append([BootstrapRecord(bootstrap), *records])
    wal.sync()
    wal.claim()
    wal.sync()
    wal.close()
    disk.close()


def entry(index: int, *submissions: wire.Submission, term: int = 3) -> Entry:
    return Entry(index, term, EntryKind.COMMANDS, 100 * index, FEATURE_LEVEL, encoded(*submissions))


def value(node: DiskNode, key: bytes, group: GroupId = GROUP) -> bytes | None:
    result = node.manager.replicas[group].machine.read(wire.Query(get=wire.Get(key=key)))
    assert isinstance(result, wire.Result)
    return result.get.item.value if result.get.HasField("item") else None


def survivor(
    data: Path,
    log: Sequence[Entry],
    *,
    commit: int = 0,
    members: Sequence[int] = MEMBERS,
    more: Sequence[Record] = (),
    partitions: int = 1,
) -> None:
    """Write the log of one of three nodes, with the catalog and the first partition."""
    configuration = Configuration.initial(tuple(members))
    own = configuration.replica_of(IDENTITY)
    assert own is not None
    records: list[Record] = []
    for group in (CATALOG_GROUP, GROUP):
        records.append(ReplicaCreated(group, own, group + 1, configuration))
        records.append(HardStateChanged(group, own, HardState(5, members[0] % 3 + 1, 0)))
    records.append(EntriesAppended(GROUP, own, tuple(log)))
    records.append(HardStateChanged(GROUP, own, HardState(5, members[0] % 3 + 1, commit)))
    write_member_log(data, [*records, *more], members=members, partitions=partitions)


def fingerprint(directory: Path) -> dict[str, tuple[str, int]]:
    """Return the content hash and modification time of every path below `directory`."""
    return {
        str(path.relative_to(directory)): (
            hashlib.blake2b(path.read_bytes()).hexdigest(),
            path.stat().st_mtime_ns,
        )
        for path in sorted(directory.rglob("*"))
        if path.is_file()
    } | {
        str(path.relative_to(directory)): ("directory", path.stat().st_mtime_ns)
        for path in sorted(directory.rglob("*"))
        if path.is_dir()
    }
