"""The asyncio client, assembled from one mixin class per topic."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from types import TracebackType
from typing import Literal, Self, TypeVar, get_args

from kvorum._cluster.backup import BackupMethods
from kvorum._cluster.identity import IdentityMethods
from kvorum._cluster.members import MemberMethods
from kvorum._cluster.methods import ClusterMethods
from kvorum._cluster.partitions import PartitionMethods
from kvorum._cluster.users import UserMethods
from kvorum._core.balancing import Balancing
from kvorum._core.endpoints import endpoints_of
from kvorum._errors import ClientClosed, InvalidRequest
from kvorum._io import default_clients
from kvorum._io.caller import Caller
from kvorum._io.channel import Transport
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
from kvorum._io.tracing import SpanTarget, traced
from kvorum._kv.browsing import BrowsingMethods
from kvorum._kv.fence_locks import end_kept_locks
from kvorum._kv.key_value import KeyValue
from kvorum._kv.lease_commands import LeaseMethods
from kvorum._operations import as_seconds
from kvorum._typed.client import TypedBase, TypedClient
from kvorum._typed.values import Codec
from kvorum._types import Bytes, Duration
from kvorum._undo.history_methods import HistoryMethods
from kvorum._undo.revert import RevertMethods
from kvorum_proto.net.endpoints import Endpoint
from kvorum_proto.text.stray_characters import check_stray_characters

T = TypeVar("T")

NAMESPACE_VARIABLE = "KVORUM_NAMESPACE"


@dataclass(frozen=True, slots=True)
class _ClusterAddress:
    endpoints: tuple[Endpoint, ...]
    cluster_id: bytes = b""
    tls: Encryption = None


# None excludes a method from tracing. `Optimistic.update` records the span of `update`, and the
# other excluded methods are not requests.
@traced(
    "",
    "_caller",
    scan="scan",
    list_level="list_level",
    folded_history="folded_history",
    update=None,
    close=None,
    endpoints=None,
    run_as_leader=None,
)
class AsyncClient(
    TypedBase,
    RevertMethods,
    LeaseMethods,
    BrowsingMethods,
    HistoryMethods,
    BackupMethods,
    ClusterMethods,
    PartitionMethods,
    MemberMethods,
    UserMethods,
    IdentityMethods,
    KeyValue,
):
    """An asyncio client for one cluster, safe to share between tasks.

    Construct it directly, and use it as a context manager or call `close`. It connects on the first
    call.

    The client is bound to one event loop at a time; calls from another loop raise `WrongLoop`.
    After its loop is closed, as at the end of `asyncio.run`, it moves to the next loop that uses
    it. Leases survive this move; watches and views do not.

    Keys and values are `bytes` or `str` (encoded as UTF-8), and are returned as `bytes`; `typed`
    converts values to other types. Durations are in seconds, or a `timedelta`. A `ttl` must be at
    least one second, unless the server's `lease_ttl_ms_min` is changed. A request that times out
    fails within about 50 ms of its deadline, and every call can be cancelled at any time. If the
    event loop is blocked, the deadlines of pending requests are postponed by that time.

    Each method lists only its specific errors. Any call may also raise `Unavailable` (including
    `Busy` and `DiskFull`), `DeadlineExceeded`, `Unauthenticated`, `PermissionDenied`,
    `WrongCluster`, `WrongLoop` and `ClientClosed`, and any write may raise `UnknownOutcome`. An
    oversized request raises `LimitExceeded`, an invalid argument (such as a key that begins with a
    zero byte) raises `InvalidRequest`, and an argument of the wrong type raises `TypeError`.

    The name of a lock, semaphore, election, queue, party or barrier has 1 to 1024 bytes, including
    the namespace. It must not contain a zero byte or begin with `}`. With a namespace, it may
    contain `}` only if it has a `{tag}`.

    Args:
        endpoints: One or more nodes, as `"host:port,host:port"` or a list. The client discovers the
            other nodes from them. `"dns:///name:port"` and `"srv:///name"` expand to all nodes that
            DNS returns. Defaults to `KVORUM_ENDPOINTS`, or else to the cluster of `kvorum up`.
        timeout: The default deadline of a call, in seconds.
        cluster_id: Reject nodes of any other cluster. Bytes or a hexadecimal string.
        sessions: Whether the cluster remembers the results of this client's writes, so that a
            retry is not applied twice. If false, a write whose connection breaks raises
            `UnknownOutcome` immediately.
        balancing: How to choose a node for watches and for reads with `max_staleness`. `"sticky"`
            uses one node until it fails, `"round_robin"` uses all in turn, and `"least_loaded"`
            uses the one with the fewest pending requests from this client.
        follower_reads: If true, `balancing` also chooses the node for linearizable reads of keys.
            A follower first catches up with the leader's commit index, so its results are as
            current as the leader's.
        transport: `"frames"` (kvorum's own protocol over TCP) or `"grpc"`. gRPC is slower and is
            meant for networks that allow only HTTP/2. It requires `pip install 'kvorum[grpc]'`.
        tls: A `TLS` object, the path of the cluster's CA certificate, or True for the system's CAs.
            None reads `KVORUM_TLS_CA`, `KVORUM_TLS_CERTIFICATE` and `KVORUM_TLS_KEY` if they are
            set. False, or `KVORUM_TLS=off`, selects plaintext. Without any of these settings, a
            password or token is sent only to loopback addresses.
        user: The user to log in as. Defaults to `KVORUM_USER`. Without a password, the client must
            present this user's certificate.
        password: The user's password. Defaults to `KVORUM_PASSWORD_FILE` or `KVORUM_PASSWORD`.
        password_file: A file to read the password from. A regular file is read again after a
            rejected password.
        token: A token from an earlier login, instead of a password. Defaults to `KVORUM_TOKEN`.
        namespace: A prefix for all keys, and for the names of locks, queues and similar objects.
            With `namespace="team-a"`, `kv.put("x", ...)` writes `team-a/x`, and `kv.scan()` reads
            only keys under `team-a/`. Required if `KVORUM_NAMESPACE` is set; False means none.
        tracing: Whether to record an OpenTelemetry span for each call, if the application has set a
            tracer provider.

    Raises:
        InvalidRequest: An argument is invalid.

    Example::

        done = await kv.put("greeting", "hello")
        item = await kv.get("greeting")
        assert item.value == b"hello"
        assert item.mod_revision == done.revision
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
        seconds = timeout

        def caller_for(target: _ClusterAddress, login: Login | None) -> Caller:
            relays = Relays()
            caller = caller_type(
                target.endpoints,
                timeout=seconds,
                cluster_id=target.cluster_id,
                sessions=sessions,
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
        self._recipes.leases.close()
        try:
            await self._caller.connections.close()
        finally:
            if (login := self._caller.environment.login) is not None:
                await login.close()

    def typed(self, codec: Codec[T]) -> TypedClient[T]:
        """Return a client that reads and writes application objects instead of bytes.

        Args:
            codec: `JSON`, `TEXT`, or a `Codec` with any pair of encode and decode functions.

        Returns:
            A `TypedClient` that shares this client's connections.

        Example::

            settings = kv.typed(JSON)
            await settings.put("limits", {"users": 5})
            assert (await settings.get("limits")).value["users"] == 5
        """
        return TypedClient(self, codec)

    async def endpoints(self) -> tuple[str, ...]:
        """Return the addresses of all known nodes.

        Returns:
            The configured addresses, those resolved through DNS, and those of the members.

        Raises:
            Unavailable: All endpoints are `dns://` or `srv://` names and none of them resolves.

        Example::

            assert len(await kv.endpoints()) >= 1
        """
        return await self._caller.connections.addresses()

    def _caller_type(self, namespace: Bytes | Literal[False] | None) -> Callable[..., Caller]:
        # Using the variable would hide the keys that the program has written without a namespace.
        if namespace is None and (name := self._variables.get(NAMESPACE_VARIABLE)):
            raise InvalidRequest(
                f"{NAMESPACE_VARIABLE} is {name!r}, but the library does not apply it; pass "
                f"namespace=os.environ[{NAMESPACE_VARIABLE!r}], or namespace=False to use the keys "
                "outside any namespace"
            )
        if namespace is None or namespace is False:
            return Caller
        if isinstance(namespace, str):
            try:
                check_stray_characters(f"the namespace {namespace!r}", namespace)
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
        raise InvalidRequest("transport 'grpc' needs grpcio: pip install 'kvorum[grpc]'")
