"""The contract of every StateMachine. The ReplicaManager relies on nothing else."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvorum_proto.command_pb2 import (
    CommandBatch,
    Compact,
    Delete,
    Get,
    Increment,
    LeaseExpire,
    LeaseGrant,
    LeaseKeepAlive,
    MembersQuery,
    Operation,
    Put,
    Query,
    RaiseLevel,
    Range,
    Result,
    SessionOpen,
    SetMember,
    Submission,
    Txn,
)
from kvorum_proto.levels import FEATURE_LEVEL, OLDEST_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember
from kvorum_server.config.options import Config
from kvorum_server.kv.machine import KvMachine
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.state_machine import StateMachine, parse_batch
from kvorum_server.storage.engine import Engine, space_prefix
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.rows import MetaRow
from kvorum_server.types import Entry, EntryKind
from tests.kit.memory_engine import MemoryEngine

SPACE = 3


@dataclass(frozen=True)
class Kind:
    """One type of state machine under test, with sample commands and a query for their result."""

    make: Callable[[Overlay], StateMachine]
    batches: tuple[tuple[Submission, ...], ...]
    result_query: Query


def put(key: bytes, value: bytes) -> Submission:
    return Submission(put=Put(key=key, value=value))


def in_session(sequence: int) -> Submission:
    increment = Increment(key=b"n", by=1)
    return Submission(session=1 << 10, sequence=sequence, increment=increment)


KV = Kind(
    make=lambda overlay: KvMachine(space=SPACE, overlay=overlay, config=Config(), group=1),
    batches=(
        (Submission(session_open=SessionOpen()),),
        (in_session(1), in_session(2), in_session(1)),
        (put(b"a", b"1"), put(b"b", b"2"), Submission(delete=Delete(key=b"a"))),
        (),
        (put(b"n", b"no number"), in_session(3), put(b"", b"against the rules")),
        (Submission(txn=Txn(success=[Operation(put=Put(key=b"c"))])), in_session(2)),
        (Submission(compact=Compact(revision=4)), Submission(), in_session(3)),
        (
            Submission(lease_grant=LeaseGrant(lease=5, ttl_ms=10)),
            Submission(put=Put(key=b"leased", lease=5)),
            Submission(put=Put(key=b"passing", ttl_ms=10)),
        ),
        (
            Submission(lease_keep_alive=LeaseKeepAlive(leases=[5, 6])),
            Submission(lease_expire=LeaseExpire(leases=[5, 8 << 10])),
        ),
        (Submission(lease_expire=LeaseExpire(leases=[5])),),
    ),
    result_query=Query(range=Range(key=b"", range_end=b"\x00")),
)

BOOTSTRAP = Bootstrap(
    members=[InitialMember(identity=n, name=f"n{n}", address="a") for n in (1, 2)],
    level=OLDEST_LEVEL,
)


def member(identity: int, level: int) -> Submission:
    described = SetMember(
        identity=identity, name=f"n{identity}", address="elsewhere", supported_level=level
    )
    return Submission(set_member=described)


CATALOG = Kind(
    make=lambda overlay: CatalogMachine(
        space=SPACE, overlay=overlay, config=Config(), bootstrap=BOOTSTRAP
    ),
    batches=(
        (member(1, FEATURE_LEVEL), member(9, FEATURE_LEVEL)),
        (Submission(raise_level=RaiseLevel(level=FEATURE_LEVEL)),),
        (
            member(2, FEATURE_LEVEL),
            Submission(raise_level=RaiseLevel(level=FEATURE_LEVEL)),
            Submission(),
        ),
        (),
        (put(b"a", b"not here"),),
    ),
    result_query=Query(members=MembersQuery()),
)


@pytest.fixture(params=[KV, CATALOG], ids=["kv", "catalog"])
def kind(request: pytest.FixtureRequest) -> Kind:
    assert isinstance(request.param, Kind)
    return request.param


def entries(scenario: Sequence[Sequence[Submission]]) -> list[Entry]:
    """Return `scenario` as log entries. The catalog's log starts with an election no-op."""
    log = [Entry(1, 1, EntryKind.NO_OP, 0, 1, b"")] if scenario is CATALOG.batches else []
    for submissions in scenario:
        payload = CommandBatch(submissions=submissions).SerializeToString()
        index = len(log) + 1
        log.append(Entry(index, 1, EntryKind.COMMANDS, index * 10, FEATURE_LEVEL, payload))
    return log


def rows(engine: Engine) -> list[tuple[bytes, bytes]]:
    return list(engine.scan(space_prefix(SPACE), space_prefix(SPACE + 1)))


def answer(machine: StateMachine, query: Query) -> Result:
    found = machine.read(query)
    assert isinstance(found, Result)
    return found


def test_every_submission_has_one_result_that_can_be_parsed(kind: Kind) -> None:
    machine = kind.make(Overlay(MemoryEngine()))
    for entry in entries(kind.batches):
        results = machine.apply(entry)
        expected = parse_batch(entry.payload) if entry.kind is EntryKind.COMMANDS else []
        assert len(results) == len(expected)
        assert all(Result.FromString(result).WhichOneof("result") for result in results)


def test_rows_do_not_depend_on_parsing_or_flush_frequency(kind: Kind) -> None:
    leader, follower = MemoryEngine(), MemoryEngine()
    leader_overlay, follower_overlay = Overlay(leader), Overlay(follower)
    leading, following = kind.make(leader_overlay), kind.make(follower_overlay)
    for entry in entries(kind.batches):
        parsed = parse_batch(entry.payload) if entry.kind is EntryKind.COMMANDS else None
        assert leading.apply(entry, parsed) == following.apply(entry)
        leader_overlay.flush()
    follower_overlay.flush()
    assert rows(leader) == rows(follower)
    assert answer(leading, kind.result_query) == answer(following, kind.result_query)


def test_applied_index_is_written_atomically_with_its_entry(kind: Kind) -> None:
    engine = MemoryEngine()
    overlay = Overlay(engine)
    machine = kind.make(overlay)
    overlay.flush()
    for entry in entries(kind.batches):
        before = rows(engine)
        machine.apply(entry)
        assert rows(engine) == before, "nothing is written before the turn's one write"
        overlay.flush()
        meta = engine.get(MetaRow.key(SPACE))
        assert meta is not None
        assert MetaRow.decode(SPACE, meta).index == entry.index


def test_machine_reloaded_from_rows_behaves_identically(kind: Kind) -> None:
    log = entries(kind.batches)
    for crash in range(len(log)):
        steady, crashing = MemoryEngine(), MemoryEngine()
        steady_overlay, crashing_overlay = Overlay(steady), Overlay(crashing)
        undisturbed, machine = kind.make(steady_overlay), kind.make(crashing_overlay)
        for position, entry in enumerate(log):
            if position == crash:
                crashing_overlay = Overlay(crashing)
                machine = kind.make(crashing_overlay)
            assert undisturbed.apply(entry) == machine.apply(entry)
            steady_overlay.flush()
            crashing_overlay.flush()
        assert rows(steady) == rows(crashing)
        assert undisturbed.status() == machine.status()
        assert answer(undisturbed, kind.result_query) == answer(machine, kind.result_query)
        machine.check_invariants()


def test_unflushed_entries_replay_with_the_same_results(kind: Kind) -> None:
    engine = MemoryEngine()
    log = entries(kind.batches)
    overlay = Overlay(engine)
    machine = kind.make(overlay)
    machine.apply(log[0])
    overlay.flush()
    lost = [machine.apply(entry) for entry in log[1:]]
    overlay = Overlay(engine)
    machine = kind.make(overlay)
    assert machine.status().applied_index == 1
    assert [machine.apply(entry) for entry in log[1:]] == lost


def test_a_payload_that_does_not_parse_moves_the_applied_index_only(kind: Kind) -> None:
    engine = MemoryEngine()
    overlay = Overlay(engine)
    machine = kind.make(overlay)
    before = answer(machine, kind.result_query)
    assert machine.apply(Entry(1, 2, EntryKind.COMMANDS, 7, FEATURE_LEVEL, b"\xff")) == []
    overlay.flush()
    assert answer(machine, kind.result_query) == before
    status = machine.status()
    assert (status.applied_index, status.applied_term, status.log_time) == (1, 2, 7)


def test_other_entries_move_the_applied_index_and_log_time(kind: Kind) -> None:
    machine = kind.make(Overlay(MemoryEngine()))
    for index, entry_kind in enumerate((EntryKind.NO_OP, EntryKind.CONFIGURATION), 1):
        assert machine.apply(Entry(index, 1, entry_kind, index, 1, b"\xff")) == []
    assert (machine.status().applied_index, machine.status().log_time) == (2, 2)


def test_an_entry_is_never_applied_twice_or_out_of_order(kind: Kind) -> None:
    machine = kind.make(Overlay(MemoryEngine()))
    machine.apply(Entry(1, 1, EntryKind.NO_OP, 5, 1, b""))
    for entry in (
        Entry(1, 1, EntryKind.NO_OP, 5, 1, b""),
        Entry(3, 1, EntryKind.NO_OP, 5, 1, b""),
        Entry(2, 1, EntryKind.NO_OP, 4, 1, b""),
    ):
        with pytest.raises(AssertionError):
            machine.apply(entry)


def test_idle_machine_needs_no_maintenance(kind: Kind) -> None:
    overlay = Overlay(MemoryEngine())
    machine = kind.make(overlay)
    assert machine.maintenance(0) == []
    while machine.collect_garbage():
        overlay.flush()
    assert not machine.collect_garbage()


def test_empty_submission_and_unknown_query_are_rejected(kind: Kind) -> None:
    machine = kind.make(Overlay(MemoryEngine()))
    assert machine.admit(Submission()) is not None
    assert answer(machine, Query()).HasField("error")


def test_rows_and_results_do_not_depend_on_the_engine(kind: Kind, tmp_path: Path) -> None:
    on_disk = RocksEngine(tmp_path / "state", Config())
    in_memory = MemoryEngine()
    overlays = [Overlay(engine) for engine in (on_disk, in_memory)]
    first, second = (kind.make(overlay) for overlay in overlays)
    for entry in entries(kind.batches):
        assert first.apply(entry) == second.apply(entry)
        first.collect_garbage()
        second.collect_garbage()
        for overlay in overlays:
            overlay.flush()
    assert rows(on_disk) == rows(in_memory)
    assert answer(first, kind.result_query) == answer(second, kind.result_query)
    on_disk.close()


def test_spaces_in_one_engine_are_isolated() -> None:
    overlay = Overlay(MemoryEngine())
    machines = [
        KvMachine(space=space, overlay=overlay, config=Config(), group=1) for space in (1, 2, 257)
    ]
    for machine in machines:
        machine.apply(entries([(put(b"a", b"mine"),)])[0])
        overlay.flush()
    for machine in machines:
        assert answer(machine, KV.result_query).range.count == 1
        assert answer(machine, Query(get=Get(key=b"a"))).get.item.version == 1
        machine.check_invariants()
