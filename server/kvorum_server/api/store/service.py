"""Routes the gRPC calls of ``kvorum.v1.Store`` to their methods."""

from functools import partial

from kvorum import ClientClosed, KvorumError
from kvorum_proto.command_pb2 import Error, ErrorCode
from kvorum_server.api.backend.backend import Backend
from kvorum_server.api.backend.backends import Backends
from kvorum_server.api.backend.statuses import grpc_failure_of
from kvorum_server.api.store.methods import (
    LEASE_METHODS,
    Serve,
    Streams,
    serve_get,
    serve_lease_call,
    serve_write,
)
from kvorum_server.api.store.requests import WRITE_METHODS
from kvorum_server.transport.call_guard import status_of
from kvorum_server.transport.http2.call import Call, CallHandler
from kvorum_server.transport.http2.router import Method, OpenCall
from kvorum_server.transport.http2.task_call import TaskCall, Tasks
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import ERROR_KEY

SERVICE = "/kvorum.v1.Store/"


class StoreService:
    """``grpc_methods`` maps each gRPC path to its method."""

    def __init__(self, backends: Backends, tasks: Tasks) -> None:
        self._backends = backends
        self._tasks = tasks
        streams = Streams()
        # The most frequent calls run in a `Stepper` (see `transport/http2/stepper.py`), which costs
        # less than a task.
        stepped: dict[str, Serve] = {
            "Get": serve_get,
            **{name: partial(serve_write, method) for name, method in WRITE_METHODS.items()},
        }
        in_task: dict[str, Serve] = {
            "Scan": partial(self._serve_stream, "Scan", streams.scan),
            "Watch": partial(self._serve_stream, "Watch", streams.watch),
            **{name: partial(serve_lease_call, name) for name in LEASE_METHODS},
        }
        self.grpc_methods = {
            SERVICE + name: Method(partial(self._bind, serve, name in stepped))
            for name, serve in (stepped | in_task).items()
        }

    def _bind(self, serve: Serve, is_stepped: bool, caller: RemoteCaller) -> OpenCall:
        run = partial(_run, serve, self._backends.backend(caller))

        def open_call(call: Call) -> CallHandler:
            return TaskCall(call, caller, run, self._tasks, is_stepped)

        return open_call

    async def _serve_stream(
        self, method: str, serve: Serve, backend: Backend, message: bytes, context: TaskCall
    ) -> None:
        """Run `serve`, and interrupt it if the caller's credentials become invalid. A watch is also
        interrupted when the node stops.
        """

        def interrupt(error: Error | None) -> None:
            if error is None:
                context.interrupt(*grpc_failure_of(ClientClosed()))
            else:
                code = (ERROR_KEY, ErrorCode.Name(error.code))
                context.interrupt(status_of(error), error.message, [code])

        is_endless = method == "Watch"
        with self._backends.streams.hold(
            f"Store/{method}", context.caller, backend.identity, interrupt, is_endless=is_endless
        ):
            await serve(backend, message, context)


async def _run(serve: Serve, backend: Backend, context: TaskCall) -> None:
    message = await context.read()
    assert message is not None, "a unary request has a message"
    try:
        await serve(backend, message, context)
    except KvorumError as error:
        context.call.finish(*grpc_failure_of(error))
