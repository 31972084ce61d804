"""Connect to both clusters, and then mirror or compare their keys."""

import asyncio
import importlib.util
import signal
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from kvorum_cli.exits import DIED_BY_SIGNAL, Exit, Stop
from kvorum_cli.mirror.kvorum_store import KvorumStore
from kvorum_cli.mirror.marker import Markers
from kvorum_cli.mirror.progress import Display, Progress
from kvorum_cli.mirror.scope import Pair, Scope, pairs
from kvorum_cli.mirror.session import Mirror, Session
from kvorum_cli.mirror.side import Side
from kvorum_cli.mirror.store import Interrupted, Store
from kvorum_cli.signals import handling_signals
from kvorum_proto.runtime.extras import install_command

RESTART_SECONDS = 1.0
LAST_RENEWAL_SECONDS_MAX = 10.0
EXAMPLES_MAX = 20


class _Finished(Exception):
    """Raised to cancel the mirror's background tasks when its work is complete."""


@asynccontextmanager
async def connected(source: Side, destination: Side, scope: Scope) -> AsyncIterator[list[Store]]:
    """Yield connections to `source` and `destination`. Raise Stop if they are the same cluster."""
    async with AsyncExitStack() as stack:
        stores = [_store_of(side, scope) for side in (source, destination)]
        for store in stores:
            stack.push_async_callback(store.close)
            await store.connect()
        if stores[0].cluster_id == stores[1].cluster_id:
            raise Stop(
                Exit.USAGE,
                f"the source and the destination are the same cluster ({stores[0].cluster_id:x}); "
                "give the endpoints of two different clusters",
            )
        yield stores


def _store_of(side: Side, scope: Scope) -> Store:
    if not side.scheme:
        return KvorumStore(side)
    if not importlib.util.find_spec("grpc"):
        raise Stop(Exit.USAGE, f"etcd's API requires gRPC: {install_command('grpc')}")
    from kvorum_cli.mirror.etcd_store import EtcdStore  # optional dependency

    return EtcdStore(side, scope.prefix)


async def compare(
    source: Store, destination: Store, scope: Scope
) -> tuple[Counter[str], list[Pair]]:
    """Compare snapshots. Return the number of keys per `Pair.difference`, and a few examples."""
    stores = source, destination
    scans = [scope.scan(store, await store.revisions(scope.prefix)) for store in stores]
    counts: Counter[str] = Counter()
    examples: list[Pair] = []
    async for pair in pairs(*scans):
        counts[pair.difference] += 1
        if pair.difference and len(examples) < EXAMPLES_MAX:
            examples.append(pair)
    return counts, examples


class Runner:
    """Runs one `Session` after another until a signal arrives.

    With `once`, the run ends when the initial copy is complete.
    """

    def __init__(
        self, source: Store, destination: Store, scope: Scope, display: Display, *, once: bool
    ) -> None:
        markers = Markers(destination, scope, source.cluster_id)
        self._mirror = Mirror(source, destination, scope, markers, Progress(), display)
        self._once = once
        self._session: Session | None = None

    async def run(self, *, overwrite: bool) -> None:
        progress = self._mirror.progress
        display = self._mirror.display
        attempts = asyncio.create_task(self._run_attempts(overwrite))
        signals = []

        def stop(number: int) -> None:
            signals.append(number)
            attempts.cancel()

        try:
            with handling_signals((signal.SIGINT, signal.SIGTERM), stop):
                await attempts
            progress.state = "done"
        except asyncio.CancelledError:
            if not signals:
                raise
            progress.state = "stopped"
        finally:
            if progress.state in ("done", "stopped"):
                progress.lag_revisions = progress.lag_seconds = None
                display.show(progress)
            display.end_line()
        if signals and self._session:
            with suppress(ExceptionGroup, TimeoutError):  # a cluster may be unavailable
                async with asyncio.timeout(LAST_RENEWAL_SECONDS_MAX):
                    await self._session.leases.renew_all()
        # SIGTERM is the normal way to end a mirror that follows changes.
        if signals and (self._once or signals[0] == signal.SIGINT):
            raise Stop(
                DIED_BY_SIGNAL + signals[0],
                "the mirror was interrupted; run the same command to resume copying",
            )

    async def _run_attempts(self, overwrite: bool) -> None:
        mirror = self._mirror
        reason = ""
        while True:
            try:
                # --overwrite applies only to the keys from before the first `Markers.claim`, not to
                # later conflicts.
                await self._attempt(overwrite and not mirror.markers.is_claimed)
            except _Finished:
                return
            except Interrupted as error:
                # Do not retry until `Markers.claim` has succeeded once, because until then the
                # cause may be a wrong option.
                if self._once or not mirror.markers.is_claimed:
                    raise
                if mirror.progress.state != "waiting" or str(error) != reason:
                    reason = str(error)
                    mirror.display.note(f"{reason}; retrying with a new comparison of all keys")
            mirror.progress.state = "waiting"
            mirror.progress.lag_revisions = mirror.progress.lag_seconds = None
            mirror.display.show(mirror.progress)
            await asyncio.sleep(RESTART_SECONDS)

    async def _attempt(self, overwrite: bool) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                session = self._session = Session(self._mirror, tasks)
                await session.copy(overwrite=overwrite)
                if not self._once:
                    await session.follow()
                await session.leases.renew_all()
                raise _Finished
        except ExceptionGroup as group:
            # A permanent error takes precedence over a temporary one from another task.
            _, permanent = group.split(Interrupted)
            error: Exception = group if permanent is None else permanent
            while isinstance(error, ExceptionGroup):
                error = error.exceptions[0]
            raise error from None
