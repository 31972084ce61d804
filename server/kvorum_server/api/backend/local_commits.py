"""Passes the commit index in a leader's response to this node's replica.

A follower can then apply every write that its node has acknowledged, even if it loses the leader
before the next append or heartbeat.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from kvorum_server.events import CommitReported, Event
from kvorum_server.replica.replica import Replica

POLL_SECONDS: Final = 0.001
POLLS_MAX: Final = 50


class LocalCommits:
    """Waits briefly for this node's replicas. After a wait has failed, no call waits for that
    replica until it has caught up, so a slow or full follower does not delay its clients.
    """

    def __init__(self, replicas: Mapping[int, Replica], post: Callable[[Event], None]) -> None:
        self._replicas = replicas
        self._post = post
        self._reported: dict[int, tuple[int, int]] = {}
        """The highest commit index of each group, and the term of the leader that reported it."""
        self._receives_late: set[int] = set()
        """The groups whose replica did not receive a reported entry in time."""
        self._applies_late: set[int] = set()
        """The groups whose replica did not apply the reported entries in time."""

    async def report(self, group: int, term: int, commit: int) -> None:
        """Report the `commit` index of a response, and wait briefly until the replica has that
        entry. `term` is the term of the leader that responded.
        """
        replica = self._replicas.get(group)
        if replica is None or not commit:
            return
        if commit > self._reported.get(group, (0, 0))[0]:
            self._reported[group] = (commit, term)
            if commit > replica.consensus.commit:
                self._post(CommitReported(group, term, commit, is_awaited=False))
        for _ in range(POLLS_MAX):
            # An entry of that leader's term at that index is the committed entry.
            if replica.consensus.commit >= commit or replica.consensus.log.term_of(commit) == term:
                self._receives_late.discard(group)
                return
            if group in self._receives_late or replica.disk_full:
                break  # a replica with a full disk receives no entries
            await asyncio.sleep(POLL_SECONDS)
        self._receives_late.add(group)

    async def apply(self, group: int) -> None:
        """Let the replica apply the reported entries now, instead of at the next tick."""
        replica = self._replicas.get(group)
        commit, term = self._reported.get(group, (0, 0))
        if replica is None or group in self._receives_late:
            return
        if replica.consensus.log.durable >= commit:  # the replica has caught up
            self._applies_late.discard(group)
        for poll in range(POLLS_MAX):
            if replica.applied[0] >= commit or group in self._applies_late:
                return
            self._post(CommitReported(group, term, commit, is_awaited=True))
            await asyncio.sleep(POLL_SECONDS if poll else 0)  # one turn may suffice
        self._applies_late.add(group)
