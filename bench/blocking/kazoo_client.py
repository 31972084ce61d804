"""A kazoo client that works around ZOOKEEPER-4537.

Before ZooKeeper 3.8.1, a node's commit processor can miss a wake-up. A request then stalls until
the node receives another one. With a single active client, that is a ping, up to three seconds
later. This client instead sends a read whenever a response is overdue.
"""

from collections.abc import Callable

from kazoo.client import KazooClient
from kazoo.handlers.threading import AsyncResult, SequentialThreadingHandler

OVERDUE_SECONDS = 0.05
RETRY = {"max_tries": -1, "delay": 0.001, "max_delay": 0.05}
"""By default, kazoo's counter waits 100 ms after a conflict."""


class Client(KazooClient):
    """A client for the comma-separated `endpoints`."""

    def __init__(self, endpoints: str) -> None:
        handler = _Handler(wake_node=lambda: self.exists_async("/"))
        super().__init__(endpoints, handler=handler, command_retry=RETRY)


class _Handler(SequentialThreadingHandler):
    def __init__(self, wake_node: Callable[[], object]) -> None:
        super().__init__()
        self.wake_node = wake_node

    def async_result(self) -> AsyncResult:
        return _Result(self)


class _Result(AsyncResult):
    def get(self, block: bool = True, timeout: float | None = None) -> object:
        if block and timeout is None:
            while not self.wait(OVERDUE_SECONDS):
                self._handler.wake_node()
        return super().get(block, timeout)
