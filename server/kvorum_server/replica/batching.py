"""Admission: what a leader does with the commands of a client before they may enter the log.

Each command is parsed once, here. The leader keeps the object for its own apply and puts the
client's bytes into the entry as they are: encoded batches concatenate (see ``command.proto``).
What does not parse, what has fields that its feature level does not define, and what breaks a
limit is refused here with a typed error and never reaches the log, where it would have to be
dealt with on every replica for ever.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from google.protobuf.message import DecodeError

from kvorum_proto.command_pb2 import (
    BUSY,
    DISK_FULL,
    INVALID_REQUEST,
    MALFORMED,
    UNAVAILABLE,
    CommandBatch,
    Error,
    ErrorCode,
    Result,
    Submission,
    Txn,
)
from kvorum_proto.wire.transaction_ids import RESERVATION_LEVEL
from kvorum_server.auth.accounts import FIRST_LEVEL as USERS_LEVEL
from kvorum_server.auth.authorizer import Authorizer
from kvorum_server.auth.user_limits import LIMITS_LEVEL
from kvorum_server.config import Config
from kvorum_server.kv.locks import locked
from kvorum_server.kv.request_ids import FIRST_LEVEL as REQUEST_IDS_LEVEL
from kvorum_server.state_machine import StateMachine

FREEING_COMMANDS = frozenset(
    {
        "delete",
        "delete_range",
        "compact",
        "session_open",
        "session_close",
        "lease_revoke",
        "lease_keep_alive",
        "recover",
        "pre_commit",
        "confirm",
        "drop",
        "finish",
        "settle",
        "forget",
    }
)
"""What a node with a full disk still admits: commands that free space, the session of a new client
that wants to, keep-alives, because nobody shall lose a lease for want of space, and what ends
transactions."""

NODE_COMMANDS = frozenset({"finish", "drop", "set_token_key"})
"""What nodes ask of each other's groups and no client may."""

DRAIN_MS = 250
"""About how long a node takes to serve all that it holds when it holds as much as it may."""

RETRY_MS_MIN, RETRY_MS_MAX = 20, 2000


@dataclass(slots=True)
class Batch:
    """The commands that become one entry, and who waits for which of them."""

    submissions: list[Submission] = field(default_factory=list)
    operations: list[str] = field(default_factory=list)
    """What each of them is, as the schema names it."""
    takers: list[tuple[int, list[int]]] = field(default_factory=list)
    """(connection, ids) in the order of the submissions."""
    encoded: list[bytes] = field(default_factory=list)
    size: int = 0
    weight: int = 0
    arrived_at: float = 0.0
    taken_at: float = 0.0
    """Moment of the turn that made the entry, see ``Outbox``."""

    def payload(self) -> bytes:
        """The payload of the entry."""
        return b"".join(self.encoded)


@dataclass(slots=True)
class Admitted:
    """The outcome of admission: what may be proposed, and a typed refusal for each of the rest."""

    submissions: list[Submission]
    ids: list[int]
    encoded: bytes
    refused_ids: list[int] = field(default_factory=list)
    refusals: list[bytes] = field(default_factory=list)


def error_result(code: ErrorCode, message: str, **details: str | int) -> bytes:
    """An encoded Result that says why a request was refused."""
    error = Error(code=code, message=message, **details)  # type: ignore[arg-type]
    return Result(error=error).SerializeToString()


def retry_after_ms(backlog: float) -> int:
    """When who is refused should come back: about when the backlog is worked off.

    ``backlog`` is what has to be done first, in units of what a node holds at most.

    >>> [retry_after_ms(backlog) for backlog in (0.0, 0.5, 1.0, 3.0, 1000.0)]
    [20, 125, 250, 750, 2000]
    """
    return max(RETRY_MS_MIN, min(RETRY_MS_MAX, int(DRAIN_MS * backlog)))


def busy_result(pause_ms: int) -> bytes:
    """An encoded Result: nothing was done, try again after a while."""
    return error_result(
        BUSY, "the node has too much to do; try again shortly", retry_after_ms=pause_ms
    )


def admit(
    commands: bytes,
    ids: tuple[int, ...],
    machine: StateMachine,
    shortage: str,
    *,
    level: int,
    log_time: int = 0,
    of_node: bool = False,
    judge: Authorizer | None = None,
) -> Admitted:
    """Parses and judges an encoded CommandBatch with one id per submission.

    ``level``: the feature level of the entry that they may become. ``shortage``: why only what
    frees disk space is taken. ``of_node``: another node asks, not a client. ``judge`` knows the
    rights of the user who asks, if they count.
    """
    try:
        batch = CommandBatch.FromString(commands)
    except DecodeError:
        return _all_malformed(ids, "the commands are no encoded CommandBatch")
    submissions = batch.submissions[:]
    if len(submissions) != len(ids):
        return _all_malformed(ids, f"{len(submissions)} commands came with {len(ids)} ids")
    if level >= USERS_LEVEL and _sign(submissions, judge, level):
        commands = CommandBatch(submissions=submissions).SerializeToString()
    refusals: dict[int, bytes] = {}
    batch.DiscardUnknownFields()
    # The same as what came: nothing was dropped. Else it was, or somebody encodes otherwise.
    is_ours = batch.SerializeToString() == commands
    if not is_ours and _has_unknown_fields(CommandBatch.FromString(commands)):
        for position, submission in enumerate(CommandBatch.FromString(commands).submissions):
            if _has_unknown_fields(submission):
                refusals[position] = error_result(
                    MALFORMED,
                    "the command has fields that this cluster's feature level does not define; "
                    "use a client of the cluster's version",
                )
        if not refusals:
            return _all_malformed(ids, "the batch has fields that are not defined")
    yielding = machine.must_yield(submissions, log_time)
    if yielding and level >= RESERVATION_LEVEL:
        commands = _mark_yielding(submissions, yielding)
    elif yielding:
        refusals = _reject_prepares(submissions, yielding) | refusals
    for position, submission in enumerate(submissions):
        error = None if judge is None else judge.command(submission)
        if error is None and not (of_node and submission.WhichOneof("command") in NODE_COMMANDS):
            error = machine.admit(submission) or _refuse_request_id(submission, level)
        if error is not None:
            refusals.setdefault(position, Result(error=error).SerializeToString())
        elif judge is not None and (opened := judge.unstored_session(submission)):
            refusals.setdefault(position, opened)  # answered here, without a log entry
        elif shortage and submission.WhichOneof("command") not in FREEING_COMMANDS:
            remedy = "delete keys or compact, or add disk space"
            refusals.setdefault(position, error_result(DISK_FULL, f"{shortage}; {remedy}"))
    if not refusals:
        return Admitted(submissions, list(ids), commands)
    return _without(submissions, ids, refusals)


def _mark_yielding(submissions: list[Submission], positions: list[int]) -> bytes:
    """Set ``must_yield`` at ``positions``, and return the encoded batch.

    The commands are rejected at apply and not here, because only apply knows whether a command is a
    retry of one that has already taken effect.
    """
    for position in positions:
        submissions[position].must_yield = True
    return CommandBatch(submissions=submissions).SerializeToString()


def _reject_prepares(submissions: list[Submission], positions: list[int]) -> dict[int, bytes]:
    """Return LOCKED for each prepare at ``positions``. Below level 5 nothing else can yield."""
    result = locked().result().SerializeToString()
    return {index: result for index in positions if submissions[index].HasField("prepare")}


def _sign(submissions: Iterable[Submission], judge: Authorizer | None, level: int) -> bool:
    """Give each command its user and that user's limits, and remove the leases that the user must
    not renew. Return whether any command was changed.
    """
    has_changed = False
    for submission in submissions:
        number = 0 if judge is None else judge.signature(submission)
        if submission.principal != number:
            submission.principal = number
            has_changed = True
        if judge is None:
            continue
        if submission.HasField("lease_keep_alive"):
            has_changed |= judge.strike_lost_leases(submission)
        has_changed |= judge.drop_session(submission)
        if level >= LIMITS_LEVEL:
            has_changed |= judge.set_limits(submission)
    return has_changed


def _refuse_request_id(submission: Submission, level: int) -> Error | None:
    if level >= REQUEST_IDS_LEVEL or submission.session or not submission.HasField("request"):
        return None
    return Error(
        code=UNAVAILABLE,
        message=f"request ids need feature level {REQUEST_IDS_LEVEL}, this node knows of {level}: "
        f"kvorum cluster level {REQUEST_IDS_LEVEL}",
    )


def only_renewals(admitted: Admitted) -> Admitted:
    """What is left of commands that came as urgent: nobody else may jump the line."""
    if all(one.WhichOneof("command") == "lease_keep_alive" for one in admitted.submissions):
        return admitted
    refusal = error_result(INVALID_REQUEST, "only LeaseKeepAlive may be urgent")
    ids = admitted.ids + admitted.refused_ids
    refusals = [refusal] * len(admitted.ids) + admitted.refusals
    return Admitted([], [], b"", ids, refusals)


def _has_unknown_fields(message: CommandBatch | Submission) -> bool:
    """Whether anything in the message, however deep, is not in our schema; drops it if so."""
    size = message.ByteSize()
    message.DiscardUnknownFields()
    return bool(message.ByteSize() != size)


def _all_malformed(ids: tuple[int, ...], reason: str) -> Admitted:
    refusal = error_result(MALFORMED, reason)
    return Admitted([], [], b"", list(ids), [refusal] * len(ids))


def _without(
    submissions: list[Submission], ids: tuple[int, ...], refusals: dict[int, bytes]
) -> Admitted:
    kept = [position for position in range(len(ids)) if position not in refusals]
    kept_submissions = [submissions[position] for position in kept]
    encoded = CommandBatch(submissions=kept_submissions).SerializeToString()
    return Admitted(
        kept_submissions,
        [ids[position] for position in kept],
        encoded,
        [ids[position] for position in refusals],
        list(refusals.values()),
    )


class Batcher:
    """Packs the admitted commands of a turn into as few entries as the limits allow.

    An entry is applied in one piece, on every replica, while heartbeats wait. So it is not only
    the number of commands and bytes that has a limit but also their *weight*: a command that may
    touch a thousand keys counts as a thousand. ``lease_keys`` tells how many keys a lease has.
    """

    def __init__(self, config: Config, lease_keys: Callable[[int], int]) -> None:
        self._commands_max = config.entry_commands_max
        self._bytes_max = config.entry_bytes_max
        self._range_weight = config.range_keys_max
        self._lease_keys = lease_keys
        self.batches: list[Batch] = []

    def add(self, connection: int, admitted: Admitted) -> None:
        """Queues admitted commands behind those that came before."""
        if not admitted.submissions:
            return
        submissions = admitted.submissions
        operations = [submission.WhichOneof("command") or "" for submission in submissions]
        weight = len(submissions)
        if operations.count("put") != weight:
            weight = sum(map(self._weight, operations, submissions))
        self._add(connection, admitted, operations, weight)

    def _add(self, connection: int, admitted: Admitted, operations: list[str], weight: int) -> None:
        is_large = weight > self._commands_max or len(admitted.encoded) > self._bytes_max
        if is_large and len(admitted.submissions) > 1:
            self._add_in_parts(connection, admitted)
            return
        batch = self._batch_with_room(weight, len(admitted.encoded))
        batch.submissions += admitted.submissions
        batch.operations += operations
        batch.takers.append((connection, admitted.ids))
        batch.encoded.append(admitted.encoded)
        batch.size += len(admitted.encoded)
        batch.weight += weight

    def _batch_with_room(self, weight: int, size: int) -> Batch:
        if self.batches:
            batch = self.batches[-1]
            has_room = batch.weight + weight <= self._commands_max
            if has_room and batch.size + size <= self._bytes_max:
                return batch
        self.batches.append(Batch())
        return self.batches[-1]

    def _add_in_parts(self, connection: int, admitted: Admitted) -> None:
        for submission, request in zip(admitted.submissions, admitted.ids, strict=True):
            encoded = CommandBatch(submissions=[submission]).SerializeToString()
            self.add(connection, Admitted([submission], [request], encoded))

    def _weight(self, operation: str, submission: Submission) -> int:
        """About how many keys a command touches at most, in units of a put."""
        match operation:
            case "put":
                return 1
            case "txn":
                return self._weight_of_txn(submission.txn)
            case "lease_revoke":
                return 1 + self._lease_keys(submission.lease_revoke.lease)
            case "delete_range" | "lease_expire":
                return self._range_weight
            case "lease_keep_alive":
                return max(1, len(submission.lease_keep_alive.leases))
            case _:
                return 1

    def _weight_of_txn(self, txn: Txn) -> int:
        """The operations of both branches, and what they touch beyond a key each: all ranges share
        what one may touch.
        """
        weight = 1 + len(txn.compares) + len(txn.success) + len(txn.failure)
        touched = sum(self._range_weight for compare in txn.compares if compare.range_end)
        for branch in (txn.success, txn.failure):
            for operation in branch:
                match operation.WhichOneof("operation"):
                    case "txn":
                        weight += self._weight_of_txn(operation.txn)
                    case "lease_keep_alive":
                        weight += len(operation.lease_keep_alive.leases)
                    case "lease_revoke":
                        touched += self._lease_keys(operation.lease_revoke.lease)
                    case "range" if operation.range.range_end:
                        query = operation.range
                        touched += (not query.count_only and query.limit) or self._range_weight
                    case "delete_range" if operation.delete_range.range_end:
                        touched += self._range_weight
        return weight + min(touched, self._range_weight)

    def take(self) -> list[Batch]:
        """The batches of this turn; the next turn starts empty."""
        batches, self.batches = self.batches, []
        return batches
