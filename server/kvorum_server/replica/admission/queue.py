"""Holds the commands that exceed the leader's limit on unapplied work (see ``work_limit.py``).

They wait unparsed and in their order of arrival. Connections take turns, so a client with a few
commands does not wait for another client's whole bulk load.

Unlike a rejection with BUSY, waiting preserves the order of a client's commands. A command that is
withdrawn or past its deadline is dropped, because it could overwrite a newer write. The deadline is
on the leader's clock, so time in a relay or a socket counts. Cleanup, such as the release of a
lock, is never dropped.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from kvorum_proto.command_pb2 import CommandBatch, Submission
from kvorum_server.events import Abandoned, Proposed

SHARES_MAX: Final = 16
"""The most shares into which the limit is divided, because admitting a share has a fixed cost."""


class WaitingBatch:
    """The remaining commands of a client's batch, which arrived at the moment `arrived_at`."""

    def __init__(self, proposed: Proposed, arrived_at: float) -> None:
        self._proposed = proposed
        self.arrived_at = arrived_at
        self.ids = proposed.ids
        self._submissions: list[Submission] | None = None
        """The commands of ``ids``, once they are parsed. Empty if the batch is indivisible."""
        self._next_deadline = min(proposed.deadlines) if proposed.deadlines else math.inf

    def _parse(self) -> list[Submission]:
        if self._submissions is None:
            self._submissions = _divisible_commands(self._proposed)
        return self._submissions

    def take(self, work: int, weigh: Callable[[Submission], int]) -> Proposed:
        """Remove and return the first commands that amount to `work`, or all of them."""
        proposed = self._proposed
        submissions = self._parse()
        end = 0
        while end < len(submissions) and work > 0:
            work -= weigh(submissions[end])
            end += 1
        if not submissions or end == len(proposed.ids):
            self.ids = ()
            return proposed
        commands = CommandBatch(submissions=submissions[:end]).SerializeToString()
        ids = self.ids[:end]
        self.ids = self.ids[end:]
        self._submissions = submissions[end:]
        return Proposed(
            proposed.connection, proposed.group, ids, commands, False, proposed.identity
        )

    def newly_expired(self, moment: float) -> Abandoned | None:
        """Return the remaining commands whose deadline has passed since the last call, if any."""
        if moment < self._next_deadline:
            return None
        proposed = self._proposed
        deadlines = dict(zip(proposed.ids, proposed.deadlines or (), strict=True))
        ids = frozenset([request for request in self.ids if deadlines[request] <= moment])
        later = [deadline for deadline in deadlines.values() if deadline > moment]
        self._next_deadline = min(later) if later else math.inf
        return Abandoned(proposed.connection, proposed.group, ids)

    def withdraw(self, ids: frozenset[int]) -> list[int]:
        """Remove the commands whose request ids are in `ids`, and return their ids."""
        withdrawn = [request for request in self.ids if request in ids]
        if len(withdrawn) == len(self.ids):
            self.ids = ()
        elif withdrawn:
            submissions = self._parse()
            if not submissions:
                return []  # a malformed batch is rejected as a whole, and so never applied
            kept = [position for position, request in enumerate(self.ids) if request not in ids]
            self.ids = tuple([self.ids[position] for position in kept])
            self._submissions = [submissions[position] for position in kept]
        return withdrawn


def _divisible_commands(proposed: Proposed) -> list[Submission]:
    """Return the commands of `proposed`, or an empty list if it is a single command or malformed.
    ``parsing.py`` rejects a malformed batch as a whole.
    """
    if len(proposed.ids) == 1:
        return []
    try:
        submissions = CommandBatch.FromString(proposed.commands).submissions[:]
    except DecodeError:
        return []
    return submissions if len(submissions) == len(proposed.ids) else []


class AdmissionQueue:
    """The commands that wait for admission to one group. `weigh` returns a command's work."""

    def __init__(self, weigh: Callable[[Submission], int]) -> None:
        self._weigh = weigh
        self._by_connection: dict[int, deque[WaitingBatch]] = {}
        """The first connection has the next turn."""
        self.commands = 0

    def add(self, proposed: Proposed, arrived_at: float) -> None:
        batches = self._by_connection.get(proposed.connection)
        if batches is None:
            batches = self._by_connection[proposed.connection] = deque()
        batches.append(WaitingBatch(proposed, arrived_at))
        self.commands += len(proposed.ids)

    def take(self, free: int, limit: int) -> tuple[Proposed, float]:
        """Remove the next connection's share of the work `limit`, of which `free` is unused. Return
        these commands, at least one, and their time of arrival.
        """
        share = min(free, math.ceil(limit / min(SHARES_MAX, len(self._by_connection))))
        connection = next(iter(self._by_connection))
        batches = self._by_connection.pop(connection)
        batch = batches[0]
        proposed = batch.take(share, self._weigh)
        self.commands -= len(proposed.ids)
        if not batch.ids:
            batches.popleft()
        if batches:
            self._by_connection[connection] = batches
        return proposed, batch.arrived_at

    def newly_expired(self, moment: float) -> Abandoned | None:
        """Return the expired commands of the batch that :meth:`take` would use next, if any."""
        return next(iter(self._by_connection.values()))[0].newly_expired(moment)

    def withdraw(self, connection: int, ids: frozenset[int]) -> list[int]:
        """Remove the waiting commands of `connection` that have one of `ids`, and return their ids.
        The other commands keep their order, and the connection keeps its turn.
        """
        batches = self._by_connection.get(connection)
        if batches is None:
            return []
        withdrawn: list[int] = []
        kept: list[WaitingBatch] = []
        # The oldest commands usually time out first, so the search ends early.
        while batches and len(withdrawn) < len(ids):
            batch = batches.popleft()
            withdrawn += batch.withdraw(ids)
            if batch.ids:
                kept.append(batch)
        batches.extendleft(reversed(kept))
        if not batches:
            del self._by_connection[connection]
        self.commands -= len(withdrawn)
        return withdrawn

    def remove(self, connection: int) -> list[int]:
        """Remove the commands of `connection`, and return their request ids."""
        ids: list[int] = []
        for batch in self._by_connection.pop(connection, ()):
            ids += batch.ids
        self.commands -= len(ids)
        return ids

    def connections(self) -> list[int]:
        return list(self._by_connection)
