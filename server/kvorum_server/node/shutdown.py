"""The graceful shutdown of a node, which takes at most ``shutdown_grace_ms``."""

import asyncio
import signal
from collections.abc import Callable, Coroutine

from kvorum_server.api.backend.backends import Backends
from kvorum_server.node.node_core import NodeCore
from kvorum_server.node.routes import Server

POLL_SECONDS = 0.01
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


async def hand_over(core: NodeCore, server: Server, backends: Backends) -> None:
    """Wait for the running calls to finish, and transfer this node's leaderships.

    This takes at most three quarters of the grace period. The rest is for closing the node.
    """
    config = core.config
    manager = core.manager
    loop = asyncio.get_running_loop()
    grace = config.shutdown_grace_ms / 1000
    server.begin_shutdown()
    backends.begin_shutdown()
    # A stopping core rejects requests, and there may be no other node that could serve them.
    await _wait_until(lambda: server.is_drained, grace / 4)
    core.stop()
    # The core now stores the log time in an entry, so that a restart does not extend leases.
    # Without a leader that entry never arrives, so wait for it only for one election timeout.
    log_time_deadline = loop.time() + config.election_timeout_ms / 1000

    def is_done() -> bool:
        has_log_time = manager.has_saved_log_time or loop.time() >= log_time_deadline
        return has_log_time and not manager.leads and server.is_drained

    await asyncio.sleep(POLL_SECONDS)  # the core learns of the shutdown in its next turn
    await _wait_until(is_done, grace / 2)


async def _wait_until(condition: Callable[[], bool], seconds: float) -> None:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while not condition() and loop.time() < deadline:
        await asyncio.sleep(POLL_SECONDS)


async def unless_stopped[T](work: Coroutine[None, None, T]) -> T | None:
    """Return the result of `work`, or None if the process receives a stop signal first."""
    loop = asyncio.get_running_loop()
    task = loop.create_task(work)
    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, task.cancel)
    try:
        await asyncio.wait((task,))
    finally:
        for number in STOP_SIGNALS:
            loop.remove_signal_handler(number)
    return None if task.cancelled() else task.result()
