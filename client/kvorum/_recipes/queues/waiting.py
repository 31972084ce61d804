"""Wait in the leader for a job, or for the end of a queue. A waiting client writes nothing."""

import asyncio
from math import ceil, inf

from kvorum._core.results import Decoder
from kvorum._errors import (
    ClusterFrozen,
    DeadlineExceeded,
    JobsFailed,
    Locked,
    Stopped,
    Unavailable,
)
from kvorum._io.logger import LOGGER
from kvorum._operations import RecipeKey
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.contender import PAUSE_SECONDS
from kvorum._recipes.queues.inspection import Inspection
from kvorum._recipes.queues.keys import Keys
from kvorum._recipes.stop import Stop
from kvorum._recipes.wait_timeout import timed_out
from kvorum_proto.command_pb2 import AwaitJob, AwaitJobResult, Query

WAIT_SECONDS_MAX = 30.0
"""How long one query waits in the leader."""
MARGIN_SHARE = 0.1
"""The fraction of the client's timeout by which an outage may prolong a wait's `timeout`."""
RETRYING = "cannot %s the queue %s, retrying: %s"
TAKE, JOIN = "take a job from", "wait for"

_AWAITED: Decoder[AwaitJobResult] = Decoder(
    "await_job", lambda result: result.await_job, waits_for_locks=False, request="take"
)


def raise_if_stopped(stop: Stop | None) -> None:
    if stop is not None and stop.is_set():
        raise stopped()


def stopped() -> Stopped:
    return Stopped("no job was taken, because the event 'stop' is set")


class Wait:
    """The wait of one `take` or `join`. Its timeout starts when it is known to be necessary."""

    def __init__(
        self,
        client: RecipeClient,
        name: str,
        prefix: RecipeKey,
        seconds: float | None,
        until: AwaitJob.Until,
    ) -> None:
        self._client = client
        self.name = name
        self._prefix = prefix
        self._seconds = inf if seconds is None else seconds
        self._until = until
        self._action = JOIN if until == AwaitJob.END else TAKE
        self.has_begun = False
        self._deadline = inf
        self._round_trip = 0.0
        self._started_at = asyncio.get_running_loop().time()
        self.obstacle: str | None = None
        """The pause or outage that the last request has met, for the error at the deadline."""

    def unavailable(self, error: Exception) -> Unavailable:
        # The application would take `DeadlineExceeded` for the end of its wait.
        kind = ClusterFrozen if isinstance(error, ClusterFrozen) else Unavailable
        return kind(f"could not {self._action} the queue: {error}")

    def begin(self) -> None:
        if not self.has_begun:
            now = asyncio.get_running_loop().time()
            self.has_begun = True
            self._deadline = now + self._seconds
            self._round_trip = now - self._started_at

    @property
    def _remaining(self) -> float:
        return self._deadline - asyncio.get_running_loop().time()

    def expire(self, grace_seconds: float = 0.0) -> None:
        """Raise `DeadlineExceeded` if the deadline has passed by `grace_seconds`."""
        if self._remaining <= -grace_seconds:
            problem = "jobs remained" if self._until == AwaitJob.END else "no job arrived"
            message = f"{problem} in {self.name}"
            raise timed_out(DeadlineExceeded, message, self._seconds, self.obstacle)

    async def check(self) -> AwaitJobResult:
        """Query the queue without waiting, which also reports an outage at the start of a call."""
        try:
            return await self._query(0.0, None)
        except Locked:
            return AwaitJobResult()
        except DeadlineExceeded as error:
            raise self.unavailable(error) from error

    async def complete(self) -> AwaitJobResult:
        """Return once the leader reports a job or the end, or raise at the deadline."""
        timeout = self._client.caller.seconds(None)
        while True:
            seconds = min(max(0.0, self._remaining), WAIT_SECONDS_MAX)
            # The query must fail quickly in an outage, but succeed on a slow link.
            margin = min(MARGIN_SHARE * timeout + 2 * self._round_trip, timeout)
            try:
                result = await self._query(seconds, seconds + margin)
            except Locked:  # the transaction that adds a job may already have committed
                self.expire(timeout)
                await asyncio.sleep(PAUSE_SECONDS)
            except (Unavailable, DeadlineExceeded) as error:
                self.obstacle = f"the cluster did not respond: {error}"
                self.expire()
                if isinstance(error, Unavailable):  # a change of the leader can cause the other
                    LOGGER.error(RETRYING, self._action, self.name, error)
                await asyncio.sleep(PAUSE_SECONDS)
            else:
                if result.has_job or result.has_ended:
                    return result
                self.expire()

    async def _query(self, seconds: float, timeout: float | None) -> AwaitJobResult:
        caller = self._client.caller
        query = Query()
        query.await_job.queue = self._prefix
        query.await_job.wait_ms = ceil(seconds * 1000)
        query.await_job.until = self._until
        route = caller.route(await caller.table("take", None), self._prefix)
        result = await caller.query(route, query, _AWAITED, timeout)
        self.obstacle = "the queue is paused, so resume it" if result.is_paused else None
        return result

    async def check_leftovers(self, result: AwaitJobResult) -> None:
        """Raise `JobsFailed` if the queue has ended with failed jobs."""
        if result.has_leftovers:
            counts = await Inspection(self._client, Keys(self._prefix), None).counts()
            raise JobsFailed(
                f"the queue {self.name} has ended with {counts.failed} failed jobs and "
                f"{counts.blocked} jobs behind them; list them with jobs('failed'), then retry or "
                "remove them",
                counts.failed,
                counts.blocked,
            )
