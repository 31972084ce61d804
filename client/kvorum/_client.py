"""The asyncio client, assembled from one mixin class per topic."""

from kvorum._cluster.backup import BackupMethods
from kvorum._cluster.identity import IdentityMethods
from kvorum._cluster.members import MemberMethods
from kvorum._cluster.methods import ClusterMethods
from kvorum._cluster.partitions import PartitionMethods
from kvorum._cluster.users import UserMethods
from kvorum._io.tracing import traced
from kvorum._key_client import KeyClient
from kvorum._kv.browsing import BrowsingMethods
from kvorum._kv.lease_commands import LeaseMethods
from kvorum._typed.client import TypedBase, TypedClient
from kvorum._typed.values import Codec
from kvorum._undo.history_methods import HistoryMethods
from kvorum._undo.revert import RevertMethods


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
    KeyClient,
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
            meant for networks that allow only HTTP/2. It requires the extra `grpc`.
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
            only keys under `team-a/`. Defaults to `KVORUM_NAMESPACE`, unless that is empty. False
            means no namespace.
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

    def typed[T](self, codec: Codec[T]) -> TypedClient[T]:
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

    def _close_leases(self) -> None:
        self._recipes.leases.close()
