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
from functools import cached_property, partial
from types import TracebackType
from typing import TYPE_CHECKING, Self, get_args

from kvorum._core.balancing import Balancing
from kvorum._core.endpoints import DEFAULT_ENDPOINTS, parse_endpoints
from kvorum._errors import InvalidRequest
from kvorum._io.caller import Caller
from kvorum._io.channel import Transport
from kvorum._io.connector import Security, tls_of
from kvorum._io.environment import Environment
from kvorum._io.login import login_of
from kvorum._kv.key_value import KeyValue
from kvorum._on_demand import MethodsOf
from kvorum._types import Bytes

if TYPE_CHECKING:
    from kvorum._cluster import backup as _backup
    from kvorum._cluster import identity as _identity
    from kvorum._cluster import members as _members
    from kvorum._cluster import methods as _cluster
    from kvorum._cluster import partitions as _partitions
    from kvorum._cluster import users as _users
    from kvorum._kv import lease_commands as _lease_commands
    from kvorum._recipes import methods as _recipe_methods
    from kvorum._recipes.client import RecipeClient
    from kvorum._transactions import transactions as _transactions
else:
    _backup = MethodsOf("kvorum._cluster.backup")
    _identity = MethodsOf("kvorum._cluster.identity")
    _members = MethodsOf("kvorum._cluster.members")
    _cluster = MethodsOf("kvorum._cluster.methods")
    _partitions = MethodsOf("kvorum._cluster.partitions")
    _users = MethodsOf("kvorum._cluster.users")
    _lease_commands = MethodsOf("kvorum._kv.lease_commands")
    _recipe_methods = MethodsOf("kvorum._recipes.methods")
    _transactions = MethodsOf("kvorum._transactions.transactions")


class AsyncClient(KeyValue):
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

    @cached_property
    def _recipes(self) -> RecipeClient:
        from kvorum._recipes.client import RecipeClient

        return RecipeClient(self._caller)

    # --- Life ---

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

    # --- Changing keys that others change ---
    update = _recipe_methods.update
    optimistic = _recipe_methods.optimistic
    counter = _recipe_methods.counter
    view = _recipe_methods.view

    transaction = _transactions.transaction
    run_transaction = _transactions.run_transaction
    transaction_outcome = _transactions.transaction_outcome
    transactions = _transactions.transactions

    # --- Coordination ---
    lease = _recipe_methods.lease

    grant_lease = _lease_commands.grant_lease
    keep_alive = _lease_commands.keep_alive
    revoke_lease = _lease_commands.revoke_lease
    lease_info = _lease_commands.lease_info
    leases = _lease_commands.leases
    lock = _recipe_methods.lock
    read_write_lock = _recipe_methods.read_write_lock
    semaphore = _recipe_methods.semaphore
    election = _recipe_methods.election
    queue = _recipe_methods.queue
    party = _recipe_methods.party
    barrier = _recipe_methods.barrier
    double_barrier = _recipe_methods.double_barrier

    # --- The cluster ---

    backup = _backup.backup

    compact = _cluster.compact
    current_revision = _cluster.current_revision

    partitions = _partitions.partitions
    partition_of = _partitions.partition_of
    members = _members.members
    membership = _members.membership
    add_member = _members.add_member
    replace_member = _members.replace_member
    promote_member = _members.promote_member
    remove_member = _members.remove_member
    drain_member = _members.drain_member
    move_member = _members.move_member
    raise_level = _members.raise_level
    transfer_leadership = _members.transfer_leadership
    accounts = _users.accounts
    add_user = _users.add_user
    set_password = _users.set_password
    remove_user = _users.remove_user
    add_role = _users.add_role
    remove_role = _users.remove_role
    grant = _users.grant
    revoke = _users.revoke
    enable_auth = _users.enable_auth
    disable_auth = _users.disable_auth
    rotate_token_key = _users.rotate_token_key
    whoami = _identity.whoami
    revoke_certificate = _users.revoke_certificate

    async def endpoints(self) -> tuple[str, ...]:
        """The addresses of all nodes known: those given, those that DNS names, and the members.

        Raises Unavailable when there is none: all endpoints are names and DNS does not know them.
        """
        return await self._caller.connections.addresses()

    status = _cluster.status

    cluster_status = _cluster.cluster_status

    compare_states = _cluster.compare_states

    @staticmethod
    def _caller_type(namespace: Bytes | None) -> Callable[..., Caller]:
        if namespace is None:
            return Caller
        from kvorum._io.namespaced_caller import NamespacedCaller

        return partial(NamespacedCaller, namespace)


def _check_transport(transport: str) -> None:
    if transport not in get_args(Transport):
        choices = ", ".join(map(repr, get_args(Transport)))
        raise InvalidRequest(f"transport is {transport!r}; it must be one of {choices}")
    if transport == "grpc":
        from importlib.util import find_spec

        if find_spec("grpc") is None:
            raise InvalidRequest("transport 'grpc' needs grpcio: pip install 'kvorum[grpc]'")
