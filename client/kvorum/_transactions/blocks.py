"""Match each exit of a transaction to its entry, so that only the outermost block commits.

Counting the entries is not enough, because a nested block in a generator or in another task can
outlive the outermost block. An `async with` statement looks up `__aexit__` just before it calls
`__aenter__`, so that lookup identifies its block.

A *manual* block is entered without such a statement, for example by an `ExitStack`. Manual blocks
are indistinguishable, and are taken to end in the reverse order of their entry.
"""

import weakref
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvorum._errors import InvalidRequest
from kvorum._exit_stacks import is_lookup_of_stack


@dataclass(eq=False)
class TransactionBlock:
    is_manual: bool = False
    initial_write_count: int = 0


class Blocks:
    """The blocks of one transaction."""

    def __init__(self) -> None:
        self.outermost: TransactionBlock | None = None
        self.write_count = 0
        self.nested_error: BaseException | None = None
        """The error of a nested block that prevents the commit."""
        self._open: list[TransactionBlock] = []
        self._expected: weakref.ref[TransactionBlock] | None = None

    def expect(self) -> TransactionBlock:
        """Return the block for a statement that is about to enter the transaction."""
        block = TransactionBlock()
        # The reference is weak, so that a lookup without an entry, as by `hasattr`, has no effect.
        self._expected = weakref.ref(block)
        return block

    def enter(self) -> None:
        expected = None if self._expected is None else self._expected()
        self._expected = None
        block = expected or TransactionBlock(is_manual=True)
        block.initial_write_count = self.write_count
        if self.outermost is None:
            self.outermost = block
        elif self.outermost.is_manual and block.is_manual:
            raise InvalidRequest(
                "the transaction was entered twice without a 'with' statement, so it is unclear "
                "which exit should commit; enter it once, or use 'with'"
            )
        self._open.append(block)

    def exit(self, block: TransactionBlock | None, error: BaseException | None) -> bool:
        """End `block`, or a manual block if `block` is not open. Return whether it was nested."""
        self._expected = None
        if block in self._open:
            candidates = [block]
        else:
            candidates = [other for other in self._open if other.is_manual] or list(self._open)
        if not candidates:
            return False
        self._open.remove(candidates[-1])
        if candidates[-1] is self.outermost:
            return False
        if error is not None:
            # Any candidate may be the block that has failed, so assume the earliest. A closed
            # generator has not failed, but must not commit a transaction that it has started.
            earliest = candidates[0]
            has_written = earliest.initial_write_count < self.write_count
            if earliest is self.outermost or (has_written and not isinstance(error, GeneratorExit)):
                self.nested_error = error
        return True


class ExitOfBlock:
    """A descriptor for `__aexit__` that passes the statement's `TransactionBlock` to `method`."""

    def __init__(self, method: Callable[..., Awaitable[None]]) -> None:
        self.__wrapped__ = method  # `unittest.mock` detects async methods through this name

    def __get__(self, transaction: Any, kind: type) -> Callable[..., Awaitable[None]]:
        if transaction is None:  # looked up on the class
            return self.__wrapped__
        if is_lookup_of_stack():
            return partial(self.__wrapped__, transaction)
        return partial(self.__wrapped__, transaction, _block=transaction._blocks.expect())
