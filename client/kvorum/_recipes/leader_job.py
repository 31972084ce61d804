"""Run a function in one process at a time, for as long as that process is the leader."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

from kvorum._errors import DeadlineExceeded, LeaseLost, LeaseNotFound, Unavailable, UnknownOutcome
from kvorum._recipes.election import Election, Leadership
from kvorum._types import Bytes

T = TypeVar("T")

PAUSE_SECONDS = 0.5
"""The delay before the next campaign, which also lets another candidate take over."""

OUTAGES = (Unavailable, DeadlineExceeded, UnknownOutcome)

_log = logging.getLogger("kvorum")


async def run_while_leading(
    election: Election, value: Bytes, function: Callable[[Leadership], Awaitable[T]]
) -> T:
    """Win `election` as `value`, and return the result of `function`. If the leadership is lost or
    the cluster is unavailable first, campaign again and call `function` again.
    """
    while True:
        leadership, has_started = election.campaign(value), False
        try:
            async with leadership:
                has_started = True
                return await function(leadership)
        except OUTAGES as error:
            reason = str(error)
        except (LeaseLost, LeaseNotFound) as error:
            if has_started and not leadership.lost.is_set():
                raise  # the error is about another lock or lease of the function
            reason = str(error)
        _log.warning("campaigning again in %r: %s", election, reason)
        await asyncio.sleep(PAUSE_SECONDS)
