"""The interface through which a transaction adds a job, without importing queues."""

from typing import NamedTuple, Protocol, runtime_checkable

from kvorum_proto.command_pb2 import Put


@runtime_checkable
class AnyQueue(Protocol):
    """The methods of `_recipes.queues.queue.Queue` that a transaction uses."""

    def _check_client(self, caller: object) -> None: ...

    async def _now_ms(self, timeout: float) -> int: ...

    def _appends(self, value: bytes, due_ms: int | None) -> list[Put]: ...


class NewJob(NamedTuple):
    queue: AnyQueue
    value: bytes
    delay_ms: int
