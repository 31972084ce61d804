"""Convert a node's protobuf `Result` messages to the SDK's result types.

A response must contain either the field that its request's `Decoder` expects, or an error.
Otherwise the node has violated the protocol, and the client closes the connection.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from kvorum._operations import Get, Operation, Txn
from kvorum._types import (
    DeleteRangeResult,
    DeleteResult,
    Event,
    Item,
    OperationResult,
    PutResult,
    ScanResult,
    TxnResult,
)
from kvorum._types.accounts import Accounts, Grant, RevokedCertificate, Role, User
from kvorum._types.coordination import LeaseInfo
from kvorum._types.membership import ExpectedMember, GroupMembers, Member, Membership
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import WatchEvent


@dataclass(frozen=True, slots=True)
class Decoder[T]:
    """Converts the result of one kind of request. `arm` is the result's expected oneof field."""

    arm: str
    decode: Callable[[wire.Result], T]
    # Whether to retry the request until its deadline while another transaction has locked its keys.
    # Requests of a transaction are not retried in this way, because a transaction must release its
    # own locks before it waits for other locks.
    waits_for_locks: bool = True
    # The name that error messages use for the request. If it is empty, they use `arm`.
    request: str = ""
    # Whether to retry a write until its deadline while the cluster lacks space.
    waits_for_space: bool = True


@dataclass(frozen=True, slots=True)
class OpenedSession:
    session: int
    idle_ms: int
    window: int


# The constructor of a frozen dataclass calls `object.__setattr__` for each field, which doubles the
# client's cost of a scan. `item_of` and `event_of` therefore fill a mutable object with the same
# slots, and then change its class.


class _MutableItem:
    __slots__ = Item.__slots__


class _MutableEvent:
    __slots__ = Event.__slots__


def item_of(message: wire.Item) -> Item:
    item: Any = _MutableItem()
    item.key = message.key
    item.value = message.value
    item.create_revision = message.create_revision
    item.mod_revision = message.mod_revision
    item.version = message.version
    item.lease = message.lease
    item.__class__ = Item
    return item  # type: ignore[no-any-return]


def event_of(message: WatchEvent) -> Event:
    item = message.item
    event: Any = _MutableEvent()
    event.key = item.key
    event.revision = item.mod_revision
    event.previous = item_of(message.previous) if message.HasField("previous") else None
    event.version = item.version
    if event.version:
        event.kind, event.value = "put", item.value
        event.create_revision, event.lease = item.create_revision, item.lease
        event.expired = False
    else:
        event.kind, event.value = "delete", b""
        event.create_revision = event.lease = 0
        event.expired = message.expired
    event.time, event.user = None, ""
    event.__class__ = Event
    return event  # type: ignore[no-any-return]


def _put(result: wire.Result) -> PutResult:
    message = result.put
    if message.HasField("previous"):
        return PutResult(message.revision, item_of(message.previous))
    return PutResult(message.revision)


def _get(result: wire.Result) -> Item | None:
    message = result.get
    return item_of(message.item) if message.HasField("item") else None


def _puts(result: wire.Result) -> list[PutResult]:
    return [PutResult(result.txn.revision)] * len(result.txn.results)


def _gets(result: wire.Result) -> list[Item | None]:
    pages = (one.range.items for one in result.txn.results)
    return [item_of(page[0]) if page else None for page in pages]


def _delete(result: wire.Result) -> DeleteResult:
    message = result.delete
    previous = item_of(message.previous) if message.HasField("previous") else None
    return DeleteResult(message.revision, message.deleted, previous)


def _range(result: wire.Result) -> ScanResult:
    message = result.range
    items = tuple(map(item_of, message.items))
    return ScanResult(message.revision, items, message.count, message.next_key)


def _members(result: wire.Result) -> tuple[Member, ...]:
    return tuple(
        Member(
            member.identity,
            member.name,
            member.address,
            member.supported_level,
            learner=member.learner,
            leaving=bool(member.leaving_since),
            draining=member.draining,
            zone=member.zone,
            weight=member.weight or 1,
        )
        for member in sorted(result.members.members, key=lambda member: member.name)
    )


def _accounts(result: wire.Result) -> Accounts:
    found = result.users
    return Accounts(
        found.enabled,
        tuple(
            User(user.name, tuple(user.roles), user.HasField("password")) for user in found.users
        ),
        tuple(
            Role(
                role.name,
                tuple(
                    Grant(grant.key, grant.range_end, grant.read, grant.write)
                    for grant in role.grants
                ),
                tuple(role.capabilities),
            )
            for role in found.roles
        ),
        tuple(
            RevokedCertificate(revoked.serial, revoked.name)
            for revoked in found.revoked_certificates
        ),
        tuple(found.removed_names),
    )


def _membership(result: wire.Result) -> Membership:
    message = result.members
    names = {member.identity: member.name for member in message.members}
    reports = {report.group: report for report in message.reports}
    eligible = sum(
        not (member.learner or member.draining or member.leaving_since)
        for member in message.members
    )
    groups = tuple(
        _group_members(placement, reports.get(placement.group), names, eligible)
        for placement in message.placements
    )
    return Membership(
        members=_members(result),
        expected=tuple(
            ExpectedMember(node.name, node.address, node.learner, names.get(node.replaces, ""))
            for node in message.expected
        ),
        groups=groups,
        level=message.level,
        replicas=message.replicas,
    )


def _group_members(
    placement: wire.Placement, report: wire.GroupReport | None, names: dict[int, str], eligible: int
) -> GroupMembers:
    """Return a group's target members from `placement`, and whether `report`, its current
    configuration, matches. `eligible` is the number of members that may hold partitions.
    """
    voters = {seat.identity for seat in placement.seats if seat.voter}
    learners = {seat.identity for seat in placement.seats if not seat.voter}
    if report is None:
        settled = placement.version == 0  # unchanged since the bootstrap
    else:
        settled = set(report.voters) == voters and set(report.learners) == learners
    if placement.replicas:  # 0 unless `AsyncClient.set_replicas` was called
        settled = settled and min(placement.replicas, eligible) <= len(voters) <= placement.replicas
    return GroupMembers(
        placement.group,
        tuple(sorted(names[voter] for voter in voters)),
        tuple(sorted(names[learner] for learner in learners)),
        settled,
    )


def _lease_info(message: wire.LeaseInfo, keys: Sequence[bytes] = ()) -> LeaseInfo:
    return LeaseInfo(
        message.lease,
        message.ttl_ms / 1000,
        message.remaining_ms / 1000,
        message.keys,
        tuple(keys),
        message.ending,
        message.private,
    )


def _lease(result: wire.Result) -> tuple[LeaseInfo | None, bytes]:
    """Decode the response to a lease query as `(info, next_key)`. `info` lists one page of the
    lease's keys, or is None if the lease does not exist. `next_key` starts the next page.
    """
    message = result.lease
    info = _lease_info(message.lease, message.keys) if message.HasField("lease") else None
    return info, message.next_key


def _leases(result: wire.Result) -> tuple[list[LeaseInfo], bool]:
    """Return one page of leases, and whether there are more."""
    return [_lease_info(info) for info in result.leases.leases], result.leases.more


def _opened(result: wire.Result) -> OpenedSession:
    message = result.session_open
    return OpenedSession(message.session, message.idle_ms, message.window)


PUT = Decoder("put", _put)
GET = Decoder("get", _get)
PUTS = Decoder("txn", _puts, waits_for_locks=False, request="put")
GETS = Decoder("txn", _gets, waits_for_locks=False, request="get")
DELETE = Decoder("delete", _delete)
DELETE_RANGE: Decoder[wire.DeleteRangeResult] = Decoder(
    "delete_range", lambda result: result.delete_range
)
INCREMENT: Decoder[int] = Decoder("increment", lambda result: result.increment.value)
RANGE = Decoder("range", _range)
REVISION: Decoder[int] = Decoder("range", lambda result: result.range.revision)
HISTORY: Decoder[wire.HistoryResult] = Decoder("history", lambda result: result.history)
TIME: Decoder[wire.TimeResult] = Decoder("time", lambda result: result.time)
TXN: Decoder[wire.TxnResult] = Decoder("txn", lambda result: result.txn)
COMPACT: Decoder[int] = Decoder("compact", lambda result: result.compact.revision)
ACCOUNTS = Decoder("users", _accounts)
MEMBERS = Decoder("members", _members)
MEMBERSHIP = Decoder("members", _membership)
LEASE_GRANT: Decoder[int] = Decoder("lease_grant", lambda result: result.lease_grant.lease)
LEASE_REVOKE: Decoder[wire.LeaseRevokeResult] = Decoder(
    "lease_revoke", lambda result: result.lease_revoke
)
LEASE_KEEP_ALIVE: Decoder[Sequence[int]] = Decoder(
    "lease_keep_alive", lambda result: result.lease_keep_alive.ttl_ms
)
LEASE = Decoder("lease", _lease)
LEASES = Decoder("leases", _leases)
BACKUP_HEADER: Decoder[bytes] = Decoder("backup_header", lambda result: result.backup_header)
DONE: Decoder[None] = Decoder("done", lambda result: None)
GET_AT: Decoder[tuple[int, Item | None]] = Decoder(
    "get", lambda result: (result.get.revision, _get(result))
)
VALIDATED: Decoder[None] = Decoder(
    "done", lambda result: None, waits_for_locks=False, request="transaction"
)
PREPARED: Decoder[wire.TransactionOutcome] = Decoder(
    "done", lambda result: wire.PENDING, waits_for_locks=False, request="transaction"
)
DECIDED: Decoder[wire.TransactionOutcome] = Decoder(
    "decide", lambda result: result.decide.outcome, waits_for_locks=False, request="transaction"
)
RECOVERED: Decoder[wire.TransactionOutcome] = Decoder(
    "recover", lambda result: result.recover.outcome
)
TRANSACTIONS: Decoder[Sequence[wire.TransactionInfo]] = Decoder(
    "transactions", lambda result: result.transactions.transactions
)
SESSION_OPEN = Decoder("session_open", _opened)
SESSION_CLOSE: Decoder[None] = Decoder("session_close", lambda result: None)


def deleted_range(message: wire.DeleteRangeResult) -> DeleteRangeResult:
    return DeleteRangeResult(
        message.revision, message.deleted, tuple(map(item_of, message.previous))
    )


def txn_result(message: wire.TxnResult, txn: Txn) -> TxnResult:
    """Convert `message`. Only the request `txn` shows whether a read was a `Get` or a `Scan`."""
    branch = txn.then if message.succeeded else txn.otherwise
    return TxnResult(message.succeeded, message.revision, _results(message.results, branch))


def _results(
    results: Sequence[wire.Result], operations: Sequence[Operation]
) -> tuple[OperationResult, ...]:
    return tuple(map(_operation_result, results, operations, strict=False))


def _operation_result(result: wire.Result, operation: Operation) -> OperationResult:
    match result.WhichOneof("result"):
        case "put":
            return _put(result)
        case "delete":
            return _delete(result)
        case "delete_range":
            return deleted_range(result.delete_range)
        case "increment":
            return result.increment.value
        case "range":
            page = _range(result)
            if isinstance(operation, Get):
                return page.items[0] if page.items else None
            return page
        case "txn":
            assert isinstance(operation, Txn), "only a txn has a txn result"
            return txn_result(result.txn, operation)
        case _:
            return None
