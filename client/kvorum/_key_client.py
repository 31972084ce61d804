"""The base of `AsyncClient`: its options, its life cycle and the methods for keys."""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from types import TracebackType
from typing import Literal, Self, get_args

from kvorum._core.endpoints import endpoints_of
from kvorum._errors import ClientClosed, InvalidRequest
from kvorum._io import default_clients
from kvorum._io.caller import Caller
from kvorum._io.connector import (
    Encryption,
    Security,
    tls_of,
)
from kvorum._io.environment import Environment
from kvorum._io.green import GRPC_NEEDS_THREADS, has_green_threads
from kvorum._io.login import (
    Login,
    login_of,
)
from kvorum._io.namespaced_caller import NamespacedCaller
from kvorum._io.relays import Relays
from kvorum._io.tracing import SpanTarget
from kvorum._kv.fences.fence_locks import end_kept_locks
from kvorum._kv.key_value import KeyValue
from kvorum._operations import as_seconds, as_timeout
from kvorum._options import Balancing, Transport
from kvorum._types import Bytes, Duration
from kvorum_proto.net.endpoints import Endpoint
from kvorum_proto.runtime.extras import install_command
from kvorum_proto.text.stray_characters import check_stray_characters

NAMESPACE_VARIABLE = "KVORUM_NAMESPACE"


@dataclass(frozen=True, slots=True)
class _ClusterAddress:
    endpoints: tuple[Endpoint, ...]
    cluster_id: bytes = b""
    tls: Encryption = None


class KeyClient(KeyValue):
    """A client for keys only. The CLI's key commands use it, because importing the other methods of
    `AsyncClient` would take a third of their time. `AsyncClient` documents the arguments.
    """

    # Subclasses replace these, for example to silence the log or to ignore the variables.
    _environment = Environment()
    _variables: Mapping[str, str] = os.environ

    _is_fenced_by_blocks = True

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        timeout: Duration = 5.0,
        cluster_id: bytes | str | None = None,
        sessions: bool = True,
        balancing: Balancing = "sticky",
        follower_reads: bool = False,
        transport: Transport = "frames",
        tls: Security = None,
        user: str | None = None,
        password: str | None = None,
        password_file: str | os.PathLike[str] | None = None,
        token: str | None = None,
        namespace: Bytes | Literal[False] | None = None,
        tracing: bool = True,
    ) -> None:
        timeout = as_seconds(timeout)
        _check_options(timeout, balancing, transport)
        if isinstance(cluster_id, str):
            cluster_id = _parse_cluster_id(cluster_id)
        if endpoints is None and default_clients.redirects:
            # `kvorum.testing` redirects this client to a test node. The TLS and login settings are
            # not read, because their files need not exist where the tests run.
            target = _ClusterAddress(default_clients.redirects[-1])
            login = None
        else:
            parsed = endpoints_of(endpoints, self._variables)
            target = _ClusterAddress(parsed, cluster_id or b"", tls_of(tls, self._variables))
            login = login_of(user, password, token, self._variables, password_file)
        caller_type = self._caller_type(namespace)
        environment = self._environment
        seconds = as_timeout(timeout)

        def caller_for(target: _ClusterAddress, login: Login | None) -> Caller:
            relays = Relays()
            caller = caller_type(
                target.endpoints,
                timeout=seconds,
                cluster_id=target.cluster_id,
                sessions=bool(sessions),
                balancing=balancing,
                environment=environment.over(transport, target.tls, login, relays),
            )
            relays.dispatcher = caller.dispatcher
            caller.follower_reads = follower_reads
            if tracing:
                caller.span_target = SpanTarget.of(target.endpoints, caller.name_prefix)
            return caller

        def redirected_caller() -> Caller:
            return caller_for(_ClusterAddress(default_clients.redirects[-1]), None)

        def new_caller(login: Login | None) -> Caller:
            if endpoints is not None:
                return caller_for(target, login)
            caller = redirected_caller() if default_clients.redirects else caller_for(target, login)
            default_clients.callers[caller] = redirected_caller
            return caller

        super().__init__(new_caller(login))
        self._new_caller = new_caller
        self._transport = transport

    def _copy(self) -> Self:
        """Return an unconnected client with these settings. No variable or file is read again."""
        if self._transport == "grpc" and self._caller.connections.is_inherited:
            raise ClientClosed(
                "gRPC does not work in a child if it was in use before the fork; make the first "
                "call after the fork, or use transport 'frames'"
            )
        copy = object.__new__(type(self))
        login = self._caller.environment.login
        KeyValue.__init__(copy, self._new_caller(None if login is None else login.copy()))
        copy._new_caller = self._new_caller
        copy._transport = self._transport
        return copy

    async def __aenter__(self) -> Self:
        self._caller.connections.pump()  # binds to this loop; raises if the client is closed
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Release the client's locks and `Lease` objects, and close its sessions and connections.
        Idempotent.

        This takes at most about a second. Pending calls raise `ClientClosed`, or
        `UnknownOutcome` if they are writes in flight. The cluster resolves an interrupted commit as
        it does after a crash, so its keys and the locks that fence it stay taken until then.

        Example::

            await kv.put("greeting", "hello")
            await kv.close()
        """
        self._caller.connections.check_loop()
        end_kept_locks(self._caller)
        self._close_leases()
        try:
            await self._caller.connections.close()
        finally:
            if (login := self._caller.environment.login) is not None:
                await login.close()

    def _close_leases(self) -> None:
        """Release the leases of recipes, which only `AsyncClient` has."""

    def _caller_type(self, namespace: Bytes | Literal[False] | None) -> Callable[..., Caller]:
        source = "the namespace"
        if namespace is None:
            source = NAMESPACE_VARIABLE
            namespace = self._variables.get(NAMESPACE_VARIABLE) or False
        if namespace is False:
            return Caller
        if isinstance(namespace, str):
            try:
                check_stray_characters(f"{source} {namespace!r}", namespace)
            except ValueError as error:
                raise InvalidRequest(f"{error}, or pass it to the library as bytes") from None
        return partial(NamespacedCaller, namespace)


def _parse_cluster_id(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise InvalidRequest(
            f"cluster_id {text!r} is not hexadecimal; give the full id that "
            "'kvorum status --output json' prints"
        ) from None


def _check_options(timeout: float, balancing: str, transport: str) -> None:
    if not timeout > 0:
        raise InvalidRequest(f"timeout is {timeout}; it must be a positive number of seconds")
    if balancing not in get_args(Balancing):
        choices = ", ".join(map(repr, get_args(Balancing)))
        raise InvalidRequest(f"balancing is {balancing!r}; it must be one of {choices}")
    if transport not in get_args(Transport):
        choices = ", ".join(map(repr, get_args(Transport)))
        raise InvalidRequest(f"transport is {transport!r}; it must be one of {choices}")
    if transport == "grpc" and has_green_threads():
        raise InvalidRequest(GRPC_NEEDS_THREADS)
    if transport == "grpc" and find_spec("grpc") is None:
        raise InvalidRequest(f"transport 'grpc' needs grpcio: {install_command('grpc')}")
