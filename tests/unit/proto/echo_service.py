"""A stream handler that returns the frames it receives."""

from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.status import Status

ECHO = "Test/Echo"


async def echo(context: ServicerContext) -> None:
    """Echo every frame, but abort the stream on ``refuse``."""
    while isinstance(frame := await context.read(), bytes):
        if frame == b"refuse":
            await context.abort(Status.PERMISSION_DENIED, "not for you")
        await context.write(frame)
