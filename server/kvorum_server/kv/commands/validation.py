"""Validation of commands before they enter the log.

The leader rejects a client's command that exceeds a limit, uses a reserved key or is
self-contradictory. The checks do not read the partition's state. Apply does not repeat them, but is
deterministic for any input.
"""

from collections.abc import Callable, Iterable, MutableSequence
from typing import Any, Final

from kvorum_proto.command_pb2 import (
    AddJobs,
    ChangeJobs,
    Claim,
    Compare,
    Decide,
    Delete,
    DeleteRange,
    EndJob,
    Error,
    ErrorCode,
    Increment,
    JobOptions,
    LeaseGrant,
    LeaseKeepAlive,
    Operation,
    PreCommit,
    Prepare,
    Put,
    Query,
    Range,
    Recover,
    Submission,
    TransactionId,
    TransactionPart,
    Txn,
)
from kvorum_proto.store_pb2 import TxnRequest
from kvorum_proto.wire.fences import FENCES_BYTES_MAX, FENCES_MAX, fences_in
from kvorum_proto.wire.job_failure import RECORD_BYTES_MAX
from kvorum_proto.wire.queue_keys import (
    ADDED_JOBS_MAX,
    DIGITS,
    HELD,
    NAME_BYTES_MAX,
    PAYLOAD,
    kind_of,
    queue_of,
)
from kvorum_proto.wire.tokens import TokenRange, tag_of
from kvorum_proto.wire.txns import is_read_only
from kvorum_server.auth.accounts import USERS_MAX
from kvorum_server.config.options import Config
from kvorum_server.kv.commands.lock_table import deleted_keys
from kvorum_server.kv.commands.queues.stored import is_id
from kvorum_server.kv.rejection import Rejection, check_token, duplicate_key
from kvorum_server.kv.sessions.request_ids import check_request
from kvorum_server.kv.versions.queue_index import stem_of
from kvorum_server.state_machine import CATALOG_COMMANDS, SEQUENTIAL_DIGITS
from kvorum_server.types import TO_THE_END

RESERVED = b"\x00"

TRANSACTION_NUMBER_BYTES: Final = 16

TXN_TOTAL_FACTOR: Final = 8
"""The limit on the compares and operations of a txn and its nested txns, as a multiple of
``transaction_operations_max``.
"""

QUERY_KEYS_MAX: Final = 16_384
"""The limit on the keys and ranges in a query that validates or reserves them. A higher
``transaction_keys_max`` overrides this limit.
"""
VALIDATED_READS_MAX: Final = 1 << 18
"""The single keys that a ``validate`` query may list as read, in addition to ``QUERY_KEYS_MAX``: as
many as fit in the client library's largest request (2 MiB).
"""

CAPACITY_MAX: Final = 1024
"""The limit on the holders of a semaphore, which a check of its waiters reads in one step."""
DELAY_MS_MAX: Final = 1 << 48
JOB_SUFFIX_BYTES: Final = 40
"""The most that a key of a job adds to its queue's prefix, apart from a group or key."""

FENCED_COMMANDS = frozenset(
    {"put", "delete", "delete_range", "increment", "txn", "prepare", "decide"}
    | {"add_jobs", "change_jobs"}
)
RELATIONS = frozenset(Compare.Relation.values())
OUTCOMES = frozenset(EndJob.Outcome.values())
ACTIONS = frozenset(ChangeJobs.Action.values())
STATES = frozenset(ChangeJobs.State.values())


class Validator:
    """Validates the commands for one partition.

    Keys that start with a zero byte are reserved for the system, and cannot be written. The
    exception is a zero byte followed by a letter, which the client library uses for locks and
    queues. A key range may start at a reserved key, so that it can cover all keys.

    A txn is rejected if a single execution could put a key twice, or both put and delete it. An
    increment counts as a put.

    `tokens` is the range of key hashes that this partition owns. A key that hashes to another
    partition is rejected. A key range may span partitions; each partition handles its own keys.

    >>> validator = Validator(Config())
    >>> validator.check(Submission(put=Put(key=b"greeting", value=b"hello"))) is None
    True
    >>> validator.check(Submission(put=Put(value=b"hello"))).message
    'the key is empty'
    """

    __slots__ = ("_checks", "_config", "_tokens", "_valid_fences")

    def __init__(self, config: Config, tokens: TokenRange | None = None) -> None:
        self._config = config
        # Keys never move between partitions, so the partition of a key is not checked again when
        # the command is applied.
        self._tokens = tokens
        self._valid_fences = b""
        """The last list that passed ``_fences``. A holder's commands usually arrive together."""
        self._checks: dict[str, Callable[[Any], None]] = {
            "put": self._put,
            "delete": self._delete,
            "delete_range": self._delete_range,
            "txn": self._txn,
            "increment": self._increment,
            "add_jobs": self._add_jobs,
            "claim": self._claim,
            "end_job": self._end_job,
            "change_jobs": self._change_jobs,
            "compact": _always_valid,
            "freeze": _always_valid,
            "hash_state": _always_valid,
            "session_open": _always_valid,
            "session_close": _always_valid,
            "lease_grant": self._lease_grant,
            "lease_revoke": _always_valid,
            "lease_keep_alive": self._lease_keep_alive,
            "lease_expire": _reject_internal,
            "prepare": self._prepare_or_decide,
            "decide": self._prepare_or_decide,
            "pre_commit": _check_transaction_id,
            "confirm": _reject_internal,
            "drop": _reject_internal,
            "recover": _check_transaction_id,
            "finish": _reject_internal,
            "settle": _reject_internal,
            "forget": _reject_internal,
            "skip_revisions": _reject_internal,
            "adopt_limits": _reject_internal,
        }

    def check(self, submission: Submission) -> Error | None:
        """Return the error that keeps `submission` out of the log, or None if it is valid."""
        arm = submission.WhichOneof("command")
        check = self._checks.get(arm) if arm is not None else None
        try:
            if check is None:
                _reject_unknown(arm)
            else:
                check(getattr(submission, arm))
            if submission.HasField("request"):
                check_request(submission, arm)
            if fences := submission.fences:
                self._fences(fences, arm)
        except Rejection as rejection:
            return rejection.error
        if submission.session and not submission.sequence:
            return _invalid(
                "the command has a session but no sequence number; sequence numbers start at 1"
            ).error
        if arm == "prepare" and not submission.session:
            return _invalid(
                "a prepare command requires a session, so that a retry does not prepare the "
                "transaction twice"
            ).error
        return None

    def check_txn_query(self, txn: Txn) -> None:
        if not is_read_only(txn):
            raise _invalid("a txn in a query may only read; send a txn that writes as a command")
        self._request(txn.ByteSize())
        self._txn_contents(txn)

    def _fences(self, encoded: bytes, arm: str | None) -> None:
        if arm not in FENCED_COMMANDS:
            raise _invalid(f"{arm} does not accept fences; omit them")
        if encoded == self._valid_fences:
            return
        fences = fences_in(encoded)
        if not fences:
            raise _invalid(
                f"the fences must be an encoded FenceList with at most {FENCES_MAX} fences and "
                f"{FENCES_BYTES_MAX} bytes; acquire further locks in 'with kvorum.unfenced():', "
                "and pass those that protect the write as holding="
            )
        for key, _ in fences:
            self._key(key)
        self._valid_fences = encoded

    # --- Checks by command ---

    def _put(self, put: Put, in_transaction: bool = False) -> None:
        key, value = put.key, put.value
        self._key(key, SEQUENTIAL_DIGITS if put.sequential else 0)
        _at_most(self._config.value_bytes_max, "value_bytes_max", len(value), "bytes of value")
        self._request(len(key) + len(value))
        if put.HasField("job"):
            if not (in_transaction and put.sequential and key == queue_of(key) + PAYLOAD):
                raise _invalid("only a transaction's sequential put of a payload can add a job")
            self._job(queue_of(key), put.job)
        if put.ignore_value and value:
            raise _invalid(
                "ignore_value cannot be combined with a value; omit the value to keep the "
                "current one"
            )
        # In a transaction, a TTL with `ignore_lease` applies only if the put creates the key.
        replaces_lease_with_ttl = put.ttl_ms != 0 and not in_transaction
        sets_lease = put.lease != 0 or replaces_lease_with_ttl
        if put.ignore_lease and sets_lease:
            raise _invalid(
                "ignore_lease cannot be combined with lease or ttl; omit them to keep the "
                "key's current lease"
            )
        if put.ttl_ms:
            self._ttl(put.ttl_ms)
            if put.lease:
                raise _invalid(
                    "a put cannot have both a lease and a ttl, because a ttl creates its own "
                    "lease; set either lease or ttl"
                )
        if put.sequential and (put.ignore_value or put.ignore_lease):
            raise _invalid("a sequential put creates a new key; omit ignore_value and ignore_lease")
        # Without a tag, the whole key is hashed, so the suffix would change its partition.
        if put.sequential and self._tokens is not None and tag_of(key) == key:
            raise _invalid(
                "the key of a sequential put must contain a hash tag such as {tag}, which "
                "determines its partition"
            )

    def _delete(self, delete: Delete, in_transaction: bool = False) -> None:
        key = delete.key
        self._key(key)
        if delete.finishes_job:
            if not (in_transaction and kind_of(key, queue_of(key)) == HELD):
                raise _invalid("only a transaction's delete of a claim can finish a job")
            self.check_queue(queue_of(key))
            if not is_id(key[-DIGITS:]):
                raise _invalid("the key of a claim must end with a job's id")

    def _delete_range(self, delete: DeleteRange) -> None:
        self._range(delete.key, delete.range_end)
        if not delete.range_end:
            _reject_reserved(delete.key)

    def _increment(self, increment: Increment, in_transaction: bool = False) -> None:
        self._key(increment.key)
        if increment.ttl_ms:
            if not in_transaction:
                raise _invalid("an increment accepts ttl_ms only in a transaction; omit it")
            self._ttl(increment.ttl_ms)
        bounded = increment.HasField("minimum") and increment.HasField("maximum")
        if bounded and increment.minimum > increment.maximum:
            raise _invalid(
                f"the increment's minimum ({increment.minimum}) is greater than its maximum "
                f"({increment.maximum})"
            )

    def _add_jobs(self, command: AddJobs) -> None:
        self._request(command.ByteSize())
        keys = command.keys[:]
        if keys and (len(keys) != len(command.values) or command.options.key or not all(keys)):
            raise _invalid("give either one key in the options, or a non-empty key for each value")
        self._job(command.queue, command.options, max(map(len, keys), default=0))
        for value in command.values[:]:
            _at_most(self._config.value_bytes_max, "value_bytes_max", len(value), "bytes of value")

    def _job(self, queue: bytes, options: JobOptions, key_bytes: int = 0) -> None:
        key_bytes = key_bytes or len(options.key)
        size = max(len(options.group), key_bytes)
        _at_most(NAME_BYTES_MAX, "a fixed number", size, "bytes of a job's group or key")
        self.check_queue(queue, size)
        if options.group and options.delay_ms:
            raise _invalid("a job of a group cannot be delayed; omit the delay or the group")
        if options.remember_ms and not key_bytes:
            raise _invalid("only a job with a key can be remembered; give a key")
        _check_duration(options.delay_ms)
        _check_duration(options.remember_ms)

    def _claim(self, claim: Claim) -> None:
        self.check_queue(claim.queue)
        if claim.lease <= 0:
            raise _invalid("the lease id of a claim must be positive")
        _at_most(NAME_BYTES_MAX, "a fixed number", len(claim.worker), "bytes of a worker's name")
        if not claim.withdraws:
            self._ttl(claim.ttl_ms)

    def _end_job(self, command: EndJob) -> None:
        self.check_queue(command.queue)
        if command.job <= 0 or command.lease <= 0:
            raise _invalid("the ids of the job and of its lease must be positive")
        _at_most(RECORD_BYTES_MAX, "a fixed number", len(command.error), "bytes of a job's error")
        _check_duration(command.delay_ms)
        if command.outcome not in OUTCOMES:
            raise Rejection(ErrorCode.MALFORMED, f"the outcome {command.outcome} is unknown")

    def _change_jobs(self, command: ChangeJobs) -> None:
        self.check_queue(command.queue)
        if min(command.first, command.last) < 0:
            raise _invalid("the ids of jobs must not be negative")
        if command.action not in ACTIONS or command.state not in STATES:
            raise Rejection(ErrorCode.MALFORMED, "the action or the state of the jobs is unknown")

    def check_wait(self, query: Query) -> None:
        if query.HasField("await_job"):
            self.check_queue(query.await_job.queue)
            return
        wanted = query.await_turn
        self._key(wanted.contender)
        # Permissions apply to the stem, and so cover `behind` too.
        stem = stem_of(wanted.contender)
        if not stem or queue_of(stem) or not is_id(wanted.contender[-DIGITS:]):
            raise _invalid("the contender must be a key of a lock, and end with its token")
        if not 1 <= len(wanted.behind) <= 2 or any(stem_of(one) != stem for one in wanted.behind):
            raise _invalid("behind must have one or two key prefixes of the contender's lock")
        for prefix in wanted.behind[:]:
            self._key(prefix)
        if not 1 <= wanted.capacity <= CAPACITY_MAX:
            raise _invalid(f"the capacity is {wanted.capacity}; it must be 1 to {CAPACITY_MAX}")

    def check_queue(self, queue: bytes, name_bytes: int = 0) -> None:
        """Validate the prefix of a queue, whose keys may contain a name of `name_bytes`."""
        # Without a tag, the queue's keys would be in different partitions.
        if not queue or queue_of(queue) != queue or tag_of(queue) == queue:
            raise _invalid("the queue must be given as its key prefix, which has a hash tag")
        self._key(queue, JOB_SUFFIX_BYTES + name_bytes)

    def _lease_grant(self, grant: LeaseGrant) -> None:
        if grant.lease < 0:
            raise _invalid("a lease id must be positive, or 0 to let the server choose one")
        self._ttl(grant.ttl_ms)

    def _lease_keep_alive(self, renewal: LeaseKeepAlive) -> None:
        _count_leases(renewal, self._config)

    def _txn(self, txn: Txn) -> None:
        self._request(txn.ByteSize())
        count_txn(txn, self._config)
        self._txn_contents(txn)
        # These calls raise Rejection if a branch could write a key twice.
        _written(txn.success[:])
        _written(txn.failure[:])

    def _txn_contents(self, txn: Txn) -> None:
        for compare in txn.compares[:]:
            self._compare(compare)
        for operation in txn.success[:] + txn.failure[:]:
            if operation.HasField("txn"):
                self._txn_contents(operation.txn)
            else:
                self._operation(operation)

    def _compare(self, compare: Compare) -> None:
        self._range(compare.key, compare.range_end)
        if compare.WhichOneof("target") is None:
            raise Rejection(
                ErrorCode.MALFORMED,
                (
                    "a compare has no target; set value, version, create_revision, mod_revision or "
                    "lease"
                ),
            )
        if compare.relation not in RELATIONS:
            raise Rejection(
                ErrorCode.MALFORMED,
                (
                    f"a compare has the unknown relation {compare.relation}; use EQUAL, NOT_EQUAL, "
                    "LESS or GREATER"
                ),
            )

    def _operation(self, operation: Operation) -> None:
        match operation.WhichOneof("operation"):
            case "put":
                self._put(operation.put)
            case "delete":
                self._delete(operation.delete)
            case "delete_range":
                self._delete_range(operation.delete_range)
            case "increment":
                self._increment(operation.increment)
            case "range":
                self._transaction_range(operation.range)
            case "lease_grant":
                self._lease_grant(operation.lease_grant)
            case "lease_keep_alive":
                self._lease_keep_alive(operation.lease_keep_alive)
            case "lease_revoke":
                _always_valid(operation.lease_revoke)
            case _:
                raise Rejection(ErrorCode.MALFORMED, "an operation of the transaction is empty")

    def _transaction_range(self, query: Range) -> None:
        self._range(query.key, query.range_end)
        if query.revision and query.range_end:
            raise _invalid(
                "a transaction can read only single keys at a past revision; read the range "
                "outside the transaction"
            )

    def _prepare_or_decide(self, command: Prepare | Decide) -> None:
        _identity(command.transaction)
        self._part(command.part)
        limit = self._config.transaction_keys_max
        _at_most(limit, "transaction_keys_max", len(command.participants), "participants")

    def _part(self, part: TransactionPart) -> None:
        self._request(part.ByteSize())
        _count_part(part, self._config.transaction_keys_max)
        for read in part.reads[:]:
            self._range(read.key, b"")
        for scan in part.scans[:]:
            self._range(scan.key, scan.range_end)
        written: set[bytes] = set()
        for operation in part.writes[:]:
            match operation.WhichOneof("operation"):
                case "put":
                    keys = [operation.put.key]
                    self._transaction_put(operation.put)
                    if operation.put.sequential:  # each one creates a different key
                        continue
                case "delete":
                    self._delete(operation.delete, in_transaction=True)
                    keys = deleted_keys(operation.delete)
                case "increment":
                    keys = [operation.increment.key]
                    self._increment(operation.increment, in_transaction=True)
                case _:
                    raise _unsupported_write()
            if not written.isdisjoint(keys):
                raise duplicate_key()
            written.update(keys)

    def _transaction_put(self, put: Put) -> None:
        self._put(put, in_transaction=True)
        if put.previous or put.ignore_value:
            raise _invalid("a put in a transaction cannot have previous or ignore_value; omit them")
        if put.sequential and (put.lease or put.ttl_ms):
            raise _invalid("a sequential put in a transaction cannot expire; omit lease and ttl")

    # --- Shared ---

    def _key(self, key: bytes, more_bytes: int = 0) -> None:
        """Raise Rejection unless `key` may be written. `more_bytes` is the size of the suffix that
        a sequential put appends.
        """
        if not key:
            raise _invalid("the key is empty")
        if key.startswith(RESERVED):
            _reject_reserved(key)
        if self._tokens is not None:
            check_token(key, self._tokens)
        size = len(key) + more_bytes
        _at_most(self._config.key_bytes_max, "key_bytes_max", size, "bytes of key")

    def _ttl(self, ttl_ms: int) -> None:
        shortest, longest = self._config.lease_ttl_ms_min, self._config.lease_ttl_ms_max
        if not shortest <= ttl_ms <= longest:
            raise Rejection(
                ErrorCode.LIMIT_EXCEEDED,
                f"a ttl of {ttl_ms} ms is not between lease_ttl_ms_min ({shortest}) and "
                f"lease_ttl_ms_max ({longest})",
                rule="lease_ttl_ms_max",
            )

    def _range(self, key: bytes, range_end: bytes) -> None:
        """Raise Rejection unless [`key`, `range_end`) is a valid key range. Both bounds may exceed
        the key size limit by one byte, because the successor of a key is that key plus a zero byte.
        """
        if not key and not range_end:
            raise _invalid("the key is empty")
        if not range_end and self._tokens is not None:
            check_token(key, self._tokens)
        longest = max(len(key), len(range_end)) - 1
        _at_most(self._config.key_bytes_max, "key_bytes_max", longest, "bytes of key")

    def _request(self, size: int) -> None:
        limit = self._config.request_bytes_max
        _at_most(limit, "request_bytes_max", size, "bytes of request")


def _check_duration(duration_ms: int) -> None:
    if duration_ms > DELAY_MS_MAX:
        raise _invalid(f"the duration of {duration_ms} ms exceeds {DELAY_MS_MAX} ms")


def check_command_lengths(submission: Submission, config: Config) -> Error | None:
    """Return an error if a list in `submission` is too long.

    Call this before iterating over the lists, because a huge list would stall the node.
    """
    arm = submission.WhichOneof("command")
    try:
        if arm == "txn":
            count_txn(submission.txn, config)
        elif arm in ("prepare", "decide"):
            _count_part(getattr(submission, arm).part, config.transaction_keys_max)
        elif arm == "add_jobs":
            jobs = max(len(submission.add_jobs.values), len(submission.add_jobs.keys))
            _at_most(ADDED_JOBS_MAX, "a fixed number", jobs, "jobs")
        elif arm == "lease_keep_alive":
            _count_leases(submission.lease_keep_alive, config)
        elif arm in ("add_user", "change_role"):
            for field, value in getattr(submission, arm).ListFields():
                if isinstance(value, MutableSequence):
                    _at_most(USERS_MAX, "a fixed number", len(value), f"entries in {field.name}")
    except Rejection as rejection:
        return rejection.error
    return None


def check_query_lengths(query: Query, config: Config) -> Error | None:
    """Like ``check_command_lengths``, for a query."""
    arm = query.WhichOneof("query")
    try:
        if arm == "txn":
            count_txn(query.txn, config)
        elif arm in ("validate", "reserve"):
            tolerated = QUERY_KEYS_MAX + min(len(query.validate.part.reads), VALIDATED_READS_MAX)
            _count_part(getattr(query, arm).part, config.transaction_keys_max, tolerated)
    except Rejection as rejection:
        return rejection.error
    return None


def count_txn(
    txn: Txn | TxnRequest, config: Config, count: int = 0, used: int = 0, depth: int = 1
) -> int:
    """Return `count` plus the compares and operations in `txn` and its nested txns. Raise Rejection
    as soon as they exceed a limit. Only the recursive calls pass `count`, `used` and `depth`.
    """
    limit = config.transaction_operations_max
    _at_most(config.transaction_depth_max, "transaction_depth_max", depth, "nested levels")
    # Two limits apply. `used` adds up the longest list of this txn and of each txn that
    # encloses it. `count` adds up all lists of all txns in the command.
    lengths = len(txn.compares), len(txn.success), len(txn.failure)
    used += max(lengths)
    count += sum(lengths)
    _at_most(limit, "transaction_operations_max", used, "operations or compares")
    # Without a total, sibling txns could multiply to a command that stalls the node.
    _at_most(
        TXN_TOTAL_FACTOR * limit,
        f"{TXN_TOTAL_FACTOR} times transaction_operations_max",
        count,
        "operations and compares in all nested txns",
    )
    for operation in txn.success[:] + txn.failure[:]:
        if operation.HasField("txn"):
            count = count_txn(operation.txn, config, count, used, depth + 1)
    return count


def _count_part(part: TransactionPart, limit: int, tolerated: int = 0) -> None:
    """Raise Rejection if `part` has more keys and ranges than both `limit` and `tolerated`."""
    count = len(part.reads) + len(part.scans) + len(part.writes)
    if count > tolerated:
        _at_most(limit, "transaction_keys_max", count, "keys and ranges")
    # Reject a txn among the writes early. Otherwise the permission check would iterate over its
    # operations, whose number is not limited here.
    if any(write.HasField("txn") for write in part.writes[:]):
        raise _unsupported_write()


def _unsupported_write() -> Rejection:
    return Rejection(
        ErrorCode.MALFORMED, "a transaction can write only with put, delete and increment"
    )


def _count_leases(renewal: LeaseKeepAlive, config: Config) -> None:
    _at_most(config.lease_keep_alives_max, "lease_keep_alives_max", len(renewal.leases), "leases")


def _always_valid(_: object) -> None:
    """Accept a command that needs no validation."""


def _reject_internal(_: object) -> None:
    raise _invalid("this command is internal: only cluster nodes may send it, not clients")


def _check_transaction_id(command: PreCommit | Recover) -> None:
    _identity(command.transaction)


def _identity(transaction: TransactionId) -> None:
    if len(transaction.number) != TRANSACTION_NUMBER_BYTES:
        raise Rejection(
            ErrorCode.MALFORMED,
            (
                f"a transaction number must have {TRANSACTION_NUMBER_BYTES} bytes, not "
                f"{len(transaction.number)}"
            ),
        )


def _reject_reserved(key: bytes) -> None:
    if key.startswith(RESERVED) and not key[1:2].isalpha():
        raise _invalid("keys that begin with a zero byte are reserved")


def _reject_unknown(arm: str | None) -> None:
    if arm in CATALOG_COMMANDS:
        raise _invalid(
            f"the command {arm} changes cluster metadata and must be sent to group 0, but was sent "
            "to a data partition"
        )
    raise Rejection(
        ErrorCode.MALFORMED,
        "the request contains no command, or one that this node's release does not support",
    )


def _invalid(message: str) -> Rejection:
    return Rejection(ErrorCode.INVALID_REQUEST, message)


def _at_most(limit: int, option: str, found: int, what: str) -> None:
    if found > limit:
        raise Rejection(
            ErrorCode.LIMIT_EXCEEDED,
            f"the request is too large: it has {found} {what}, but the server's configuration "
            f"allows at most {option} ({limit})",
            # The last word is the option's name, as in "8 times transaction_operations_max".
            rule=option.rpartition(" ")[2],
        )


# --- Duplicate writes ---

_Keys = tuple[bytes, bytes]
"""The lowest and highest key that one put may write. They differ only for a sequential put."""

_Ranges = list[tuple[bytes, bytes]]


def _written(branch: Iterable[Operation]) -> tuple[set[_Keys], _Ranges]:
    """Return the keys that a txn branch may put, and the ranges that it may delete.

    Raises Rejection if the branch could write a key twice.
    """
    deleted: _Ranges = []
    for operation in branch:
        if operation.HasField("delete"):
            deleted.append((operation.delete.key, b""))
        elif operation.HasField("delete_range"):
            deleted.append((operation.delete_range.key, operation.delete_range.range_end))
    put: set[_Keys] = set()
    for operation in branch:
        if not operation.HasField("txn"):
            continue
        # Only one branch of a nested txn runs, so its two branches may write the same key.
        keys_then, ranges_then = _written(operation.txn.success)
        keys_else, ranges_else = _written(operation.txn.failure)
        ranges = ranges_then + ranges_else
        if any(_overlaps(start, end, keys) for start, end in ranges for keys in put):
            raise duplicate_key()
        for keys in keys_then | keys_else:
            _add(put, keys, deleted)
        deleted += ranges
    for operation in branch:
        if operation.HasField("put"):
            _add(put, _keys_of(operation.put), deleted)
        elif operation.HasField("increment"):
            _add(put, (operation.increment.key, operation.increment.key), deleted)
    return put, deleted


def _keys_of(put: Put) -> _Keys:
    if put.sequential:
        return put.key + b"0" * SEQUENTIAL_DIGITS, put.key + b"f" * SEQUENTIAL_DIGITS
    return put.key, put.key


def _add(put: set[_Keys], keys: _Keys, deleted: _Ranges) -> None:
    if keys in put or any(_overlaps(start, end, keys) for start, end in deleted):
        raise duplicate_key()
    put.add(keys)


def _overlaps(start: bytes, range_end: bytes, keys: _Keys) -> bool:
    first, last = keys
    if not range_end:
        return first <= start <= last
    return start <= last and (range_end == TO_THE_END or first < range_end)
