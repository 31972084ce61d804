"""The asyncio client: its methods, or where they come from.

Those on keys are inherited from ``KeyValue``. Every method ends by its deadline, give or take 50
ms, and can be cancelled at any time. Every one may raise Unavailable (with Busy, DiskFull),
DeadlineExceeded, WrongCluster, WrongLoop and ClientClosed; writes also UnknownOutcome; all raise
LimitExceeded for what is too large, and TypeError for an argument of the wrong type, before
anything is sent. What else a method raises is said there.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from types import TracebackType
from typing import Self, get_args

from kvorum._cluster.backup import BackupMethods
from kvorum._cluster.identity import IdentityMethods
from kvorum._cluster.members import MemberMethods
from kvorum._cluster.methods import ClusterMethods
from kvorum._cluster.partitions import PartitionMethods
from kvorum._cluster.users import UserMethods
from kvorum._core.balancing import Balancing
from kvorum._core.endpoints import DEFAULT_ENDPOINTS, parse_endpoints
from kvorum._errors import InvalidRequest
from kvorum._io.caller import Caller
from kvorum._io.channel import Transport
from kvorum._io.connector import Security, tls_of
from kvorum._io.environment import Environment
from kvorum._io.login import login_of
from kvorum._io.namespaced_caller import NamespacedCaller
from kvorum._kv.key_value import KeyValue
from kvorum._kv.lease_commands import LeaseMethods
from kvorum._recipes.methods import RecipeMethods
from kvorum._transactions.transactions import TransactionMethods
from kvorum._types import Bytes


class AsyncClient(
    RecipeMethods,
    TransactionMethods,
    LeaseMethods,
    BackupMethods,
    ClusterMethods,
    PartitionMethods,
    MemberMethods,
    UserMethods,
    IdentityMethods,
    KeyValue,
):
    """A client of one cluster, for one event loop at a time; many tasks may share it.

    When its loop is closed it begins anew on the next one, which ``asyncio.run`` makes each time.
    Leases go on then; watches and views do not. While the loop is not closed, others get WrongLoop.

    ``endpoints`` are one or more nodes, ``"host:port,host:port"`` or a list; the others are
    learned from them. ``"dns:///name:port"`` and ``"srv:///name"`` stand for all nodes that DNS
    names. ``timeout`` is the deadline of a call in seconds unless it brings its own.
    ``cluster_id`` (bytes or hexadecimal) refuses every other cluster. ``sessions=False`` gives up
    exactly-once: no session is opened, and a write whose connection breaks is UnknownOutcome at
    once.

    ``balancing`` says who gets what any node can serve, which are reads with ``max_staleness`` and
    watches: ``"sticky"``, one node until it fails; ``"round_robin"``, all in turn;
    ``"least_loaded"``, whoever owes this client the fewest answers.

    ``transport="grpc"`` is for networks that let only HTTP/2 through, and slower; it needs
    ``pip install 'kvorum[grpc]'``.

    ``tls`` is for a cluster that speaks it: a :class:`TLS`, or only the path of its CA, or True for
    the CAs of the system. Without it the variables KVORUM_TLS_CA, KVORUM_TLS_CERTIFICATE and
    KVORUM_TLS_KEY count, if there are any; False ignores them.

    ``user`` and ``password`` are for a cluster that asks who you are and takes no certificate for
    an answer; else KVORUM_USER with KVORUM_PASSWORD_FILE or KVORUM_PASSWORD. ``token``, or
    KVORUM_TOKEN, is what somebody else has got for them. ``password_file`` replaces ``password``,
    and is read again when a login fails. A ``user`` without a password needs its own certificate.

    With ``namespace="team-a"`` every key and every name means one below ``team-a/``, and nothing
    else is seen: ``kv.put("x", ...)`` writes ``team-a/x``, ``kv.scan()`` reads what is there.

    Nothing is sent before the first call. Use it as a context manager, or call :meth:`close`.

    Example::

        done = await kv.put("greeting", "hello")
        item = await kv.get("greeting")
        assert item.value == b"hello"
        assert item.mod_revision == done.revision
    """

    __module__ = "kvorum"

    _environment = Environment()
    _variables: Mapping[str, str] = os.environ

    def __init__(
        self,
        endpoints: str | Sequence[str] = DEFAULT_ENDPOINTS,
        *,
        timeout: float = 5.0,
        cluster_id: bytes | str | None = None,
        sessions: bool = True,
        balancing: Balancing = "sticky",
        transport: Transport = "frames",
        tls: Security = None,
        user: str | None = None,
        password: str | None = None,
        password_file: str | os.PathLike[str] | None = None,
        token: str | None = None,
        namespace: Bytes | None = None,
    ) -> None:
        if not timeout > 0:
            raise InvalidRequest(f"timeout is {timeout}; it must be a positive number of seconds")
        if balancing not in get_args(Balancing):
            choices = ", ".join(map(repr, get_args(Balancing)))
            raise InvalidRequest(f"balancing is {balancing!r}; it must be one of {choices}")
        _check_transport(transport)
        if isinstance(cluster_id, str):
            cluster_id = bytes.fromhex(cluster_id)
        caller = self._caller_type(namespace)(
            parse_endpoints(endpoints),
            timeout=timeout,
            cluster_id=cluster_id or b"",
            sessions=sessions,
            balancing=balancing,
            environment=self._environment.over(
                transport,
                tls_of(tls, self._variables),
                login_of(user, password, token, self._variables, password_file),
            ),
        )
        super().__init__(caller)

    async def __aenter__(self) -> Self:
        self._caller.connections.pump()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Ends all calls: ClientClosed, UnknownOutcome for writes on their way; idempotent.

        Closes sessions and streams too, which takes about half a second at most.
        """
        self._caller.connections.check_loop()
        if "_recipes" in vars(self):
            self._recipes.leases.close()
        await self._caller.connections.close()

    async def endpoints(self) -> tuple[str, ...]:
        """The addresses of all nodes known: those given, those that DNS names, and the members.

        Raises Unavailable when there is none: all endpoints are names and DNS does not know them.
        """
        return await self._caller.connections.addresses()

    @staticmethod
    def _caller_type(namespace: Bytes | None) -> Callable[..., Caller]:
        if namespace is None:
            return Caller
        return partial(NamespacedCaller, namespace)


def _check_transport(transport: str) -> None:
    if transport not in get_args(Transport):
        choices = ", ".join(map(repr, get_args(Transport)))
        raise InvalidRequest(f"transport is {transport!r}; it must be one of {choices}")
    if transport == "grpc" and find_spec("grpc") is None:
        raise InvalidRequest("transport 'grpc' needs grpcio: pip install 'kvorum[grpc]'")
