"""Holds the commands that exceed the leader's limit on unapplied work (see ``work_limit.py``).

They wait unparsed and in their order of arrival. Connections take turns, so a client with a few
commands does not wait for another client's whole bulk load.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from kvorum_proto.command_pb2 import CommandBatch, Submission
from kvorum_server.events import Proposed

SHARES_MAX: Final = 16
"""The most shares into which the limit is divided, because admitting a share has a fixed cost."""


class WaitingBatch:
    """A client's batch of commands, which arrived at the moment `arrived_at`."""

    def __init__(self, proposed: Proposed, arrived_at: float) -> None:
        self.proposed = proposed
        self.arrived_at = arrived_at
        self._submissions: list[Submission] | None = None
        self._taken = 0

    @property
    def ids(self) -> tuple[int, ...]:
        """The request ids of the commands that are still waiting."""
        return self.proposed.ids[self._taken :]

    @property
    def is_empty(self) -> bool:
        return self._taken == len(self.proposed.ids)

    def take(self, work: int, weigh: Callable[[Submission], int]) -> Proposed:
        """Remove and return the first commands that amount to `work`, or all of them."""
        proposed = self.proposed
        if self._submissions is None:
            self._submissions = _divisible_commands(proposed)
        submissions = self._submissions
        start = end = self._taken
        while end < len(submissions) and work > 0:
            work -= weigh(submissions[end])
            end += 1
        if start == 0 and end == len(submissions):
            self._taken = len(proposed.ids)
            return proposed
        self._taken = end
        commands = CommandBatch(submissions=submissions[start:end]).SerializeToString()
        ids = proposed.ids[start:end]
        return Proposed(
            proposed.connection, proposed.group, ids, commands, False, proposed.identity
        )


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
        if batch.is_empty:
            batches.popleft()
        if batches:
            self._by_connection[connection] = batches
        return proposed, batch.arrived_at

    def remove(self, connection: int) -> list[int]:
        """Remove the commands of `connection`, and return their request ids."""
        ids: list[int] = []
        for batch in self._by_connection.pop(connection, ()):
            ids += batch.ids
        self.commands -= len(ids)
        return ids

    def connections(self) -> list[int]:
        return list(self._by_connection)
