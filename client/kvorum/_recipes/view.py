"""The items of a range in memory, kept up to date by a watch.

When the watch cannot go on, because its next events are compacted, the view reads everything again.
Until that is done it shows what it had, and then everything changes at once.
"""

import asyncio
from collections.abc import AsyncIterator, ItemsView, Iterator, KeysView, Mapping, ValuesView
from types import TracebackType
from typing import Self

from kvorum._blocking import BlockingContext, attribute, blocking, iterating
from kvorum._errors import (
    ClientClosed,
    Compacted,
    DeadlineExceeded,
    InvalidRequest,
    KvorumError,
    Locked,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from kvorum._kv.reentry_check import ReentryCheck
from kvorum._kv.watch import Watch
from kvorum._operations import as_bytes
from kvorum._recipes.client import RecipeClient
from kvorum._types import Bytes, Event, Item

PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.001, 0.050
"""Between two looks at a replica that has not applied what somebody waits for."""
RELOAD_PAUSE_SECONDS = 0.5
"""Between two attempts to read everything again."""


class View(Mapping[bytes, Item]):
    """The items of a range by their keys, as they are now: a read-only dictionary in memory.

    Made by :meth:`AsyncClient.view`. Entering it (``async with``) reads the items; leaving it ends
    the updates, and the items stay as they are. A change shows as soon as this client hears of it.
    The items of one txn may appear one after the other when they are very large.

    When the user loses the right to read the range, or is not known any more, the updates end for
    good: until the view is left, every look at its items raises PermissionDenied or
    Unauthenticated.
    """

    __module__ = "kvorum"

    def __init__(
        self,
        client: RecipeClient,
        start: Bytes | None,
        end: Bytes | None,
        prefix: Bytes | None,
        timeout: float | None,
    ) -> None:
        self._client = client
        self._range = (start, end, prefix)
        self._timeout = client.caller.seconds(timeout)
        self._watch = self._make_watch()
        self._items: dict[bytes, Item] = {}
        self._reentry = ReentryCheck("the view is entered already; make one for each body")
        self._follower: asyncio.Task[None] | None = None
        self._error: KvorumError | None = None
        """Why nothing comes any more."""
        self._is_closed = False
        self._changes = 0
        self._reloads = 0
        self._waiting: list[asyncio.Future[None]] = []

    def _make_watch(self) -> Watch:
        start, end, prefix = self._range
        return self._client.watch(start=start, end=end, prefix=prefix, timeout=self._timeout)

    # --- Life ---

    async def __aenter__(self) -> Self:
        with self._reentry:
            await self._load()
        self._follower = asyncio.create_task(self._follow(), name="kvorum view")
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        follower = self._follower
        assert follower is not None, "who leaves has entered"
        self._is_closed = True
        self._notify()
        follower.cancel()
        await self._watch.close()
        await asyncio.wait([follower])
        if not follower.cancelled():
            follower.result()

    async def _load(self) -> None:
        """Reads everything; what there was before is shown until then."""
        watch = self._make_watch()
        items: dict[bytes, Item] = {}
        async for event in watch.present():
            _apply(items, event)
        self._watch, self._items = watch, items
        self._notify()

    async def _follow(self) -> None:
        """Lives on the watch, and on the next one when that cannot go on."""
        try:
            while not self._is_closed:
                try:
                    async for event in self._watch:
                        _apply(self._items, event)
                        self._notify()
                except Compacted:
                    await self._reload()
        except KvorumError as error:
            self._error = error
            self._notify()

    async def _reload(self) -> None:
        while True:
            try:
                await self._load()
            except (Compacted, DeadlineExceeded, Locked, Unavailable):
                await asyncio.sleep(RELOAD_PAUSE_SECONDS)
            else:
                self._reloads += 1
                return

    def _notify(self) -> None:
        """Wakes all who wait for a change."""
        self._changes += 1
        waiting, self._waiting = self._waiting, []
        for future in waiting:
            if not future.done():
                future.set_result(None)

    # --- Looking ---

    def _shown(self) -> dict[bytes, Item]:
        """The items, unless the cluster refuses to tell what becomes of them."""
        error = self._error
        if isinstance(error, PermissionDenied | Unauthenticated) and not self._is_closed:
            raise error.with_traceback(None)  # or it would grow with every look
        return self._items

    def __getitem__(self, key: Bytes) -> Item:
        return self._shown()[as_bytes(key, "key")]

    def __iter__(self) -> Iterator[bytes]:
        return iter(tuple(self._shown()))

    def __len__(self) -> int:
        return len(self._shown())

    def __repr__(self) -> str:
        return f"<View of {len(self._items)} items at revision {self.revision}>"

    @property
    def revision(self) -> int:
        """Every change up to here shows; with several partitions, that of the one least ahead."""
        return min(self._watch.places.values(), default=1) - 1

    @property
    def stale_for(self) -> float:
        """How long ago a node was last heard of, in seconds: a few while all is well.

        While it grows, changes may be missing; they come as soon as a node is reached again.
        """
        return self._watch.stale_for

    @property
    def reloads(self) -> int:
        """How often everything was read again, because changes in between were compacted."""
        return self._reloads

    # --- Waiting ---

    async def wait_for(self, revision: int | None = None, *, timeout: float | None = None) -> None:
        """Returns once the view shows everything up to a revision, that of a write for example;
        without one, everything that was acknowledged before the call.

        With several partitions revisions count in each for itself, so leave it out.

        Example::

            async with kv.view(prefix="config/") as config:
                await kv.put("config/color", "red")
                await config.wait_for()
                assert config["config/color"].value == b"red"
        """
        seconds = self._timeout if timeout is None else self._client.caller.seconds(timeout)
        try:
            async with asyncio.timeout(seconds):
                await self._reach(revision, seconds)
        except TimeoutError as late:
            if isinstance(late, KvorumError):
                raise
            raise DeadlineExceeded(
                f"the view is at revision {self.revision} after {seconds:g} s; heard of a node "
                f"{self.stale_for:.1f} s ago"
            ) from None

    async def _reach(self, revision: int | None, seconds: float) -> None:
        groups = tuple(self._watch.places)
        if revision is None:
            wanted = await self._watch._revisions(seconds)
        elif len(groups) > 1:
            raise InvalidRequest("this cluster has several partitions; leave out the revision")
        else:
            wanted = dict.fromkeys(groups, revision)
        pause = 0.0
        while any(self._watch.places[group] <= last for group, last in wanted.items()):
            if self._error is not None:
                raise self._error
            if self._is_closed:
                raise ClientClosed("the view is closed; its items do not change any more")
            await self._watch._locate()
            await asyncio.sleep(pause)
            pause = min(max(PAUSE_SECONDS_MIN, 2 * pause), PAUSE_SECONDS_MAX)

    async def changes(self) -> AsyncIterator[int]:
        """The revision of the view, at once and then whenever something has changed.

        Changes that come while you are busy are one. Ends when the view is left.

        Example::

            async with kv.view(prefix="config/") as config:
                await kv.put("config/color", "red")
                async for _ in config.changes():
                    if b"config/color" in config:
                        break
        """
        seen = -1
        while not self._is_closed:
            if self._error is not None:
                raise self._error
            if seen != self._changes:
                seen = self._changes
                yield self.revision
            else:
                future = asyncio.get_running_loop().create_future()
                self._waiting.append(future)
                await future


class KeyWithItem(bytes):
    """A key and its item, as both were when the keys of a view were asked for."""

    item: Item


class BlockingView(BlockingContext[View], Mapping[bytes, Item]):
    """The items of a range by their keys, as they are now: a read-only dictionary. See View.

    It changes while a thread looks at it. ``items()``, ``values()`` and ``dict(view)`` are of one
    moment, and so is what ``view[key]`` answers for a key of ``keys()``.
    """

    __module__ = "kvorum"

    revision = attribute(View.revision)
    stale_for = attribute(View.stale_for)
    reloads = attribute(View.reloads)
    wait_for = blocking(View.wait_for)
    changes = iterating(View.changes)

    def __getitem__(self, key: Bytes) -> Item:
        return key.item if isinstance(key, KeyWithItem) else self._original[key]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._original)

    def __len__(self) -> int:
        return len(self._original)

    def keys(self) -> KeysView[bytes]:
        """The keys, which remember their items: ``dict(view)`` asks for one after the other."""
        keys: dict[bytes, None] = {}
        for key, item in self.items():
            remembering = KeyWithItem(key)
            remembering.item = item
            keys[remembering] = None
        return keys.keys()

    def items(self) -> ItemsView[bytes, Item]:
        """Keys and items of one moment."""
        return self._original._shown().copy().items()

    def values(self) -> ValuesView[Item]:
        """The items of one moment."""
        return self._original._shown().copy().values()


def _apply(items: dict[bytes, Item], event: Event) -> None:
    item = event.item
    if item is None:
        items.pop(event.key, None)
    else:
        items[event.key] = item
