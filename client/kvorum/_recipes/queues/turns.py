"""Lets one job run alone among the loops of a `Queue.work` call.

A loop has a *turn* from before its claim until the end of its job, because a crash counts against
every job that the process has claimed.
"""

import asyncio


class Turn:
    def __init__(self, turns: Turns) -> None:
        self._turns = turns

    def end(self) -> None:
        """Idempotent."""
        self._turns.end(self)


class Turns:
    """A read-write lock that prefers the writer. Only the client's event loop may use it."""

    def __init__(self) -> None:
        self._shared: set[Turn] = set()
        self._exclusive: Turn | None = None
        self._changed = asyncio.Event()

    async def shared(self) -> Turn:
        while self._exclusive is not None:
            await self._changed.wait()
        turn = Turn(self)
        self._shared.add(turn)
        return turn

    async def exclusive(self) -> Turn | None:
        """Wait until the other turns have ended. Return None if another loop is doing so."""
        if self._exclusive is not None:
            return None
        self._exclusive = turn = Turn(self)
        try:
            while self._shared:
                await self._changed.wait()
        except BaseException:
            turn.end()
            raise
        return turn

    def end(self, turn: Turn) -> None:
        self._shared.discard(turn)
        if self._exclusive is not None:
            if self._exclusive is turn:
                self._exclusive = None
            self._changed.set()  # wakes the current waiters, even if it is cleared immediately
            self._changed.clear()
