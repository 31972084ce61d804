"""Mutants of groups, job keys and the pause. See ``consensus.py`` for the conventions."""

import pytest

from kvorum._kv.enclosing import Block
from kvorum_proto.wire.queue_keys import DELAYED, KEY, LINE, PAUSED, members_of
from kvorum_server.kv.commands.queues import Queues


def merge_put_into_started_job(patch: pytest.MonkeyPatch) -> None:
    """A put with a key adds no job although the last job with that key has already started."""
    original = Queues._is_unstarted

    def is_unstarted(self, queue, job):
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(Queues, "_deliveries", lambda *_: 0)
            return original(self, queue, job)

    patch.setattr(Queues, "_is_unstarted", is_unstarted)


def claim_while_paused(patch: pytest.MonkeyPatch) -> None:
    """Only the waiting query checks for a pause, so a busy consumer keeps claiming jobs."""
    original, exists = Queues.claim, Queues._exists

    def claim(self, command, *arguments):
        paused = command.queue + PAUSED
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(Queues, "_exists", lambda self, key: key != paused and exists(self, key))
            original(self, command, *arguments)

    patch.setattr(Queues, "claim", claim)


def forget_key_of_newer_job(patch: pytest.MonkeyPatch) -> None:
    """The end of a job deletes its key, even if that key now belongs to a newer job."""
    original = Queues._forget

    def forget(self, queue, job, options):
        self._delete_once(queue + KEY + options.key)
        original(self, queue, job, options)

    patch.setattr(Queues, "_forget", forget)


def unblock_failed_job(patch: pytest.MonkeyPatch) -> None:
    """Removing a job puts the first of its group in the line, even if that one is not blocked."""

    def unblock(self, queue, group):
        if first := self._first(members_of(queue, group)):
            self._delete_once(queue + DELAYED + first)
            self._put_once(queue + LINE + first, b"")

    patch.setattr(Queues, "_unblock", unblock)


def leave_grouped_job_unfenced(patch: pytest.MonkeyPatch) -> None:
    """The block of a job in a group does not fence its writes."""
    original = Block.start

    def start(self, *arguments):
        original(self, *arguments)
        self.leave_context()

    patch.setattr(Block, "start", start)
