"""Counts operations that were certainly or possibly applied.

An operation succeeds, fails or has an unknown outcome, for example after a lost response, a
cancellation or a crash. A correct count is at least the number of successes and at most that number
plus the unknown outcomes.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from kvorum._errors import KvorumError, UnknownOutcome
from tests.simulator.checks.checkers import require


class Tally:
    """Counts attempts by outcome.

    >>> tally = Tally()
    >>> with tally.attempt(): pass
    >>> tally.check(1, "the count"); tally.certain, tally.uncertain
    (1, 0)
    """

    def __init__(self) -> None:
        self.certain = 0
        self.uncertain = 0

    @contextmanager
    def attempt(self, amount: int = 1) -> Iterator[None]:
        """Record the outcome of the client call in the ``with`` block.

        Add `amount` to ``certain`` if the call succeeds, or to ``uncertain`` if its outcome is
        unknown. Add nothing if it definitely failed.
        """
        self.uncertain += amount
        try:
            yield
        except UnknownOutcome:
            raise
        except KvorumError:
            self.uncertain -= amount
            raise
        self.uncertain -= amount
        self.certain += amount

    def check(self, count: int, what: str) -> None:
        """Raise Violation unless ``certain <= count <= certain + uncertain``.

        `count` is a counter value read from the cluster, and `what` names it in the error message.
        """
        maximum = self.certain + self.uncertain
        require(
            self.certain <= count <= maximum,
            f"{what} is {count}, expected {self.certain} to {maximum}",
        )
