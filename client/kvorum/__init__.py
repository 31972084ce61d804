"""The client library for the kvorum key-value store.

    async with kvorum.AsyncClient("127.0.0.1:7400") as kv:
        await kv.put("greeting", "hello")

This module is the entire public API. Names that start with an underscore may change.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from kvorum._core.endpoints import DEFAULT_ENDPOINTS
from kvorum._errors import (
    Busy,
    ClientClosed,
    Compacted,
    Conflict,
    DeadlineExceeded,
    DiskFull,
    FutureRevision,
    InvalidRequest,
    KeyNotFound,
    KvorumError,
    LeaseExists,
    LeaseLost,
    LeaseNotFound,
    LimitExceeded,
    Locked,
    LockLost,
    Malformed,
    NotAnInteger,
    OutOfBounds,
    PermissionDenied,
    RangeTooLarge,
    SeveralPartitions,
    StaleToken,
    TooStale,
    TransactionAborted,
    Unauthenticated,
    Unavailable,
    UnknownOutcome,
    WrongCluster,
    WrongGroup,
    WrongLoop,
)
from kvorum._operations import (
    Compare,
    Delete,
    DeleteRange,
    Field,
    Get,
    Increment,
    Operation,
    Put,
    Scan,
    Txn,
)
from kvorum._types import (
    Accounts,
    Activity,
    BackupSummary,
    ClusterStatus,
    DeleteRangeResult,
    DeleteResult,
    Event,
    ExpectedMember,
    Grant,
    GroupMembers,
    GroupStatus,
    Identity,
    Item,
    LeaseInfo,
    Member,
    Membership,
    NodeStatus,
    OperationResult,
    Participant,
    Partition,
    PeerStatus,
    Problem,
    PutResult,
    ReplicaStatus,
    RevokedCertificate,
    Role,
    ScanResult,
    StateComparison,
    TransactionInfo,
    TxnResult,
    User,
)
from kvorum._version import __version__

if TYPE_CHECKING:
    from kvorum._blocking import BlockingEvent
    from kvorum._blocking_client import Client
    from kvorum._client import AsyncClient
    from kvorum._cluster.problems import problems_of
    from kvorum._cluster.risks import risks_of
    from kvorum._core.balancing import Balancing
    from kvorum._io.channel import Transport
    from kvorum._io.connector import TLS
    from kvorum._kv.lease import BlockingLease, Lease
    from kvorum._kv.watch import BlockingWatch, Watch
    from kvorum._recipes.barrier import (
        Barrier,
        BlockingBarrier,
        BlockingDoubleBarrier,
        DoubleBarrier,
    )
    from kvorum._recipes.counter import BlockingCounter, Counter
    from kvorum._recipes.election import BlockingElection, BlockingLeadership, Election, Leadership
    from kvorum._recipes.fencing import FencedResource
    from kvorum._recipes.lock import BlockingLock, Lock
    from kvorum._recipes.optimistic import BlockingOptimistic, Optimistic
    from kvorum._recipes.party import BlockingParty, BlockingPresence, Party, Presence
    from kvorum._recipes.queue import BlockingJob, BlockingQueue, Job, Queue
    from kvorum._recipes.read_write_lock import BlockingReadWriteLock, ReadWriteLock
    from kvorum._recipes.semaphore import BlockingSemaphore, Semaphore
    from kvorum._recipes.view import BlockingView, View
    from kvorum._transactions.transactions import BlockingTransaction, Transaction

__all__ = [
    "DEFAULT_ENDPOINTS",
    "TLS",
    "Accounts",
    "Activity",
    "AsyncClient",
    "BackupSummary",
    "Balancing",
    "Barrier",
    "BlockingBarrier",
    "BlockingCounter",
    "BlockingDoubleBarrier",
    "BlockingElection",
    "BlockingEvent",
    "BlockingJob",
    "BlockingLeadership",
    "BlockingLease",
    "BlockingLock",
    "BlockingOptimistic",
    "BlockingParty",
    "BlockingPresence",
    "BlockingQueue",
    "BlockingReadWriteLock",
    "BlockingSemaphore",
    "BlockingTransaction",
    "BlockingView",
    "BlockingWatch",
    "Busy",
    "Client",
    "ClientClosed",
    "ClusterStatus",
    "Compacted",
    "Compare",
    "Conflict",
    "Counter",
    "DeadlineExceeded",
    "Delete",
    "DeleteRange",
    "DeleteRangeResult",
    "DeleteResult",
    "DiskFull",
    "DoubleBarrier",
    "Election",
    "Event",
    "ExpectedMember",
    "FencedResource",
    "Field",
    "FutureRevision",
    "Get",
    "Grant",
    "GroupMembers",
    "GroupStatus",
    "Identity",
    "Increment",
    "InvalidRequest",
    "Item",
    "Job",
    "KeyNotFound",
    "KvorumError",
    "Leadership",
    "Lease",
    "LeaseExists",
    "LeaseInfo",
    "LeaseLost",
    "LeaseNotFound",
    "LimitExceeded",
    "Lock",
    "LockLost",
    "Locked",
    "Malformed",
    "Member",
    "Membership",
    "NodeStatus",
    "NotAnInteger",
    "Operation",
    "OperationResult",
    "Optimistic",
    "OutOfBounds",
    "Participant",
    "Partition",
    "Party",
    "PeerStatus",
    "PermissionDenied",
    "Presence",
    "Problem",
    "Put",
    "PutResult",
    "Queue",
    "RangeTooLarge",
    "ReadWriteLock",
    "ReplicaStatus",
    "RevokedCertificate",
    "Role",
    "Scan",
    "ScanResult",
    "Semaphore",
    "SeveralPartitions",
    "StaleToken",
    "StateComparison",
    "TooStale",
    "Transaction",
    "TransactionAborted",
    "TransactionInfo",
    "Transport",
    "Txn",
    "TxnResult",
    "Unauthenticated",
    "Unavailable",
    "UnknownOutcome",
    "User",
    "View",
    "Watch",
    "WrongCluster",
    "WrongGroup",
    "WrongLoop",
    "__version__",
    "problems_of",
    "risks_of",
]

_LAZY_IMPORTS = {
    "TLS": "kvorum._io.connector",
    "AsyncClient": "kvorum._client",
    "Balancing": "kvorum._core.balancing",
    "Barrier": "kvorum._recipes.barrier",
    "BlockingBarrier": "kvorum._recipes.barrier",
    "BlockingCounter": "kvorum._recipes.counter",
    "BlockingDoubleBarrier": "kvorum._recipes.barrier",
    "BlockingElection": "kvorum._recipes.election",
    "BlockingEvent": "kvorum._blocking",
    "BlockingJob": "kvorum._recipes.queue",
    "BlockingLeadership": "kvorum._recipes.election",
    "BlockingLease": "kvorum._kv.lease",
    "BlockingLock": "kvorum._recipes.lock",
    "BlockingOptimistic": "kvorum._recipes.optimistic",
    "BlockingParty": "kvorum._recipes.party",
    "BlockingPresence": "kvorum._recipes.party",
    "BlockingQueue": "kvorum._recipes.queue",
    "BlockingReadWriteLock": "kvorum._recipes.read_write_lock",
    "BlockingSemaphore": "kvorum._recipes.semaphore",
    "BlockingTransaction": "kvorum._transactions.transactions",
    "BlockingView": "kvorum._recipes.view",
    "BlockingWatch": "kvorum._kv.watch",
    "Client": "kvorum._blocking_client",
    "Counter": "kvorum._recipes.counter",
    "DoubleBarrier": "kvorum._recipes.barrier",
    "Election": "kvorum._recipes.election",
    "FencedResource": "kvorum._recipes.fencing",
    "Job": "kvorum._recipes.queue",
    "Leadership": "kvorum._recipes.election",
    "Lease": "kvorum._kv.lease",
    "Lock": "kvorum._recipes.lock",
    "Optimistic": "kvorum._recipes.optimistic",
    "Party": "kvorum._recipes.party",
    "Presence": "kvorum._recipes.party",
    "Queue": "kvorum._recipes.queue",
    "ReadWriteLock": "kvorum._recipes.read_write_lock",
    "Semaphore": "kvorum._recipes.semaphore",
    "Transaction": "kvorum._transactions.transactions",
    "Transport": "kvorum._io.channel",
    "View": "kvorum._recipes.view",
    "Watch": "kvorum._kv.watch",
    "problems_of": "kvorum._cluster.problems",
    "risks_of": "kvorum._cluster.risks",
}
"""The module of each lazily imported name. This keeps `import kvorum` from loading asyncio."""

for _name in set(__all__) - {*_LAZY_IMPORTS, "DEFAULT_ENDPOINTS", "Operation", "OperationResult"}:
    if _name != "__version__":
        globals()[_name].__module__ = "kvorum"  # lazily imported classes set this themselves
del _name

if not TYPE_CHECKING:  # type checkers would accept any attribute name

    def __getattr__(name: str) -> Any:
        if name not in _LAZY_IMPORTS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = globals()[name] = getattr(import_module(_LAZY_IMPORTS[name]), name)
        return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
