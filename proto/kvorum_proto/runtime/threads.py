"""Run blocking calls outside the event loop, also after the main thread has returned.

Python shuts down all thread pools at that point, including asyncio's, although other threads and
``atexit`` handlers may still use a client.
"""

import asyncio
import socket
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any


async def in_thread[T](call: Callable[[], T]) -> T:
    """Return the result of `call`, like ``asyncio.to_thread``."""
    try:
        result = asyncio.get_running_loop().run_in_executor(None, call)
    except RuntimeError:  # the thread pool is shut down
        return await in_daemon_thread(call)
    return await result


async def in_daemon_thread[T](call: Callable[[], T]) -> T:
    """Return the result of `call`, which runs in a daemon thread if one can be started.

    Unlike with a pool, a call that hangs does not delay the exit.
    """
    result: Future[T] = Future()
    # A running future cannot be cancelled, so it accepts its result even if no task awaits it.
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(call())
        except BaseException as error:  # noqa: BLE001 - raised where the result is awaited
            result.set_exception(error)

    try:
        threading.Thread(target=run, name="kvorum blocking call", daemon=True).start()
    except RuntimeError:  # the process is at its limit of threads, or Python is finalizing
        run()
    return await asyncio.wrap_future(result)


async def getaddrinfo(host: str, port: int | None, kind: socket.SocketKind) -> Sequence[Any]:
    try:
        return await asyncio.get_running_loop().getaddrinfo(host, port, type=kind)
    except RuntimeError:  # the thread pool is shut down
        return await in_daemon_thread(lambda: socket.getaddrinfo(host, port, type=kind))
