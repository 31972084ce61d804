"""Checks the client history against the order of the committed log.

Unlike ``linearizability.py``, this check needs no search, because the log gives the order of the
writes. Each read is placed in a gap between two commands where the model returns the same response.
No operation may precede one that finished before it started.

*A wrong log cannot hide a violation.* An order is accepted only if a client sent every write that
changed the state, the model reproduces every response (``replay.py`` for commands, this module for
reads), and real time is respected. That is the definition of linearizability, wherever the order
came from.

*A rejection is a real violation.* Each read takes the first matching gap that real time allows.
Choosing a later gap would only force the operations that follow the read to be later too. If the
first gap fails, every other gap therefore fails. Another write order might explain the history, but
the replicas did not execute it.

The same data is used to check exactly-once semantics:

* Every acknowledged write is in the log, with the same outcome.
* Every command that changed the state belongs to one client call. No call has two such commands.
* A call with an unknown outcome is in the log at most once.
* A call reported as not applied is not in the history, so applying it breaks the second rule.

Historical reads and compactions are also checked here, using ``Replay.past``.
"""

import heapq
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from kvorum_proto.command_pb2 import COMPACTED, FUTURE_REVISION
from tests.simulator.checks.checkers import require
from tests.simulator.checks.leases import Expire
from tests.simulator.checks.linearizability import Call, mutates
from tests.simulator.checks.model_state import ModelState
from tests.simulator.checks.operations import (
    Compact,
    Compacted,
    Found,
    Get,
    Operation,
    Outcome,
    Rejected,
    Scan,
)
from tests.simulator.checks.replay import Applied, Replay
from tests.simulator.checks.traits import is_read, revision_of

Position = int
"""A position in the log: 2, 4, 6... are the commands and 1, 3, 5... are the gaps around them."""


@dataclass(slots=True)
class Witness:
    """Checks one history against one replayed log."""

    replayed: Replay
    history: Sequence[Call]
    positions_by_call: dict[int, Position] = field(default_factory=dict)
    """The log position of each call, by its number in the history."""
    models: list[ModelState] = field(default_factory=list)
    """The model before the first command and after each command."""

    def check_against_log(self) -> None:
        """Raise Violation unless the order of the log explains the history."""
        applied = self.replayed.applied
        first = applied[0].before if applied else self.replayed.model
        self.models = [first, *(one.after for one in applied)]
        self._find_writes()
        self._require_owners()
        self._assign_positions()

    # --- Matching effects to calls ---

    def _find_writes(self) -> None:
        """Match writes to log commands by session and sequence, or else by their effect."""
        numbered = {
            (one.session, one.sequence): position
            for position, one in enumerate(self.replayed.applied)
            if one.session
        }
        sessionless: dict[tuple[Operation, Outcome], deque[int]] = {}
        for position, one in enumerate(self.replayed.applied):
            if not one.session and one.changes:
                sessionless.setdefault((one.executed, one.outcome), deque()).append(position)
        lost: list[int] = []
        for number, call in enumerate(self.history):
            if call.session:
                found = numbered.get((call.session, call.sequence))
                self._check_acknowledged(call, found)
                if found is not None:
                    self.positions_by_call[number] = 2 * found + 2
            elif call.outcome is None:
                lost.append(number)
            elif _has_effect(call.outcome):
                positions = sessionless.get((call.operation, call.outcome))
                require(bool(positions), f"an acknowledged write is not in the log: {call}")
                assert positions is not None
                self.positions_by_call[number] = 2 * positions.popleft() + 2
        self._find_lost(lost, sessionless.values())

    def _check_acknowledged(self, call: Call, position: int | None) -> None:
        if call.outcome is None:
            return
        require(position is not None, f"an acknowledged write is not in the log: {call}")
        assert position is not None
        one = self.replayed.applied[position]
        require(
            (one.executed, one.outcome) == (call.operation, call.outcome),
            f"the response of {call} differs from entry {one.index} of the log, in which "
            f"{one.executed} returned {one.outcome}",
        )

    def _find_lost(self, lost: list[int], left: Iterable[deque[int]]) -> None:
        """Find the log commands of the calls in `lost`, which have no session and got no response.

        `left` has the positions of the commands that no call has matched yet. Among identical
        calls, the earliest call is matched to the earliest command.
        """
        positions: dict[Operation, deque[int]] = {}
        for position in sorted(position for some in left for position in some):
            one = self.replayed.applied[position]
            # Skip compactions: the leader also compacts on its own, and its command looks exactly
            # like a client's.
            if not _is_automatic(one):
                positions.setdefault(one.requested, deque()).append(position)
        for number in sorted(lost, key=lambda number: self.history[number].begin):
            waiting = positions.get(self.history[number].operation)
            if waiting:
                self.positions_by_call[number] = 2 * waiting.popleft() + 2

    def _require_owners(self) -> None:
        owned = set(self.positions_by_call.values())
        require(len(owned) == len(self.positions_by_call), "two calls match the same log command")
        for position, one in enumerate(self.replayed.applied):
            is_explained = 2 * position + 2 in owned or not one.changes or _is_automatic(one)
            require(
                is_explained,
                f"entry {one.index} of the log applied {one.requested} (session {one.session}, "
                f"sequence {one.sequence}), which matches no client call: it was never sent, was "
                "applied twice, or was reported as not applied",
            )

    # --- Real-time order ---

    def _assign_positions(self) -> None:
        """Give each call a position in the log, and raise Violation if that order breaks real time.

        A call must not precede any call that finished before it started. A read gets the earliest
        position that satisfies this rule and matches its response.
        """
        revisions = [model.revision for model in self.models]
        ended: list[tuple[int, int, Position]] = []
        bound: Position = 0
        bound_by: Call | None = None
        for number, call in sorted(
            enumerate(self.history), key=lambda pair: (pair[1].earliest, pair[0])
        ):
            while ended and ended[0][0] < call.earliest:
                _, other, call_position = heapq.heappop(ended)
                if call_position > bound:
                    bound, bound_by = call_position, self.history[other]
            call_position = self.positions_by_call.get(number, 0)
            if call.outcome is not None and not call_position:
                call_position = self._gap(call, bound, revisions)
            elif not call_position:
                continue
            require(
                call_position > bound or (call_position == bound and call_position % 2 == 1),
                f"not linearizable: {self._describe(call, call_position)}\n"
                "began after this call had ended: "
                f"{bound_by and self._describe(bound_by, bound)}",
            )
            heapq.heappush(ended, (call.end, number, call_position))

    def _gap(self, call: Call, bound: Position, revisions: list[int]) -> Position:
        """Return a position in the log at which the read `call` would get its recorded response.

        Return the first such position at or after `bound`. If there is none, return the last one
        before `bound`. Raise Violation if no position matches at all.
        """
        assert call.outcome is not None
        revision = revision_of(call.outcome)
        low, high = 0, len(self.models)
        if revision is not None:
            low, high = bisect_left(revisions, revision), bisect_right(revisions, revision)
        early = 0
        for position in range(low, high):
            if self._outcome(call.operation, self.models[position]) != call.outcome:
                continue
            call_position = 2 * position + 1
            if call_position >= bound:
                return call_position
            early = call_position
        require(early > 0, f"no state of the log matches {call}")
        return early

    def _outcome(self, operation: Operation, model: ModelState) -> Outcome | None:
        """Return the outcome of `operation` on `model`, or None if it would change the model."""
        if isinstance(operation, Get | Scan) and operation.revision:
            return self._historical_outcome(operation, model)
        after, outcome = model.apply(operation)
        return outcome if after is model else None

    def _historical_outcome(self, operation: Get | Scan, model: ModelState) -> Outcome:
        if operation.revision > model.revision:
            return Rejected(FUTURE_REVISION)
        if operation.revision < model.compacted_revision:
            return Rejected(COMPACTED)
        _, outcome = self.replayed.past[operation.revision].apply(replace(operation, revision=0))
        assert isinstance(outcome, Found), "a historical read must return items"
        return replace(outcome, revision=model.revision)

    def _describe(self, call: Call, call_position: Position) -> str:
        end = "..." if call.outcome is None else call.end
        model = self.models[(call_position - 1) // 2]
        kind = "read" if is_read(call.operation) else "write"
        return (
            f"{kind} of client {call.client} [{call.earliest}, {end}] {call.operation} saw "
            f"{call.outcome}, which matches revision {model.revision} (position {call_position})"
        )


def _has_effect(outcome: Outcome) -> bool:
    return mutates(outcome) or isinstance(outcome, Compacted)


def _is_automatic(one: Applied) -> bool:
    """Return whether the command is a lease expiry or may be an automatic compaction."""
    return isinstance(one.requested, Compact | Expire) and not one.session


def check_against_log(history: Sequence[Call], replayed: Replay) -> None:
    """Raise Violation unless the order of the log explains `history`."""
    Witness(replayed, history).check_against_log()
