"""Support for gevent and eventlet, which replace threads with greenlets.

The client's event loop needs an operating-system thread. If it ran in a greenlet, all other
greenlets of that thread would see it as their running loop, and it would stop renewing leases
during a blocking C call. An application can monkey-patch the standard library at any time, so this
module checks for the patches on each call.
"""

import importlib
import sys
import threading
from _queue import Empty, SimpleQueue  # gevent replaces `queue.SimpleQueue`
from collections.abc import Callable
from functools import partial
from typing import Any

from kvorum_proto.runtime.backoff import backoff

POLL_SECONDS_MIN, POLL_SECONDS_MAX = 0.0005, 0.02
GRPC_NEEDS_THREADS = (
    "transport 'grpc' cannot run after gevent or eventlet has patched threads; use transport "
    "'frames', or a worker with real threads"
)

_main_hub: list[tuple[Any, Any]] = []
"""The library and the main thread's hub, once that thread has called a client."""


def _library() -> Any:
    """Return the package that has patched the standard library, or None."""
    if "gevent" not in sys.modules and "eventlet" not in sys.modules:
        return None
    # The attributes can be missing, because another thread may still be importing these modules.
    if getattr(sys.modules.get("gevent.monkey"), "saved", None):
        return sys.modules["gevent"]
    if getattr(sys.modules.get("eventlet.patcher"), "already_patched", None):
        return sys.modules["eventlet"]
    return None


def unpatched(module: str, name: str) -> Any:
    """Return an attribute of a standard module as it was before any patching."""
    library = _library()
    if library is None:
        return getattr(importlib.import_module(module), name)
    if library.__name__ == "gevent":
        return library.monkey.get_original(module, name)
    return getattr(library.patcher.original(module), name)


thread_id: Callable[[], int] = unpatched("_thread", "get_ident")
start_thread: Callable[..., int] = unpatched("_thread", "start_new_thread")


def has_green_threads() -> bool:
    """Return whether `threading.Thread` starts a greenlet. gRPC cannot run then, because its
    polling thread would never yield to the other greenlets.
    """
    return _library() is not None and threading.get_ident() != thread_id()


def current_greenlet() -> Any:
    """Return the running greenlet, or None if the standard library is not patched."""
    library = _library()
    return None if library is None else library.getcurrent()


def thread_or_greenlet() -> object:
    """Return the running greenlet or thread. A main greenlet counts as its thread, so that the
    result is the same before and after patching.
    """
    greenlet = current_greenlet()
    return threading.current_thread() if greenlet is None or greenlet.parent is None else greenlet


def create_hub() -> None:
    """Create gevent's hub (its event loop) for the calling thread before the client's thread needs
    one. Two threads that create the first hubs concurrently can deadlock on an import.

    Also remember the main thread's hub for `spawn_in_main_thread`.
    """
    if (library := _library()) is None:
        return
    if library.__name__ == "gevent":
        hub = library.get_hub()
        # With real threads, the main thread may never run its hub.
        if hub.main_hub and has_green_threads():
            _main_hub[:] = [(library, hub)]
    elif thread_id() == unpatched("threading", "main_thread")().ident:
        _main_hub[:] = [(library, library.hubs.get_hub())]


def spawn_in_main_thread(function: Callable[[], object]) -> bool:
    """Run `function` in a greenlet of the main thread. Return False if that thread has no known
    hub. Eventlet starts the greenlet only when its hub next wakes up.
    """
    if not _main_hub:
        return False
    library, hub = _main_hub[0]
    if library.__name__ == "eventlet":
        greenlet = type(hub.greenlet)
        hub.schedule_call_global(0, lambda: greenlet(function).switch())
    elif (loop := hub.loop) is None:  # the application has destroyed the hub
        return False
    else:
        loop.run_callback_threadsafe(library.spawn, function)
    return True


def try_in_thread(function: Callable[[], object]) -> bool:
    """Run `function` in a new thread. Return False if no thread can be started."""
    try:
        start_thread(function, ())
    except RuntimeError:  # the process is at its limit of threads, or Python is finalizing
        return False
    return True


def clean_up_thread() -> None:
    """Free what gevent has created for a thread of `start_thread` that is about to end."""
    if (library := _library()) is not None and library.__name__ == "gevent":
        library.get_hub().destroy()


class Inbox[T]:
    """A queue between threads that signal handlers may use. A wait lets other greenlets run."""

    __slots__ = ("_items", "_wakers")

    def __init__(self) -> None:
        self._items: SimpleQueue[T | None] = SimpleQueue()
        self._wakers: list[Callable[[], object]] = []

    def put(self, item: T | None) -> None:
        self._items.put(item)
        for wake in self._wakers[:]:
            wake()

    def get(self, seconds: float) -> T | None:
        """Return the next item, or None after at most about `seconds`."""
        library = _library()
        try:
            if library is None or not self._yield(library, seconds):
                return self._items.get(timeout=seconds)
            return self._items.get_nowait()
        except Empty:
            return None

    def _yield(self, library: Any, seconds: float) -> bool:
        """Run other greenlets until there is an item or `seconds` have passed. Return False if the
        caller is the hub, which cannot yield. Signal handlers and finalizers can run there.
        """
        if library.__name__ == "eventlet":
            if library.getcurrent() is library.hubs.get_hub().greenlet:
                return False
            polls = 0
            while self._items.empty() and seconds > 0:  # other threads cannot wake this hub
                pause = backoff(polls, POLL_SECONDS_MIN, POLL_SECONDS_MAX)
                library.sleep(pause)
                seconds -= pause
                polls += 1
            return True
        hub = library.get_hub()
        if library.getcurrent() is hub:
            return False
        arrived = importlib.import_module("gevent.event").Event()
        wake = partial(hub.loop.run_callback_threadsafe, arrived.set)
        self._wakers.append(wake)
        try:
            if self._items.empty():
                arrived.wait(seconds)
        finally:
            self._wakers.remove(wake)
        return True
