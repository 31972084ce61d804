"""Permission checks for commands, queries and watches.

Each check returns an empty string if the request is allowed, or a one-line reason otherwise. A
request type without a case here is denied. Session and lease ownership is checked in apply, where
the owner is known.
"""

from collections.abc import Callable, Iterable
from itertools import islice

from kvorum_proto.command_pb2 import Operation, Put, Query, Submission, TransactionPart, Txn
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_proto.shorten import shorten
from kvorum_server.auth.permissions import Capability, Permissions
from kvorum_server.auth.subjects import EVERYTHING, TO_THE_END, subject_of
from kvorum_server.state_machine import SEQUENTIAL_DIGITS

LeaseKeys = Callable[[int], Iterable[bytes]]
"""Returns the keys attached to a lease."""

RENEWAL_KEYS_CHECKED = 16
_NODES_ONLY = "only cluster nodes may send this command"


def judge_command(permissions: Permissions, submission: Submission, lease_keys: LeaseKeys) -> str:
    """Return why a partition command is denied, or an empty string."""
    match submission.WhichOneof("command"):
        case "put":
            put = submission.put  # fast path for the most common command
            if not put.sequential and not put.previous and permissions.may_write(put.key):
                return ""
            return _check_put(permissions, put)
        case "prepare":
            return _check_part(permissions, submission.prepare.part)
        case "decide":
            return _check_part(permissions, submission.decide.part)
        case "pre_commit" | "recover":
            return ""  # only the owner knows the 128-bit random transaction id
        case "session_open" | "session_close":
            return ""
        case "compact":
            return _write(permissions, *EVERYTHING)
        case "hash_state":
            return judge_capability(permissions, "members")
        case (
            "confirm" | "drop" | "finish" | "forget" | "lease_expire" | "settle" | "skip_revisions"
        ):
            return _NODES_ONLY
        case arm:
            return _check_operation(permissions, submission, arm, lease_keys)


def judge_catalog_command(permissions: Permissions, submission: Submission) -> str:
    """Return why a catalog (group 0) command is denied, or an empty string."""
    match submission.WhichOneof("command"):
        case (
            "add_member"
            | "drain_member"
            | "hash_state"
            | "promote_member"
            | "raise_level"
            | "remove_member"
            | "replace_member"
            | "set_member"
        ):
            return judge_capability(permissions, "members")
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
            return judge_capability(permissions, "users")
        case "join_member" | "place_group" | "recover_cluster" | "report_group" | "set_token_key":
            return _NODES_ONLY
        case arm:
            return _not_allowed(arm)


def judge_query(permissions: Permissions, query: Query, lease_keys: LeaseKeys) -> str:
    """Return why a partition or catalog query is denied, or an empty string."""
    match query.WhichOneof("query"):
        case "get":
            return _read(permissions, query.get.key)
        case "range":
            return _read(permissions, query.range.key, query.range.range_end)
        case "validate":
            return _check_part(permissions, query.validate.part)
        case "reserve":
            return _check_part(permissions, query.reserve.part)
        case "lease":
            if query.lease.limit and not _has_all(
                permissions.may_read, query.lease.lease, lease_keys
            ):
                return "none of your roles may read all keys of this lease"
            return ""
        case "leases" | "members":
            return judge_capability(permissions, "status")
        case "transactions":
            return judge_capability(
                permissions, "members"
            )  # a transaction id is enough to abort it
        case "users":
            return judge_capability(permissions, "users")
        case arm:
            return _not_allowed(arm)


def judge_watch(permissions: Permissions, created: WatchCreate) -> str:
    """Return why a watch is denied, or an empty string."""
    return _read(permissions, created.key, created.range_end)


def may_renew(permissions: Permissions, lease: int, lease_keys: LeaseKeys) -> bool:
    """Return whether the user may renew `lease`, which requires write permission on its keys.

    Renewals are frequent, so only the first RENEWAL_KEYS_CHECKED keys are checked.
    """
    # A lease has no keys in some partitions, but its holder loses it if any part ends.
    if not permissions.writes:
        return False
    return _has_all(
        permissions.may_write, lease, lambda one: islice(lease_keys(one), RENEWAL_KEYS_CHECKED)
    )


# --- Operations ---


def _check_operation(
    permissions: Permissions, step: Submission | Operation, arm: str | None, lease_keys: LeaseKeys
) -> str:
    """Check an operation that can be sent alone or inside a txn."""
    match arm:
        case "put":
            return _check_put(permissions, step.put)
        case "delete":
            key = step.delete.key
            return _write(permissions, key) or (
                _read(permissions, key) if step.delete.previous else ""
            )
        case "delete_range":
            key, end = step.delete_range.key, step.delete_range.range_end
            missing = _write(permissions, key, end)
            return missing or (_read(permissions, key, end) if step.delete_range.previous else "")
        case "increment":  # returns the sum, and its bounds would reveal the value anyway
            return _write(permissions, step.increment.key) or _read(permissions, step.increment.key)
        case "txn":
            return _check_txn(permissions, step.txn, lease_keys)
        case "lease_grant":
            return "" if permissions.writes else "none of your roles may write anything"
        case "lease_keep_alive":  # may_renew has checked each lease
            return ""
        case "lease_revoke":
            if not permissions.writes:
                return "none of your roles may write anything"
            if not _has_all(permissions.may_write, step.lease_revoke.lease, lease_keys):
                return (
                    "none of your roles may write all keys of this lease, which would be "
                    "deleted with it"
                )
            return ""
        case _:
            return _not_allowed(arm)


def _check_put(permissions: Permissions, put: Put) -> str:
    key = put.key
    if put.sequential:  # the suffix is not known until the put is applied
        first, end = key + b"0" * SEQUENTIAL_DIGITS, key + b"f" * SEQUENTIAL_DIGITS + b"\x00"
        return _write(permissions, first, end) or (
            _read(permissions, first, end) if put.previous else ""
        )
    return _write(permissions, key) or (_read(permissions, key) if put.previous else "")


def _check_txn(permissions: Permissions, txn: Txn, lease_keys: LeaseKeys) -> str:
    """Check the compares and both branches, because either branch may run."""
    for compare in txn.compares:
        if missing := _read(permissions, compare.key, compare.range_end):
            return missing
    for branch in (txn.success, txn.failure):
        for operation in branch:
            arm = operation.WhichOneof("operation")
            if arm == "range":
                missing = _read(permissions, operation.range.key, operation.range.range_end)
            elif arm == "delete_range" and not operation.delete_range.atomic:
                # If earlier operations have used up the txn's key budget, this one deletes nothing
                # and returns the first key in the range, which is a read.
                key, end = operation.delete_range.key, operation.delete_range.range_end
                missing = _write(permissions, key, end) or _read(permissions, key, end)
            else:
                missing = _check_operation(permissions, operation, arm, lease_keys)
            if missing:
                return missing
    return ""


def _check_part(permissions: Permissions, part: TransactionPart) -> str:
    """Check the reads and writes of a transaction in one partition."""
    if part.everything and (missing := judge_capability(permissions, "backup")):
        return missing
    for read in part.reads:
        if missing := _read(permissions, read.key):
            return missing
    for scan in part.scans:
        if missing := _read(permissions, scan.key, scan.range_end):
            return missing
    for write in part.writes:
        arm = write.WhichOneof("operation")
        if arm not in ("put", "delete", "increment"):
            return _not_allowed(arm)
        if missing := _check_operation(permissions, write, arm, _no_lease_keys):
            return missing
    return ""


def _no_lease_keys(_: int) -> Iterable[bytes]:
    raise AssertionError("a transaction cannot revoke a lease")


def _has_all(may: Callable[[bytes, bytes], bool], lease: int, lease_keys: LeaseKeys) -> bool:
    """Return whether `may` allows every key of a lease, without revealing which key fails."""
    return may(*EVERYTHING) or all(may(key, b"") for key in lease_keys(lease))


# --- Denial messages ---


def _read(permissions: Permissions, key: bytes, range_end: bytes = b"") -> str:
    return "" if permissions.may_read(key, range_end) else _missing("read", key, range_end)


def _write(permissions: Permissions, key: bytes, range_end: bytes = b"") -> str:
    return "" if permissions.may_write(key, range_end) else _missing("write", key, range_end)


def judge_capability(permissions: Permissions, capability: Capability) -> str:
    """Return a denial message if the user lacks `capability`, or an empty string."""
    if permissions.may(capability):
        return ""
    # Membership changes and backups request the status first, so they fail on this capability.
    others = " (members and backup include it)" if capability == "status" else ""
    return f"none of your roles has the capability {capability}{others}"


def _missing(right: str, key: bytes, range_end: bytes) -> str:
    key, range_end = subject_of(key, range_end)
    if (key, range_end) == EVERYTHING:
        keys = "all keys"
    elif not range_end:
        keys = f"the key {_quoted(key)}"
    elif range_end == TO_THE_END:
        keys = f"all keys from {_quoted(key)} on"
    else:
        keys = f"all keys from {_quoted(key)} up to {_quoted(range_end)}"
    return shorten(f"none of your roles may {right} {keys}")


def _quoted(key: bytes) -> str:
    return repr(key.decode("utf-8", "backslashreplace"))


def _not_allowed(arm: str | None) -> str:
    return f"{arm or 'an unknown request'} is not allowed here"
