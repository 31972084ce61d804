"""Mutants of durability, checkpoints, snapshots, sessions and apply.

See ``consensus.py`` for the conventions.
"""

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from kvorum_server.consensus.ready import Ready
from kvorum_server.events import Effects
from kvorum_server.kv.sessions.request_ids import RequestIds
from kvorum_server.kv.sessions.session import STALE, Session, SessionTable
from kvorum_server.kv.versions.timeline import Timeline
from kvorum_server.multigroup.checkpoints import Checkpoints
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.node import limits
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.replica import Replica
from kvorum_server.replica.snapshot_stream import SnapshotSender
from kvorum_server.storage import errors, lost_state
from kvorum_server.storage.log_state import ReplicaState
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import PREFIX_BYTES, Table
from kvorum_server.storage.wal import WriteAheadLog
from kvorum_server.types import Entry, HardState
from tests.simulator.clients.bare_client import Client, Request
from tests.simulator.world.disk import SimulatedFile

TABLE_BYTE = PREFIX_BYTES - 1

# --- Users ---


def disown_sessions_when_auth_enabled(patch: pytest.MonkeyPatch) -> None:
    """A session that was opened before auth was enabled no longer belongs to its client."""
    patch.setattr(SessionTable, "_may_use", lambda self, session: self.user in (0, session.owner))


# --- Durability ---


def acknowledge_before_sync(patch: pytest.MonkeyPatch) -> None:
    """Votes and append acknowledgements are sent before their write is durable."""
    original = Replica._write

    def write(self: Replica, ready: Ready, outbox: Outbox) -> None:
        ready.messages += ready.messages_after_append
        ready.messages_after_append = []
        original(self, ready, outbox)

    patch.setattr(Replica, "_write", write)


def sync_nothing(patch: pytest.MonkeyPatch) -> None:
    """A sync returns without making anything durable."""
    patch.setattr(SimulatedFile, "sync", lambda self: None)


def forget_the_term_with_its_segment(patch: pytest.MonkeyPatch) -> None:
    """A new segment omits the term and vote, so they are lost when the old segment is removed."""
    original = ReplicaState.encode

    def encode(self: ReplicaState) -> bytes:
        return original(replace(self, hard_state=HardState()))

    patch.setattr(ReplicaState, "encode", encode)


def forget_history_size_at_restart(patch: pytest.MonkeyPatch) -> None:
    """The running total of the history's size starts at 0 after a restart."""
    load = Timeline._load

    def load_without_total(self: Timeline, revision: int) -> None:
        total = self._total_bytes
        load(self, revision)
        self._total_bytes = total

    patch.setattr(Timeline, "_load", load_without_total)


def compact_before_flush(patch: pytest.MonkeyPatch) -> None:
    """The log is compacted when a checkpoint is requested, before the state is durable."""

    def after_flush(self: Checkpoints, action: Callable[[Outbox], None]) -> None:
        deferred.append(action)

    def effects(self: ReplicaManager, outbox: Outbox) -> Effects:
        while deferred:
            deferred.pop()(outbox)
        return original(self, outbox)

    deferred: list[Callable[[Outbox], None]] = []
    original = ReplicaManager._effects
    patch.setattr(Checkpoints, "after_flush", after_flush)
    patch.setattr(ReplicaManager, "_effects", effects)


def pin_old_segments(patch: pytest.MonkeyPatch) -> None:
    """A few uncompacted entries of one group keep old log segments from being removed."""
    patch.setattr(WriteAheadLog, "_rewrite_old_entries", lambda self: False)


# --- Limits ---


def keep_conflicting_limits(patch: pytest.MonkeyPatch) -> None:
    """Configured limits are used unchanged even if they are incompatible with each other."""
    patch.setattr(limits, "clamp", lambda config, bounds, nearest, largest: (config, []))


# --- Apply ---


def write_applied_index_separately(patch: pytest.MonkeyPatch) -> None:
    """The applied index and the data are written to the engine in separate batches."""

    def flush(self: Overlay) -> None:
        rows, self._rows, self._keys = self._rows, {}, []
        meta = {key: row for key, row in rows.items() if key[TABLE_BYTE] == Table.META}
        data = {key: row for key, row in rows.items() if key not in meta}
        for part in (meta, data):
            if part:
                self.engine.write(part)

    patch.setattr(Overlay, "flush", flush)


def apply_the_clock_of_the_node(patch: pytest.MonkeyPatch) -> None:
    """Applying an entry depends on the node's clock, so the replicas diverge."""
    original = Replica._apply_entry

    def apply(self: Replica, entry: Entry, outbox: Outbox) -> int:
        return original(self, replace(entry, stamp=entry.stamp + self.now % 2), outbox)

    patch.setattr(Replica, "_apply_entry", apply)


# --- Sessions ---


def retry_without_a_session(patch: pytest.MonkeyPatch) -> None:
    """A client retries a command that has no protection against being applied twice."""

    def is_at_most_once(self: Client, request: Request) -> bool:
        return False

    patch.setattr(Client, "_is_at_most_once", is_at_most_once)


def drop_the_sessions_at_restart(patch: pytest.MonkeyPatch) -> None:
    """A node loses all sessions when it starts or installs a snapshot."""
    original = SessionTable.__init__

    def init(self: SessionTable, space: int, overlay: Overlay, config: Any) -> None:
        original(self, space, overlay, config)
        for session in list(self._sessions.values()):
            self._remove(session)

    patch.setattr(SessionTable, "__init__", init)


def apply_late_duplicates(patch: pytest.MonkeyPatch) -> None:
    """A duplicate that arrives after the client acknowledged the result is applied again."""
    check_sequence, keep = SessionTable.check_sequence, Session.keep

    def check_leniently(
        self: SessionTable, session: Session, sequence: int, acknowledged_below: int
    ) -> bytes | None:
        response = check_sequence(self, session, sequence, acknowledged_below)
        return None if response is STALE else response

    def keep_unacknowledged(self: Session, sequence: int, result: bytes) -> None:
        if sequence >= self.acknowledged_below:
            keep(self, sequence, result)

    patch.setattr(SessionTable, "check_sequence", check_leniently)
    patch.setattr(Session, "keep", keep_unacknowledged)


def ignore_request_ids(patch: pytest.MonkeyPatch) -> None:
    """A request that is retried with the same request ID is applied again."""
    patch.setattr(RequestIds, "find", lambda self, request, user: None)
    patch.setattr(RequestIds, "keep", lambda self, request, result, user: None)


# --- Snapshots ---


def leave_sessions_out_of_snapshots(patch: pytest.MonkeyPatch) -> None:
    """A snapshot contains the keys but not the sessions."""
    original = SnapshotSender.__init__

    def init(self: SnapshotSender, **arguments: Any) -> None:
        original(self, **arguments)
        rows = self._rows
        assert rows is not None
        self._rows = (row for row in rows if row[0][TABLE_BYTE] != Table.SESSION)

    patch.setattr(SnapshotSender, "__init__", init)


def give_up_the_last_state(patch: pytest.MonkeyPatch) -> None:
    """A node gives up its unreadable state permanently, although no peer has a good one."""
    patch.setattr(lost_state, "take_back", lambda old, engine, recovered: recovered)


def keep_unreadable_sector(patch: pytest.MonkeyPatch) -> None:
    """A read error does not count as corruption, so the node exits repeatedly without a repair."""
    patch.setattr(errors, "UNREADABLE", re.compile("(?!)"))
