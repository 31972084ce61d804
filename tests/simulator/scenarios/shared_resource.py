"""An external resource that several holders may share according to a rule.

A process that a recipe admits *visits* the resource, which raises Violation if its visitors break
the rule. As in ``resource.py``, a visitor does not count if it is paused or knows that it lost its
lock. If clocks drift, the rule is not checked.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from tests.simulator.clients.process import Process


@dataclass(frozen=True, slots=True)
class Visitor:
    """A process that uses the resource. `is_lost` returns whether it knows it lost its lock."""

    process: Process
    purpose: str
    token: int
    is_lost: Callable[[], bool]

    @property
    def counts(self) -> bool:
        """Whether this lock holder is included in the check for conflicting holders.

        It is excluded if its process is not running or knows that it has lost the lock.
        """
        return self.process.is_awake and not self.is_lost()

    def __str__(self) -> str:
        return f"{self.process.name} to {self.purpose} with token {self.token}"


class SharedResource:
    """A shared resource. `allows` decides whether a set of visitors may be inside together."""

    def __init__(
        self, name: str, allows: Callable[[Sequence[Visitor]], bool], *, clocks_agree: bool
    ) -> None:
        self._name = name
        self._allows = allows
        self._clocks_agree = clocks_agree
        self._inside: list[Visitor] = []

    @contextmanager
    def visit(
        self, process: Process, purpose: str, token: int, is_lost: Callable[[], bool]
    ) -> Iterator[None]:
        """Record that `process` uses this resource for the duration of the ``with`` block.

        Fail the run if that conflicts with the processes that already use the resource.
        """
        visitor = Visitor(process, purpose, token, is_lost)
        process.require(
            not is_lost(), f"{visitor} enters {self._name}, but its lock is already lost"
        )
        self._inside.append(visitor)
        together = [one for one in self._inside if one.counts or one is visitor]
        if self._clocks_agree:
            process.require(
                self._allows(together),
                f"conflicting holders of {self._name}: {', '.join(map(str, together))}",
            )
        process.note(f"enters {self._name} to {purpose} with token {token}")
        try:
            yield
        finally:
            self._inside.remove(visitor)
            process.note(f"leaves {self._name}{', which it has lost' if is_lost() else ''}")
