"""The blocking client, derived from `AsyncClient` method by method.

A `Client` owns a thread that runs an event loop and an `AsyncClient`. Each method submits the
coroutine of the same name to that loop and waits for the result. The wrappers in `_blocking`
preserve the signatures for editors and type checkers.
"""

import os
from collections.abc import Sequence
from types import TracebackType
from typing import Self

from kvorum._blocking import Blocking, blocking, iterating, plain
from kvorum._client import AsyncClient
from kvorum._core.balancing import Balancing
from kvorum._io.channel import Transport
from kvorum._io.connector import Security
from kvorum._io.loop_thread import LoopThread
from kvorum._kv.lease import BlockingLease
from kvorum._kv.watch import BlockingWatch
from kvorum._recipes.barrier import BlockingBarrier, BlockingDoubleBarrier
from kvorum._recipes.counter import BlockingCounter
from kvorum._recipes.election import BlockingElection
from kvorum._recipes.lock import BlockingLock
from kvorum._recipes.methods import blocking_run_as_leader
from kvorum._recipes.optimistic import BlockingOptimistic
from kvorum._recipes.party import BlockingParty
from kvorum._recipes.queue import BlockingQueue
from kvorum._recipes.read_write_lock import BlockingReadWriteLock
from kvorum._recipes.semaphore import BlockingSemaphore
from kvorum._recipes.view import BlockingView
from kvorum._transactions.methods import blocking_run_transaction
from kvorum._transactions.transactions import BlockingTransaction
from kvorum._typed.client import BlockingTypedClient
from kvorum._types import Bytes, Duration


class Client(Blocking[AsyncClient]):
    """A blocking client for one cluster, safe to share between threads.

    Construct it with the same arguments as `AsyncClient`. It has the same methods, without `await`.
    It owns a thread and connections, so use it as a context manager or call `close`.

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
        namespace: Bytes | None = None,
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
        super().__init__(client, LoopThread(client._caller.connections, client.close))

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

    put = blocking(AsyncClient.put)
    put_many = blocking(AsyncClient.put_many)
    delete = blocking(AsyncClient.delete)
    delete_range = blocking(AsyncClient.delete_range)
    compare_and_set = blocking(AsyncClient.compare_and_set)
    update = blocking(AsyncClient.update)
    typed = plain(AsyncClient.typed, BlockingTypedClient)
    optimistic = plain(AsyncClient.optimistic, BlockingOptimistic)
    counter = plain(AsyncClient.counter, BlockingCounter)
    increment = blocking(AsyncClient.increment)
    txn = blocking(AsyncClient.txn)
    transaction = plain(AsyncClient.transaction, BlockingTransaction)
    run_transaction = blocking_run_transaction
    transaction_outcome = blocking(AsyncClient.transaction_outcome)
    transactions = blocking(AsyncClient.transactions)
    get = blocking(AsyncClient.get)
    get_many = blocking(AsyncClient.get_many)
    scan = iterating(AsyncClient.scan)
    list_level = iterating(AsyncClient.list_level)
    history = blocking(AsyncClient.history)
    revert = blocking(AsyncClient.revert)
    apply_revert = blocking(AsyncClient.apply_revert)
    count = blocking(AsyncClient.count)
    watch = plain(AsyncClient.watch, BlockingWatch)
    view = plain(AsyncClient.view, BlockingView)
    backup = blocking(AsyncClient.backup)
    compact = blocking(AsyncClient.compact)
    reclaim_space = blocking(AsyncClient.reclaim_space)
    current_revision = blocking(AsyncClient.current_revision)
    lease = plain(AsyncClient.lease, BlockingLease)
    grant_lease = blocking(AsyncClient.grant_lease)
    keep_alive = blocking(AsyncClient.keep_alive)
    revoke_lease = blocking(AsyncClient.revoke_lease)
    lease_info = blocking(AsyncClient.lease_info)
    leases = blocking(AsyncClient.leases)
    lock = plain(AsyncClient.lock, BlockingLock)
    read_write_lock = plain(AsyncClient.read_write_lock, BlockingReadWriteLock)
    locks = blocking(AsyncClient.locks)
    break_lock = blocking(AsyncClient.break_lock)
    semaphore = plain(AsyncClient.semaphore, BlockingSemaphore)
    election = plain(AsyncClient.election, BlockingElection)
    run_as_leader = blocking_run_as_leader
    queue = plain(AsyncClient.queue, BlockingQueue)
    party = plain(AsyncClient.party, BlockingParty)
    barrier = plain(AsyncClient.barrier, BlockingBarrier)
    double_barrier = plain(AsyncClient.double_barrier, BlockingDoubleBarrier)
    partitions = blocking(AsyncClient.partitions)
    partition_of = blocking(AsyncClient.partition_of)
    members = blocking(AsyncClient.members)
    membership = blocking(AsyncClient.membership)
    add_member = blocking(AsyncClient.add_member)
    replace_member = blocking(AsyncClient.replace_member)
    promote_member = blocking(AsyncClient.promote_member)
    remove_member = blocking(AsyncClient.remove_member)
    drain_member = blocking(AsyncClient.drain_member)
    move_member = blocking(AsyncClient.move_member)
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
