"""Whether a user may give a command, ask a question or begin a watch.

Each function answers "" for yes, else one line that names what is missing. Nothing is allowed
because nobody has thought of it: an arm that has no case here is refused. What depends on who has
begun a session or a lease is decided where these are known, in apply.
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
"""The keys that end with a lease."""

KEYS_LOOKED_AT = 16
_OF_NODES = "only the nodes of the cluster give this command"


def judge_command(rights: Permissions, submission: Submission, lease_keys: LeaseKeys) -> str:
    """What is missing for a command to a partition."""
    match submission.WhichOneof("command"):
        case "put":
            put = submission.put  # most commands are plain ones: no call more than they need
            if not put.sequential and not put.previous and rights.may_write(put.key):
                return ""
            return _judge_put(rights, put)
        case "prepare":
            return _judge_part(rights, submission.prepare.part)
        case "decide":
            return _judge_part(rights, submission.decide.part)
        case "pre_commit" | "recover":
            return ""  # nobody else knows the number of a transaction: it has 128 random bits
        case "session_open" | "session_close":
            return ""
        case "compact":
            return _write(rights, *EVERYTHING)
        case "hash_state":
            return judge_capability(rights, "members")
        case (
            "confirm" | "drop" | "finish" | "forget" | "lease_expire" | "settle" | "skip_revisions"
        ):
            return _OF_NODES
        case arm:
            return _judge_step(rights, submission, arm, lease_keys)


def judge_catalog_command(rights: Permissions, submission: Submission) -> str:
    """What is missing for a command to the catalog (group 0)."""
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
            return judge_capability(rights, "members")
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
            return judge_capability(rights, "users")
        case "join_member" | "place_group" | "recover_cluster" | "report_group" | "set_token_key":
            return _OF_NODES
        case arm:
            return _undecided(arm)


def judge_query(rights: Permissions, query: Query, lease_keys: LeaseKeys) -> str:
    """What is missing for a question, to a partition or to the catalog."""
    match query.WhichOneof("query"):
        case "get":
            return _read(rights, query.get.key)
        case "range":
            return _read(rights, query.range.key, query.range.range_end)
        case "validate":
            return _judge_part(rights, query.validate.part)
        case "reserve":
            return _judge_part(rights, query.reserve.part)
        case "lease":
            if query.lease.limit and not _has_all(rights.may_read, query.lease.lease, lease_keys):
                return "none of your roles may read all keys of this lease"
            return ""
        case "leases" | "members":
            return judge_capability(rights, "status")
        case "transactions":
            return judge_capability(rights, "members")  # their numbers let one end them
        case "users":
            return judge_capability(rights, "users")
        case arm:
            return _undecided(arm)


def judge_watch(rights: Permissions, created: WatchCreate) -> str:
    """What is missing for a watch."""
    return _read(rights, created.key, created.range_end)


def may_renew(rights: Permissions, lease: int, lease_keys: LeaseKeys) -> bool:
    """Whether a lease may live on: its keys do not outlast the right to write them. The first ones
    speak for the others, because renewals are frequent.
    """
    return _has_all(rights.may_write, lease, lambda one: islice(lease_keys(one), KEYS_LOOKED_AT))


# --- What commands are made of ---


def _judge_step(
    rights: Permissions, step: Submission | Operation, arm: str | None, lease_keys: LeaseKeys
) -> str:
    """What may come alone or in a txn."""
    match arm:
        case "put":
            return _judge_put(rights, step.put)
        case "delete":
            key = step.delete.key
            return _write(rights, key) or (_read(rights, key) if step.delete.previous else "")
        case "delete_range":
            key, end = step.delete_range.key, step.delete_range.range_end
            missing = _write(rights, key, end)
            return missing or (_read(rights, key, end) if step.delete_range.previous else "")
        case "increment":  # answers the sum, and bounds would tell it anyway
            return _write(rights, step.increment.key) or _read(rights, step.increment.key)
        case "txn":
            return _judge_txn(rights, step.txn, lease_keys)
        case "lease_grant":
            return "" if rights.writes else "none of your roles may write anything"
        case "lease_keep_alive":  # may_renew has looked at each lease
            return ""
        case "lease_revoke":
            if not _has_all(rights.may_write, step.lease_revoke.lease, lease_keys):
                return "none of your roles may write all keys of this lease, which end with it"
            return ""
        case _:
            return _undecided(arm)


def _judge_put(rights: Permissions, put: Put) -> str:
    key = put.key
    if put.sequential:  # only the write itself finds out which of these keys it is
        first, end = key + b"0" * SEQUENTIAL_DIGITS, key + b"f" * SEQUENTIAL_DIGITS + b"\x00"
        return _write(rights, first, end) or (_read(rights, first, end) if put.previous else "")
    return _write(rights, key) or (_read(rights, key) if put.previous else "")


def _judge_txn(rights: Permissions, txn: Txn, lease_keys: LeaseKeys) -> str:
    """Both branches: whether the compares hold is not known yet."""
    for compare in txn.compares:
        if missing := _read(rights, compare.key, compare.range_end):
            return missing
    for branch in (txn.success, txn.failure):
        for operation in branch:
            arm = operation.WhichOneof("operation")
            if arm == "range":
                missing = _read(rights, operation.range.key, operation.range.range_end)
            elif arm == "delete_range" and not operation.delete_range.atomic:
                # Behind others that have spent what a txn may touch it deletes nothing, and names
                # the first key that it has met.
                key, end = operation.delete_range.key, operation.delete_range.range_end
                missing = _write(rights, key, end) or _read(rights, key, end)
            else:
                missing = _judge_step(rights, operation, arm, lease_keys)
            if missing:
                return missing
    return ""


def _judge_part(rights: Permissions, part: TransactionPart) -> str:
    """What a transaction has read in a partition, and what it will write there."""
    if part.everything and (missing := judge_capability(rights, "backup")):
        return missing
    for read in part.reads:
        if missing := _read(rights, read.key):
            return missing
    for scan in part.scans:
        if missing := _read(rights, scan.key, scan.range_end):
            return missing
    for write in part.writes:
        arm = write.WhichOneof("operation")
        if arm not in ("put", "delete", "increment"):
            return _undecided(arm)
        if missing := _judge_step(rights, write, arm, _no_lease_keys):
            return missing
    return ""


def _no_lease_keys(_: int) -> Iterable[bytes]:
    raise AssertionError("a transaction revokes no lease")


def _has_all(may: Callable[[bytes, bytes], bool], lease: int, lease_keys: LeaseKeys) -> bool:
    """Whether a user has a right to each key of a lease. Who has not must not learn their names."""
    return may(*EVERYTHING) or all(may(key, b"") for key in lease_keys(lease))


# --- What is missing ---


def _read(rights: Permissions, key: bytes, range_end: bytes = b"") -> str:
    return "" if rights.may_read(key, range_end) else _missing("read", key, range_end)


def _write(rights: Permissions, key: bytes, range_end: bytes = b"") -> str:
    return "" if rights.may_write(key, range_end) else _missing("write", key, range_end)


def judge_capability(rights: Permissions, capability: Capability) -> str:
    """Why somebody may not do what takes a capability; empty if it may."""
    if rights.may(capability):
        return ""
    # Who changes members or takes a backup asks for the status first, and is refused there.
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


def _undecided(arm: str | None) -> str:
    return f"nobody may give {arm or 'an unknown request'} here"
