"""A timeout for waiting on other clients, separate from the deadline of a call.

A call's deadline limits how long the cluster may take to respond. This timeout starts only when the
caller has to wait for other clients, so `timeout=0` still acquires a free lock.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from kvorum._errors import KvorumError
from kvorum._operations import as_timeout
from kvorum._types import Duration

Begin = Callable[[], None]
"""The type of the callback that starts the timer of `wait_timeout`. Only the first call has an
effect.
"""


@asynccontextmanager
async def wait_timeout(
    timeout: Duration | None, error: type[KvorumError], message: str
) -> AsyncIterator[Begin]:
    """Return a context manager that limits the time spent waiting for other clients.

    The context manager yields a function that starts the timer. The enclosed code must call that
    function when it has to wait, for example because a lock is held.

    Args:
        timeout: The seconds after which the enclosed code is cancelled; None means no limit.
        error: The exception class to raise when the time is up.
        message: The reason for the error text, such as "no job arrived in 'mail'".
    """
    seconds = None if timeout is None else as_timeout(timeout)
    try:
        async with asyncio.timeout(None) as limit:

            def begin() -> None:
                if seconds is not None and limit.when() is None:
                    limit.reschedule(asyncio.get_running_loop().time() + seconds)

            yield begin
    except TimeoutError:
        if seconds is None or not limit.expired():
            raise
        raise timed_out(error, message, seconds) from None


def timed_out(error: type[KvorumError], message: str, seconds: float) -> KvorumError:
    return error(
        f"the wait timed out: {message} for {seconds:g} s; try again, or use a longer timeout"
    )
