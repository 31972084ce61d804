"""Permission checks for commands, queries and watches.

Each check returns None if the request is allowed, or a PERMISSION_DENIED error otherwise. A request
type without a case here is denied. The state machine checks the ownership of sessions and leases,
because only it knows the owner.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from kvorum_proto.command_pb2 import (
    PERMISSION_DENIED,
    Error,
    Operation,
    Put,
    Query,
    Submission,
    TransactionPart,
    Txn,
)
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_proto.text.shorten import shorten
from kvorum_proto.wire.fences import fences_in
from kvorum_proto.wire.queue_keys import HELD, PAYLOAD
from kvorum_proto.wire.rules import FENCE
from kvorum_server.auth.permissions import Capability, Permissions
from kvorum_server.auth.subjects import EVERYTHING, subject_of
from kvorum_server.state_machine import SEQUENTIAL_DIGITS
from kvorum_server.types import TO_THE_END

LeaseKeys = Callable[[int], Iterable[bytes]]
"""Returns the keys attached to a lease."""

RENEWAL_KEYS_CHECKED: Final = 16
_NODES_ONLY = "only cluster nodes may send this command"


def authorize_command(
    permissions: Permissions, submission: Submission, lease_keys: LeaseKeys
) -> Error | None:
    """Check a client's command to a partition."""
    for key, _ in fences_in(submission.fences):
        if denial := _read(permissions, key, b""):
            denial.rule = FENCE
            return denial
    match submission.WhichOneof("command"):
        case "put":
            put = submission.put  # fast path for the most common command
            if not put.sequential and not put.previous and permissions.may_write(put.key):
                return None
            return _check_put(permissions, put)
        case "add_jobs":
            return _write(permissions, submission.add_jobs.queue + PAYLOAD)
        case "claim":
            return _check_write(permissions, submission.claim.queue + HELD, b"", also_reads=True)
        case "end_job":
            return _check_write(permissions, submission.end_job.queue + HELD, b"", also_reads=True)
        case "change_jobs":
            held = submission.change_jobs.queue + HELD
            return _check_write(permissions, held, b"", also_reads=True)
        case "prepare":
            return _check_part(permissions, submission.prepare.part)
        case "decide":
            return _check_part(permissions, submission.decide.part)
        case "pre_commit" | "recover":
            return None  # only the owner knows the 128-bit random transaction id
        case "session_open" | "session_close":
            return None
        case "lease_keep_alive":
            return None  # `Authorizer.mask_forbidden_leases` has checked each lease
        case "compact":
            compact = submission.compact
            # etcd's Defragment sends this form of the command, which needs only the capability
            # `members`.
            if compact.mode == compact.DELETE_HIDDEN and not compact.revision:
                return authorize_capability(permissions, "members")
            return _write(permissions, *EVERYTHING)
        case "freeze" | "hash_state":
            return authorize_capability(permissions, "members")
        case (
            "adopt_limits"
            | "confirm"
            | "drop"
            | "finish"
            | "forget"
            | "lease_expire"
            | "settle"
            | "skip_revisions"
        ):
            return _denied(_NODES_ONLY)
        case arm:
            return _check_operation(permissions, submission, arm, lease_keys)


def authorize_catalog_command(permissions: Permissions, submission: Submission) -> Error | None:
    match submission.WhichOneof("command"):
        case (
            "add_member"
            | "drain_member"
            | "freeze"
            | "hash_state"
            | "promote_member"
            | "raise_level"
            | "raise_limits"
            | "remove_member"
            | "replace_member"
            | "set_member"
            | "set_replicas"
        ):
            return authorize_capability(permissions, "members")
        case (
            "add_role"
            | "add_user"
            | "change_role"
            | "remove_role"
            | "remove_user"
            | "revoke_certificate"
            | "rotate_token_key"
            | "set_auth"
            | "set_password"
        ):
            return authorize_capability(permissions, "users")
        case "record_archive":
            return authorize_capability(permissions, "backup")
        case (
            "join_member"
            | "place_group"
            | "recover_cluster"
            | "record_backup"
            | "renew_tokens"
            | "report_group"
            | "set_token_key"
        ):
            return _denied(_NODES_ONLY)
        case arm:
            return _not_allowed(arm)


def authorize_query(permissions: Permissions, query: Query, lease_keys: LeaseKeys) -> Error | None:
    match query.WhichOneof("query"):
        case "get":
            return _read(permissions, query.get.key)
        case "range":
            return _read(permissions, query.range.key, query.range.range_end)
        case "await_job":
            return _read(permissions, query.await_job.queue + HELD)
        case "await_turn":
            return _read(permissions, query.await_turn.contender)
        case "history":
            return _read(permissions, query.history.key, query.history.range_end)
        case "time":
            return _read(permissions, query.time.key, query.time.range_end)
        case "txn":
            return _check_txn(permissions, query.txn, lease_keys)
        case "validate":
            return _check_part(permissions, query.validate.part)
        case "reserve":
            return _check_part(permissions, query.reserve.part)
        case "lease":
            # Without a `limit`, the result lists no keys.
            if query.lease.limit and not _has_all(
                permissions.may_read, query.lease.lease, lease_keys
            ):
                return _denied("none of your roles may read all keys of this lease")
            return None
        case "leases" if query.leases.owner:
            return authorize_capability(permissions, "users")
        case "changes" | "backup_header":
            return authorize_capability(permissions, "backup")
        case "leases" | "members":
            return authorize_capability(permissions, "status")
        case "transactions":
            # A transaction id is enough to abort the transaction.
            return authorize_capability(permissions, "members")
        case "users":
            return authorize_capability(permissions, "users")
        case arm:
            return _not_allowed(arm)


def authorize_watch(permissions: Permissions, created: WatchCreate) -> Error | None:
    return _read(permissions, created.key, created.range_end)


def may_renew(permissions: Permissions, lease: int, lease_keys: LeaseKeys) -> bool:
    """Return whether the user may renew `lease`, which requires write permission on its keys.

    Renewals are frequent, so only the first RENEWAL_KEYS_CHECKED keys are checked.
    """
    # A lease without keys in this partition must still be renewable here, because expiry in any
    # partition ends the whole lease. Such a renewal needs only some write permission.
    if not permissions.writes:
        return False
    return _has_all(
        permissions.may_write, lease, lambda _: islice(lease_keys(lease), RENEWAL_KEYS_CHECKED)
    )


# --- Operations ---


def _check_operation(
    permissions: Permissions, step: Submission | Operation, arm: str | None, lease_keys: LeaseKeys
) -> Error | None:
    """Check one operation, which is a command of its own or part of a txn."""
    match arm:
        case "put":
            return _check_put(permissions, step.put)
        case "delete":
            return _check_write(permissions, step.delete.key, b"", step.delete.previous)
        case "delete_range":
            key, end = step.delete_range.key, step.delete_range.range_end
            return _check_write(permissions, key, end, step.delete_range.previous)
        case "increment":  # returns the sum, and its bounds would reveal the value anyway
            return _check_write(permissions, step.increment.key, b"", also_reads=True)
        case "txn":
            return _check_txn(permissions, step.txn, lease_keys)
        case "lease_grant":
            return None if permissions.writes else _denied("none of your roles may write anything")
        case "lease_keep_alive":
            leases = set(step.lease_keep_alive.leases)
            if all(may_renew(permissions, lease, lease_keys) for lease in leases):
                return None
            return _denied("none of your roles may write all keys of a lease that this txn renews")
        case "lease_revoke":
            if not permissions.writes:
                return _denied("none of your roles may write anything")
            if not _has_all(permissions.may_write, step.lease_revoke.lease, lease_keys):
                return _denied(
                    "none of your roles may write all keys of this lease, which would be "
                    "deleted with it"
                )
            holder = step.lease_revoke.holder  # the audit log names this lock
            return _write(permissions, holder) if holder else None
        case _:
            return _not_allowed(arm)


def _check_put(permissions: Permissions, put: Put) -> Error | None:
    key = put.key
    if put.sequential:  # the suffix is not known until the put is applied
        first, end = key + b"0" * SEQUENTIAL_DIGITS, key + b"f" * SEQUENTIAL_DIGITS + b"\x00"
        return _check_write(permissions, first, end, put.previous)
    return _check_write(permissions, key, b"", put.previous)


def _check_write(
    permissions: Permissions, key: bytes, end: bytes, also_reads: bool
) -> Error | None:
    """Check a write. It `also_reads` if its result reveals stored data."""
    denial = _write(permissions, key, end)
    if denial is None and also_reads:
        return _read(permissions, key, end)
    return denial


def _check_txn(permissions: Permissions, txn: Txn, lease_keys: LeaseKeys) -> Error | None:
    """Check the compares and both branches, because either branch may run."""
    for compare in txn.compares:
        if denial := _read(permissions, compare.key, compare.range_end):
            return denial
    for branch in (txn.success, txn.failure):
        for operation in branch:
            arm = operation.WhichOneof("operation")
            if arm == "range":
                denial = _read(permissions, operation.range.key, operation.range.range_end)
            elif arm == "delete_range" and not operation.delete_range.atomic:
                # If earlier operations have reached the limit on keys per txn, this one deletes
                # nothing and returns the first key in the range, which is a read.
                key, end = operation.delete_range.key, operation.delete_range.range_end
                denial = _check_write(permissions, key, end, also_reads=True)
            else:
                denial = _check_operation(permissions, operation, arm, lease_keys)
            if denial:
                return denial
    return None


def _check_part(permissions: Permissions, part: TransactionPart) -> Error | None:
    # `everything` blocks all writes to the partition, which only a backup may do.
    if part.everything and (denial := authorize_capability(permissions, "backup")):
        return denial
    for read in part.reads:
        if denial := _read(permissions, read.key):
            return denial
    for scan in part.scans:
        if denial := _read(permissions, scan.key, scan.range_end):
            return denial
    for write in part.writes:
        arm = write.WhichOneof("operation")
        if arm not in ("put", "delete", "increment"):
            return _not_allowed(arm)
        if denial := _check_operation(permissions, write, arm, _no_lease_keys):
            return denial
    return None


def _no_lease_keys(_: int) -> Iterable[bytes]:
    raise AssertionError("a transaction cannot revoke a lease")


def _has_all(may: Callable[[bytes, bytes], bool], lease: int, lease_keys: LeaseKeys) -> bool:
    """Return whether `may` allows every key of `lease`, without revealing which key fails."""
    return may(*EVERYTHING) or all(may(key, b"") for key in lease_keys(lease))


# --- Denial messages ---


def _read(permissions: Permissions, key: bytes, range_end: bytes = b"") -> Error | None:
    return None if permissions.may_read(key, range_end) else _missing("read", key, range_end)


def _write(permissions: Permissions, key: bytes, range_end: bytes = b"") -> Error | None:
    return None if permissions.may_write(key, range_end) else _missing("write", key, range_end)


def authorize_capability(permissions: Permissions, capability: Capability) -> Error | None:
    if permissions.may(capability):
        return None
    # Membership changes and backups request the status first. A user that lacks `members` or
    # `backup` is therefore denied `status`, so the message names all three.
    others = " (members and backup include it)" if capability == "status" else ""
    return _denied(f"none of your roles has the capability {capability}{others}")


def _missing(action: str, key: bytes, range_end: bytes) -> Error:
    key, range_end = subject_of(key, range_end)
    if (key, range_end) == EVERYTHING:
        keys = "all keys"
    elif not range_end:
        keys = f"the key {_quoted(key)}"
    elif range_end == TO_THE_END:
        keys = f"all keys from {_quoted(key)} on"
    else:
        keys = f"all keys from {_quoted(key)} up to {_quoted(range_end)}"
    return _denied(shorten(f"none of your roles may {action} {keys}"))


def _quoted(key: bytes) -> str:
    return repr(key.decode("utf-8", "backslashreplace"))


def _not_allowed(arm: str | None) -> Error:
    return _denied(
        f"{arm or 'an unknown request'} is not allowed here: this group or transaction does not "
        "support it"
    )


def _denied(message: str) -> Error:
    return Error(code=PERMISSION_DENIED, message=message)
