"""The blocking client, derived from `AsyncClient` method by method.

A `Client` owns an `AsyncClient` and a thread that runs its event loop. `_blocking` defines the
wrappers of the methods.
"""

import encodings.idna  # noqa: F401 - imported early for the reason given in `Client._wrap`
import importlib
import os
from collections.abc import Sequence
from functools import partial
from types import TracebackType
from typing import Literal, Self

from kvorum._blocking import Blocking, blocking, entering, factory, iterating, plain
from kvorum._client import AsyncClient
from kvorum._io.connector import Security
from kvorum._io.loop_thread import LoopThread
from kvorum._io.process import current_process
from kvorum._kv.leases.lease import BlockingLease
from kvorum._kv.ranges.snapshot import BlockingSnapshot
from kvorum._kv.watch import BlockingWatch
from kvorum._options import Balancing, Transport
from kvorum._recipes.barrier import BlockingBarrier, BlockingDoubleBarrier
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.counter import BlockingCounter
from kvorum._recipes.locks.election import BlockingElection
from kvorum._recipes.locks.lock import BlockingLock
from kvorum._recipes.locks.read_write_lock import BlockingReadWriteLock
from kvorum._recipes.locks.semaphore import BlockingSemaphore
from kvorum._recipes.methods import blocking_run_as_leader
from kvorum._recipes.optimistic import BlockingOptimistic
from kvorum._recipes.party import BlockingParty
from kvorum._recipes.queues.queue import BlockingQueue
from kvorum._recipes.view import BlockingView
from kvorum._transactions.methods import blocking_run_transaction
from kvorum._transactions.transactions import BlockingTransaction
from kvorum._typed.client import BlockingTypedClient
from kvorum._types import Bytes, Duration


class Client(Blocking[AsyncClient]):
    """A blocking client for one cluster, safe to share between threads and greenlets.

    Construct it with the same arguments as `AsyncClient`. It has the same methods, without `await`.
    It connects on first use, and again in a forked child, so it can be created at module level.
    Close a short-lived client, or use it as a context manager.

    Each call costs two thread switches, and a thread has only one call in flight, so use `put_many`
    and `get_many` for bulk work. Scans and watches switch threads only once per page.

    Example::

        kv.put("greeting", "hello")
        assert kv.get("greeting").value == b"hello"
    """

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
        client = AsyncClient(
            endpoints,
            timeout=timeout,
            cluster_id=cluster_id,
            sessions=sessions,
            balancing=balancing,
            follower_reads=follower_reads,
            transport=transport,
            tls=tls,
            user=user,
            password=password,
            password_file=password_file,
            token=token,
            namespace=namespace,
            tracing=tracing,
        )
        self._wrap(client)

    def _wrap(self, client: AsyncClient) -> None:
        # `AsyncClient` creates `_recipes` on first use, which is not thread-safe.
        client._recipes = RecipeClient(client._caller)
        # Import now, not later in the loop's thread. If another thread forked during that import,
        # the module would stay locked in the child.
        if client._caller.dispatcher.directory.names:
            importlib.import_module("kvorum_proto.net.lookup").import_dependencies()
        Blocking.__init__(
            self, client, LoopThread(client.close, client._recipes.leases.is_renewing)
        )
        self._remake = partial(_copy_of, client, self._thread)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the client like `AsyncClient.close`, then stop its thread. Idempotent.

        Example::

            kv.put("greeting", "hello")
            kv.close()
        """
        self._thread.close()
        if (copy := self._copies.get(current_process())) is not None:
            copy.close()

    put = blocking(AsyncClient.put)
    put_many = blocking(AsyncClient.put_many)
    delete = blocking(AsyncClient.delete)
    delete_range = blocking(AsyncClient.delete_range)
    compare_and_set = blocking(AsyncClient.compare_and_set)
    update = blocking(AsyncClient.update)
    typed = factory(AsyncClient.typed, BlockingTypedClient)
    optimistic = factory(AsyncClient.optimistic, BlockingOptimistic)
    counter = factory(AsyncClient.counter, BlockingCounter)
    increment = blocking(AsyncClient.increment)
    txn = blocking(AsyncClient.txn)
    transaction = plain(AsyncClient.transaction, BlockingTransaction)
    run_transaction = blocking_run_transaction
    transaction_outcome = blocking(AsyncClient.transaction_outcome)
    transactions = blocking(AsyncClient.transactions)
    get = blocking(AsyncClient.get)
    get_many = blocking(AsyncClient.get_many)
    ttl = blocking(AsyncClient.ttl)
    scan = iterating(AsyncClient.scan)
    list_level = iterating(AsyncClient.list_level)
    folded_history = iterating(AsyncClient.folded_history)
    history = blocking(AsyncClient.history)
    revert = blocking(AsyncClient.revert)
    restore_point = blocking(AsyncClient.restore_point)
    apply_revert = blocking(AsyncClient.apply_revert)
    count = blocking(AsyncClient.count)
    snapshot = blocking(AsyncClient.snapshot, BlockingSnapshot)
    watch = entering(AsyncClient.watch, BlockingWatch)
    view = factory(AsyncClient.view, BlockingView)
    backup = blocking(AsyncClient.backup)
    resume_writes = blocking(AsyncClient.resume_writes)
    compact = blocking(AsyncClient.compact)
    reclaim_space = blocking(AsyncClient.reclaim_space)
    current_revision = blocking(AsyncClient.current_revision)
    lease = factory(AsyncClient.lease, BlockingLease)
    grant_lease = blocking(AsyncClient.grant_lease)
    keep_alive = blocking(AsyncClient.keep_alive)
    revoke_lease = blocking(AsyncClient.revoke_lease)
    lease_info = blocking(AsyncClient.lease_info)
    leases = blocking(AsyncClient.leases)
    lock = factory(AsyncClient.lock, BlockingLock)
    read_write_lock = factory(AsyncClient.read_write_lock, BlockingReadWriteLock)
    locks = blocking(AsyncClient.locks)
    break_lock = blocking(AsyncClient.break_lock)
    semaphore = factory(AsyncClient.semaphore, BlockingSemaphore)
    election = factory(AsyncClient.election, BlockingElection)
    run_as_leader = blocking_run_as_leader
    queue = factory(AsyncClient.queue, BlockingQueue)
    queues = blocking(AsyncClient.queues)
    party = factory(AsyncClient.party, BlockingParty)
    barrier = factory(AsyncClient.barrier, BlockingBarrier)
    double_barrier = factory(AsyncClient.double_barrier, BlockingDoubleBarrier)
    partitions = blocking(AsyncClient.partitions)
    partition_of = blocking(AsyncClient.partition_of)
    members = blocking(AsyncClient.members)
    membership = blocking(AsyncClient.membership)
    add_member = blocking(AsyncClient.add_member)
    replace_member = blocking(AsyncClient.replace_member)
    promote_member = blocking(AsyncClient.promote_member)
    remove_member = blocking(AsyncClient.remove_member)
    cancel_join = blocking(AsyncClient.cancel_join)
    drain_member = blocking(AsyncClient.drain_member)
    move_member = blocking(AsyncClient.move_member)
    limits = blocking(AsyncClient.limits)
    raise_limits = blocking(AsyncClient.raise_limits)
    set_replicas = blocking(AsyncClient.set_replicas)
    raise_level = blocking(AsyncClient.raise_level)
    accounts = blocking(AsyncClient.accounts)
    add_user = blocking(AsyncClient.add_user)
    set_password = blocking(AsyncClient.set_password)
    remove_user = blocking(AsyncClient.remove_user)
    add_role = blocking(AsyncClient.add_role)
    remove_role = blocking(AsyncClient.remove_role)
    grant = blocking(AsyncClient.grant)
    revoke = blocking(AsyncClient.revoke)
    enable_auth = blocking(AsyncClient.enable_auth)
    disable_auth = blocking(AsyncClient.disable_auth)
    revoke_certificate = blocking(AsyncClient.revoke_certificate)
    rotate_token_key = blocking(AsyncClient.rotate_token_key)
    whoami = blocking(AsyncClient.whoami)
    endpoints = blocking(AsyncClient.endpoints)
    status = blocking(AsyncClient.status)
    cluster_status = blocking(AsyncClient.cluster_status)
    compare_states = blocking(AsyncClient.compare_states)
    transfer_leadership = blocking(AsyncClient.transfer_leadership)

    value = staticmethod(AsyncClient.value)
    version = staticmethod(AsyncClient.version)
    create_revision = staticmethod(AsyncClient.create_revision)
    mod_revision = staticmethod(AsyncClient.mod_revision)


def _copy_of(client: AsyncClient, thread: LoopThread) -> Client:
    """Return a new `Client` with the settings of `client`, for a forked child."""
    copy = object.__new__(Client)
    copy._wrap(client._copy())
    copy._thread.warns_if_dropped = thread.warns_if_dropped
    return copy
