"""Runs a coroutine without an asyncio task, to save time in short calls.

A stepped coroutine starts immediately. It resumes when the ``Pending`` that it awaits is complete:
immediately, or during a burst in a later event loop iteration (see ``transport/pacing.py``). It may
also await futures. It has no current task and no context of its own, so it must not use
``asyncio.timeout`` or set context variables.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Final

from kvorum_server.transport.pacing import Lane

_ENDED: Final = object()

_steppers: Final[list[Stepper]] = []
"""The steppers whose coroutines are running, innermost last."""


class Pending:
    """An operation that a stepped coroutine or a task can await."""

    def __init__(self) -> None:
        self.is_done = False
        self.stepper: Stepper | None = None
        self._future: asyncio.Future[None] | None = None

    def complete(self) -> None:
        """Resume the coroutine that awaits this operation."""
        self.is_done = True
        stepper, self.stepper = self.stepper, None
        if stepper is not None:
            stepper.resume()
        elif self._future is not None and not self._future.done():
            self._future.set_result(None)

    def abandon(self) -> bool:
        """Try to stop the operation. Return False if it will still complete soon."""
        return True

    def __await__(self) -> Generator[Any]:
        if self.is_done:
            return
        if _steppers:  # a stepped coroutine is awaiting this, not a task
            yield self
            return
        self._future = asyncio.get_running_loop().create_future()
        try:
            yield from self._future.__await__()
        except asyncio.CancelledError:
            self.abandon()
            raise


class Stepper:
    """Runs the coroutine `work` in `lane`. `failed` receives any exception that `work` raises."""

    def __init__(
        self, work: Coroutine[Any, None, None], failed: Callable[[Exception], None], lane: Lane
    ) -> None:
        self._lane = lane
        self._work = work.__await__()
        self._failed: Callable[[Exception], None] | None = failed
        """None once the coroutine has ended. This breaks a reference cycle, because `failed` is a
        method of the gRPC call that owns this stepper.
        """
        self._awaited: Any = None
        self._must_cancel = False

    def resume(self, _: object = None) -> None:
        self._awaited = None  # while the step is queued, `cancel` has no operation to stop
        self._lane.run(self.step)

    def step(self) -> None:
        """Run the coroutine until it waits or ends."""
        _steppers.append(self)
        try:
            if self._must_cancel:
                self._must_cancel = False
                awaited = self._work.throw(asyncio.CancelledError())
            else:
                awaited = next(self._work, _ENDED)  # catching StopIteration is much slower
        except StopIteration, asyncio.CancelledError:
            awaited = _ENDED
        except Exception as error:  # noqa: BLE001 - reported, like the exception of a task
            failed, self._failed = self._failed, None
            assert failed is not None, "a coroutine ends once"
            failed(error)
            return
        finally:
            _steppers.pop()
        if awaited is _ENDED:
            self._failed = None
            return
        self._awaited = awaited
        if isinstance(awaited, Pending):
            awaited.stepper = self
        elif awaited is None:  # a bare yield, as in asyncio.sleep(0)
            asyncio.get_running_loop().call_soon(self.resume)
        else:
            # A future sets this flag when it is awaited, and expects its task to clear it.
            awaited._asyncio_future_blocking = False
            awaited.add_done_callback(self.resume)
        if self._must_cancel:  # `cancel` was called during this step
            self.cancel()

    def cancel(self) -> None:
        """Raise CancelledError in the coroutine, once the operation that it awaits has stopped."""
        self._must_cancel = True
        awaited = self._awaited
        if isinstance(awaited, Pending):
            if awaited.abandon():
                awaited.complete()
        elif awaited is not None:
            awaited.cancel()
