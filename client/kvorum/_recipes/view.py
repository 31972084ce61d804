"""An in-memory copy of a range, kept up to date by a watch.

If the watch's next events have been compacted, the view reloads the range. It serves the old items
until the reload is complete, and then switches atomically.
"""

import asyncio
from collections.abc import (
    AsyncIterator,
    Callable,
    ItemsView,
    Iterator,
    KeysView,
    ValuesView,
)
from functools import partial
from types import TracebackType
from typing import Self

from kvorum._blocking import Reopening, attribute, blocking, iterating
from kvorum._errors import (
    ClientClosed,
    Compacted,
    DeadlineExceeded,
    InvalidRequest,
    KvorumError,
    Locked,
    Unavailable,
)
from kvorum._io.caller import Caller
from kvorum._io.tasks import start_task
from kvorum._kv.conversion import unchanged
from kvorum._kv.key_dict import KeyMapping
from kvorum._kv.leases.reentry_check import ReentryCheck
from kvorum._kv.reading import as_staleness_ms
from kvorum._kv.watch import Watch
from kvorum._operations import as_bytes
from kvorum._types import Bytes, Duration, Event, Item
from kvorum_proto.runtime.backoff import backoff

PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.001, 0.050
"""The bounds of the delay between polls of a replica that has not reached a revision."""
RELOAD_PAUSE_SECONDS = 0.5
"""The delay between attempts to reload the range."""


class View[ItemT = Item](KeyMapping[ItemT]):
    """A read-only mapping from keys to items that is kept in memory and up to date.

    Created by `AsyncClient.view`; do not construct it directly. Entering it with `async with` loads
    the items; any use before that raises `InvalidRequest`. Leaving it stops the updates and keeps
    the items. A change is visible as soon as the client receives it. The items of a very large txn
    may appear one by one.

    An outage only delays the updates. Other errors stop them permanently: for example
    `PermissionDenied` if the user loses read permission, or `WrongCluster` after a restore. Every
    access to the items then raises that error until the block ends. In a
    forked child, a view of `Client` is reloaded on its first access, and a view of `AsyncClient`
    raises `ClientClosed`.
    """

    def __init__(
        self,
        watch: Callable[..., Watch],
        caller: Caller,
        timeout: Duration | None,
        max_staleness: Duration | None,
    ) -> None:
        self._staleness_ms_max = None if max_staleness is None else as_staleness_ms(max_staleness)
        self._caller = caller
        self._timeout = caller.seconds(timeout)
        self._make_watch = partial(watch, timeout=self._timeout)
        self._watch = self._make_watch()
        self._convert: Callable[[Item], ItemT] = unchanged
        self._items: dict[bytes, ItemT] = {}
        self._reentry = ReentryCheck("the view is already in use; create one for each 'async with'")
        self._opening = asyncio.Lock()
        self._follower: asyncio.Task[None] | None = None
        self._error: KvorumError | None = None
        """The error that stopped the updates."""
        self._is_closed = False
        self._changes = 0
        self._reloads = 0
        self._waiting: list[asyncio.Future[None]] = []

    # --- Lifecycle ---

    async def __aenter__(self) -> Self:
        with self._reentry:
            await self._open()
        return self

    async def _open(self) -> None:
        """Load the items and start the updates. Idempotent."""
        async with self._opening:
            if self._follower is None:
                await self._load(self._staleness_ms_max)
                self._follower = start_task(self._follow(), name="kvorum view")

    def _check_loaded(self) -> None:
        if self._follower is None:
            raise InvalidRequest(
                "the view (a local cache of keys) has not been loaded; enter it with 'async with' "
                "before you use it"
            )

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._close()

    async def _close(self) -> None:
        follower = self._follower
        assert follower is not None, "the view was entered"
        if self._caller.connections.is_inherited:
            return  # the task and the watch belong to the parent process
        self._is_closed = True
        self._notify()
        follower.cancel()
        await self._watch.close()
        if not follower.done():  # a finished task may belong to a closed event loop
            await asyncio.wait([follower])
        if not follower.cancelled():
            follower.result()  # raises an unexpected error of the task

    async def _load(self, staleness_ms_max: int | None) -> None:
        watch = self._make_watch()
        watch._staleness_ms_max = staleness_ms_max
        items: dict[bytes, ItemT] = {}
        async for page in await watch._initial_pages():
            items |= {item.key: self._convert(item) for item in page}
        self._watch = watch
        self._items = items
        self._notify()

    async def _follow(self) -> None:
        try:
            while not self._is_closed:
                try:
                    async for event in self._watch:
                        self._apply(event)
                        self._notify()
                except Compacted:
                    await self._reload()
        except KvorumError as error:
            self._error = error
            self._notify()
        except asyncio.CancelledError:
            if not self._is_closed:
                self._error = ClientClosed(
                    "the view (a local cache of keys) is not updated, because its event loop has "
                    "ended; create a new view in the current loop"
                )
            raise

    def _apply(self, event: Event) -> None:
        item = event.item
        if item is None:
            self._items.pop(event.key, None)
        else:
            self._items[event.key] = self._convert(item)

    async def _reload(self) -> None:
        while True:
            try:
                await self._load(None)  # a stale read could return older items than the view has
            except Compacted, DeadlineExceeded, Locked, Unavailable:
                await asyncio.sleep(RELOAD_PAUSE_SECONDS)
            else:
                self._reloads += 1
                return

    def _notify(self) -> None:
        self._changes += 1
        waiting, self._waiting = self._waiting, []
        for future in waiting:
            if not future.done():
                future.set_result(None)

    # --- Reading ---

    def _readable_items(self) -> dict[bytes, ItemT]:
        """Return the items. An open view raises after a fork, or if its updates have stopped."""
        if not self._is_closed:
            self._check_loaded()
            self._caller.connections.check_process()
            if self._error is not None:
                raise self._error.with_traceback(None)  # the traceback would grow with every access
        return self._items

    def __getitem__(self, key: Bytes) -> ItemT:
        return self._readable_items()[as_bytes(key, "key")]

    def __iter__(self) -> Iterator[bytes]:
        return iter(tuple(self._readable_items()))

    def __len__(self) -> int:
        return len(self._readable_items())

    def __repr__(self) -> str:
        return f"<View of {len(self._items)} items at revision {self.revision}>"

    @property
    def revision(self) -> int:
        """The revision up to which this view includes all changes. Each partition has its own
        revision; this is the lowest of them.
        """
        # `Watch.places` has each group's next revision, and is empty until the view is loaded.
        return min(self._watch.places.values(), default=1) - 1

    @property
    def stale_for(self) -> float:
        """The seconds since this view last received a message from a node that updates it. Nodes
        respond even when no key changes, so this is normally a few seconds at most. If the view
        spans partitions, this is the longest such time among them.

        While no node is reachable, the view keeps serving its cached items. The missing changes
        arrive when a node is reachable again.
        """
        self._check_loaded()
        return self._watch.stale_for

    @property
    def reloads(self) -> int:
        """The number of times that this view had to read its whole key range again, because the
        cluster had compacted changes that the view had not received yet.
        """
        return self._reloads

    # --- Waiting ---

    async def wait_for(
        self, revision: int | None = None, *, timeout: Duration | None = None
    ) -> None:
        """Wait until this view includes all changes up to a revision.

        Args:
            revision: The revision, such as that of a write. By default, wait for all writes that
                were acknowledged before the call.
            timeout: The deadline in seconds. Defaults to the view's `timeout`.

        Raises:
            DeadlineExceeded: The view did not reach the revision in time.
            InvalidRequest: `revision` is given and the view spans partitions.
            ClientClosed: The view's `async with` block ended before the revision was reached.

        Example::

            async with kv.view(prefix="config/") as config:
                await kv.put("config/color", "red")
                await config.wait_for()
                assert config["config/color"].value == b"red"
        """
        self._check_loaded()
        seconds = self._timeout if timeout is None else self._caller.seconds(timeout)
        try:
            async with asyncio.timeout(seconds):
                await self._reach(revision, seconds)
        except TimeoutError as late:
            if isinstance(late, KvorumError):  # `DeadlineExceeded` is also a `TimeoutError`
                raise
            raise DeadlineExceeded(
                "the view (a local cache of keys) did not catch up with the cluster within "
                f"{seconds:g} s: it is at revision {self.revision}, and the last message from a "
                f"node arrived {self.stale_for:.1f} s ago"
            ) from None

    async def _reach(self, revision: int | None, seconds: float) -> None:
        self._caller.connections.check_process()
        groups = tuple(self._watch.places)
        if revision is None:
            wanted = await self._watch._revisions(seconds)
        elif len(groups) > 1:
            raise InvalidRequest(
                "cannot wait for a single revision, because this cluster has several partitions, "
                "each with its own revisions; leave out the revision"
            )
        else:
            wanted = dict.fromkeys(groups, revision)
        pause = 0.0
        polls = 0
        while any(self._watch.places[group] <= last for group, last in wanted.items()):
            if self._error is not None:
                raise self._error
            if self._is_closed:
                raise ClientClosed(
                    "the view (a local cache of keys) is closed and is no longer updated; create a "
                    "new one"
                )
            await self._watch.request_progress()
            await asyncio.sleep(pause)
            pause = backoff(polls, PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX)
            polls += 1

    async def changes(self) -> AsyncIterator[int]:
        """Iterate over the view's updates until its `async with` block ends.

        Changes that arrive while the caller is busy are coalesced.

        Yields:
            The view's revision, immediately and then after each change.

        Raises:
            KvorumError: The error that stopped the view's updates.

        Example::

            async with kv.view(prefix="config/") as config:
                await kv.put("config/color", "red")
                async for _ in config.changes():
                    if b"config/color" in config:
                        break
        """
        self._check_loaded()
        seen = -1
        while not self._is_closed:
            self._caller.connections.check_process()
            if self._error is not None:
                raise self._error
            if seen != self._changes:
                seen = self._changes
                yield self.revision
            else:
                future = asyncio.get_running_loop().create_future()
                self._waiting.append(future)
                await future


class KeyWithItem[ItemT](bytes):
    """A key that also carries its item.

    `BlockingView.keys` returns such keys, so that `dict(view)` is a consistent snapshot even if the
    view changes during the copy.
    """

    item: ItemT


class BlockingView[ItemT = Item](Reopening[View[ItemT]], KeyMapping[ItemT]):
    """Blocking version of `View`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly.

    Without a `with` block, the view loads on its first use. It is then updated until it is garbage
    collected or its client is closed.

    The view can change while a thread reads it. `keys()`, `items()`, `values()` and `dict(view)`
    each return a consistent snapshot.
    """

    revision = attribute(View[ItemT].revision)
    stale_for = attribute(View[ItemT].stale_for)
    reloads = attribute(View[ItemT].reloads)
    wait_for = blocking(View[ItemT].wait_for)
    changes = iterating(View[ItemT].changes)

    def _is_open(self) -> bool:
        return self._original._follower is not None and not self._original._is_closed

    def _mark_closed(self) -> None:
        self._original._is_closed = True

    def _is_new(self) -> bool:
        return self._original._follower is None

    def _load(self) -> None:
        self._open_until_dropped(self._original._open, self._original._close)

    def __getitem__(self, key: Bytes) -> ItemT:
        return key.item if isinstance(key, KeyWithItem) else self._state()._original[key]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._state()._original)

    def __len__(self) -> int:
        return len(self._state()._original)

    def keys(self) -> KeysView[bytes]:
        """Return a snapshot of the keys in this view.

        Returns:
            The keys, as instances of a `bytes` subclass that also stores the key's item. For such a
            key, `view[key]` returns the item from the snapshot, even if the view has changed since.

        Example::

            kv.put("config/color", "red")
            with kv.view(prefix="config/") as config:
                assert list(config.keys()) == [b"config/color"]
        """
        keys: dict[bytes, None] = {}
        for key, item in self.items():
            key_with_item: KeyWithItem[ItemT] = KeyWithItem(key)
            key_with_item.item = item
            keys[key_with_item] = None
        return keys.keys()

    def items(self) -> ItemsView[bytes, ItemT]:
        """Return a snapshot of this view.

        Returns:
            The `(key, item)` pairs.

        Example::

            kv.put("config/color", "red")
            with kv.view(prefix="config/") as config:
                assert {key: item.value for key, item in config.items()} == {
                    b"config/color": b"red"
                }
        """
        return self._state()._original._readable_items().copy().items()

    def values(self) -> ValuesView[ItemT]:
        """Return a snapshot of the `Item` (value and metadata) of every key in this view.

        Returns:
            The items.

        Example::

            kv.put("config/color", "red")
            with kv.view(prefix="config/") as config:
                assert [item.value for item in config.values()] == [b"red"]
        """
        return self._state()._original._readable_items().copy().values()
