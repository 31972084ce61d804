"""Random writes, delivered to watches that start anywhere, pause, resume and end."""

import dataclasses
from dataclasses import dataclass

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from kvorum_proto.command_pb2 import COMPACTED, Submission
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_server.events import (
    BackpressureOff,
    BackpressureOn,
    Disconnected,
    Event,
    WatchesRequested,
)
from kvorum_server.kv.entry_seed import seed_of
from kvorum_server.state_machine import parse_batch
from kvorum_server.storage.record import EntriesAppended
from kvorum_server.types import EntryKind
from tests.kit.kv_model import Model
from tests.kit.kv_model_state import contains
from tests.unit.server.kv.command_strategies import CONFIG as SMALL
from tests.unit.server.kv.command_strategies import ENDS, KEYS, commands
from tests.unit.server.kv.watch_harness import WatchedMachine
from tests.unit.server.multigroup.manager_setup import CONFIG, GROUP, Trio

TIGHT = dataclasses.replace(SMALL, segment_bytes=CONFIG.segment_bytes, apply_commands_max=1)
"""A configuration in which a node does very little work per step, so that watches constantly fall
behind.
"""


@dataclass(frozen=True)
class ClientAction:
    """An action of a client of the leader or of a follower."""

    on_follower: bool
    connection: int
    what: WatchCreate | str


creations = st.builds(
    WatchCreate,
    group=st.just(GROUP),
    key=KEYS,
    range_end=ENDS,
    from_revision=st.integers(0, 12),
    previous=st.booleans(),
    without_puts=st.booleans(),
    without_deletes=st.booleans(),
)
actions = st.builds(
    ClientAction,
    on_follower=st.booleans(),
    connection=st.integers(1, 2),
    what=st.one_of(
        creations, creations, st.sampled_from(["cancel", "pause", "relieve", "disconnect"])
    ),
)
steps = st.one_of(
    st.lists(commands, min_size=1, max_size=5),
    actions,
    actions,
    st.sampled_from(["settle", "tick"]),
)


@dataclass
class StartedWatch:
    """A watch and its start revision."""

    machine: WatchedMachine
    connection: int
    created: WatchCreate
    has_ended: bool = False

    def check(self, model: Model) -> None:
        """Assert that the watch received the expected events, or a prefix of them if it ended."""
        watch_key = self.connection, self.created.watch
        created = self.created
        expected = [
            (new, old if created.previous else None)
            for new, old in model.changes
            if new.mod_revision >= created.from_revision
            and contains(created.key, created.range_end, new.key)
            and not (created.without_puts if new.version else created.without_deletes)
        ]
        received = [
            (event.item, event.previous if event.HasField("previous") else None)
            for event in self.machine.events_by_watch.get(watch_key, [])
        ]
        assert received == expected[: len(received)]
        error = self.machine.ended.get(watch_key)
        if error is not None:
            assert error.code == COMPACTED
            assert created.from_revision < error.oldest_revision <= model.compacted + 1
        elif not self.has_ended:
            assert received == expected


@dataclass
class Scenario:
    """A cluster and the watches started on its leader and on one follower."""

    cluster: Trio
    watches: list[StartedWatch] = dataclasses.field(default_factory=list)

    def machine(self, on_follower: bool) -> WatchedMachine:
        machine = self.cluster.machines[on_follower]
        assert isinstance(machine, WatchedMachine)
        return machine

    def write(self, submissions: list[Submission]) -> None:
        leader = self.machine(on_follower=False)
        admitted = [one for one in submissions if leader.replica.machine.admit(one) is None]
        if admitted:
            leader.propose(*admitted)

    def model(self) -> Model:
        """Return the model state after replaying the leader's log."""
        model = Model(
            TIGHT.range_keys_max, TIGHT.scan_page_keys_max, TIGHT.leases_max, TIGHT.lease_keys_max
        )
        for record in self.machine(on_follower=False).log_records:
            if isinstance(record, EntriesAppended) and record.group == GROUP:
                for entry in record.entries:
                    model.begin_entry(entry.index, entry.stamp, entry.level, seed_of(entry))
                    if entry.kind is EntryKind.COMMANDS:
                        for submission in parse_batch(entry.payload):
                            model.apply(submission)
        return model

    def perform(self, action: ClientAction) -> None:
        machine, connection = self.machine(action.on_follower), action.connection
        ours = [
            one for one in self.watches if (one.machine, one.connection) == (machine, connection)
        ]
        event: Event
        match action.what:
            case WatchCreate():
                created = WatchCreate()
                created.CopyFrom(action.what)
                created.watch = len(self.watches) + 1
                if created.range_end not in (b"", b"\x00"):
                    created.key = min(created.key, created.range_end[:-1] or b"a")
                event = WatchesRequested(connection, (created,))
                if not created.from_revision:
                    created = WatchCreate.FromString(created.SerializeToString())
                    created.from_revision = machine.replica.machine.status().revision + 1
                self.watches.append(StartedWatch(machine, connection, created))
            case "cancel":
                event = WatchesRequested(
                    connection, (), tuple(one.created.watch for one in ours[:2])
                )
                for one in ours[:2]:
                    one.has_ended = True
            case "pause":
                event = BackpressureOn(connection)
            case "relieve":
                event = BackpressureOff(connection)
            case _:
                event = Disconnected(connection)
                for one in ours:
                    one.has_ended = True
        machine.turn(event)


@settings(max_examples=60, deadline=None, suppress_health_check=list(HealthCheck))
@given(scenario_steps=st.lists(steps, max_size=25))
@example(  # the key expires in the fourth tick after the last step
    scenario_steps=[
        [Submission(lease_grant={"ttl_ms": 5})],
        "settle",
        [Submission(put={"key": b"a"})],
        [Submission(put={"key": b"ab", "ttl_ms": 30})],
        [Submission(put={"key": b"a"})],
    ]
)
@pytest.mark.slow
def test_every_watch_receives_history_once_and_in_order(
    scenario_steps: list[list[Submission] | ClientAction | str],
) -> None:
    cluster = Trio(TIGHT, make=WatchedMachine)
    cluster.elect(cluster.machines[0])
    cluster.tick(2)
    run = Scenario(cluster)
    for step in scenario_steps:
        if isinstance(step, list):
            run.write(step)
        elif isinstance(step, ClientAction):
            run.perform(step)
        elif step == "settle":
            cluster.settle()
        else:
            cluster.tick()
    # A tick can expire a key, and followers learn of that commit only with a later heartbeat.
    while True:
        revision = run.model().revision
        cluster.tick(4)
        model = run.model()
        if model.revision == revision:
            break
    for machine in (run.machine(on_follower=False), run.machine(on_follower=True)):
        machine.turn(BackpressureOff(1), BackpressureOff(2))
        machine.finish()
        assert machine.replica.machine.status().revision == model.revision
    for one in run.watches:
        one.check(model)
