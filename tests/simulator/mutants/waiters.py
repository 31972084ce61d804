"""Mutants of the waits for a lock. See ``consensus.py`` for the conventions."""

import pytest

from kvorum_server.kv.turns import Turns
from kvorum_server.replica.awaited_lock import AwaitedLock
from kvorum_server.replica.waiters import Waiters


def skip_check_on_arrival(patch: pytest.MonkeyPatch) -> None:
    """A waiter is checked only after a deletion, so it misses a release before its query."""
    original_add, note = AwaitedLock.add, AwaitedLock.note

    def add(self, waiter, query):
        was_stale = self._is_stale
        original_add(self, waiter, query)
        self._is_stale = was_stale
        return True

    patch.setattr(AwaitedLock, "add", add)
    patch.setattr(
        AwaitedLock, "note", lambda self, key, is_deleted: key and note(self, key, is_deleted)
    )


def wake_only_first_waiter(patch: pytest.MonkeyPatch) -> None:
    """A release wakes one waiter, although the turn of several readers has come."""
    original = AwaitedLock.check

    def check(self, *arguments):
        checked = original(self, *arguments)
        return checked._replace(ready=checked.ready[:1])

    patch.setattr(AwaitedLock, "check", check)


def grant_turn_without_key(patch: pytest.MonkeyPatch) -> None:
    """A waiter whose lease was revoked gets the lock when the keys ahead are gone."""
    patch.setattr(Turns, "exists", lambda *_: True)


def ignore_second_prefix(patch: pytest.MonkeyPatch) -> None:
    """A waiting writer gets its turn although only the readers or the writers ahead have left."""
    original = Turns.last_admitted
    patch.setattr(
        Turns, "last_admitted", lambda self, behind, *rest: original(self, behind[:1], *rest)
    )


def skip_holders_in_next_scan(patch: pytest.MonkeyPatch) -> None:
    """A check starts after the holders that the previous one has found."""
    original = Turns.last_admitted

    def last_admitted(self, behind, capacity, floors):
        last = original(self, behind, capacity, floors)
        floors.update({prefix: floor + b"\x00" for prefix, floor in floors.items()})
        return last

    patch.setattr(Turns, "last_admitted", last_admitted)


def ignore_deletion_without_request(patch: pytest.MonkeyPatch) -> None:
    """Deletions are noticed only in a turn with a reply, so a holder's expiry wakes no waiter."""
    original = Waiters.serve

    def serve(self, outbox):
        partition = self._replica.partition
        if partition is not None and partition.queue_index.changed and not outbox.replies:
            partition.queue_index.changed.clear()
        original(self, outbox)

    patch.setattr(Waiters, "serve", serve)
