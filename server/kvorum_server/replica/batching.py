"""Validates client commands on the leader, and batches them into log entries.

The leader parses each command here, and reuses the parsed object when it applies the entry.
Concatenated CommandBatch messages form a valid CommandBatch, so the entry is built by joining the
bytes that the clients sent. A client's bytes are replaced only if one of its commands is changed or
rejected, or if its batch must be split.

A command is rejected with a typed error if it is malformed, exceeds a limit, or has fields that the
cluster does not support yet. Such a command never reaches the log, where every replica would have
to handle it.
"""

from collections.abc import Callable, Iterable
from typing import Final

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
)
from kvorum_proto.levels import (
    EXPIRING_KEYS_LEVEL,
    FENCED_COMMANDS_LEVEL,
    REQUEST_IDS_LEVEL,
    RESERVATION_LEVEL,
    RETRYING_QUEUES_LEVEL,
    TIMELINE_LEVEL,
    USER_LIMITS_LEVEL,
    USERS_LEVEL,
    WRITE_OPTIONS_LEVEL,
)
from kvorum_proto.wire.rules import STORAGE_QUOTA
from kvorum_proto.wire.txns import has_shared_appends, has_write_options
from kvorum_server.auth.authorizer import Authorizer
from kvorum_server.config import Config
from kvorum_server.kv.commands.admission import check_command_lengths
from kvorum_server.kv.commands.locks import locked
from kvorum_server.kv.commands.space_admission import needs_space
from kvorum_server.kv.commands.ttl_pacing import TtlPacing
from kvorum_server.replica.weights import Weights
from kvorum_server.state_machine import StateMachine

NODE_COMMANDS = frozenset({"finish", "drop", "set_token_key", "record_backup", "renew_tokens"})
"""Internal commands that only other nodes may send."""

SMALL_BATCH_BYTES: Final = 16 << 10
"""A larger batch has the lengths of its lists checked before it is authorized, because authorizing
an oversized command could block the node.
"""

DRAIN_MS: Final = 250
"""An estimate of the time that a node needs to process a full request queue."""

RETRY_MS_MIN, RETRY_MS_MAX = 20, 2000

WORK_RANGE_DIVISOR: Final = 8
"""Most ranges are small. If admission assumed the largest size, only a few range deletes could be
in flight, which would limit their rate on a slow disk or network.
"""


class Batch:
    """The commands that go into one log entry, and the clients that wait for their results."""

    def __init__(self) -> None:
        self.submissions: list[Submission] = []
        self.operations: list[str] = []
        """The type of each command, such as ``"put"``."""
        self.clients: list[tuple[int, list[int]]] = []
        """(connection, request ids) of the senders, in the order of the commands."""
        self.replied: set[int] = set()
        """The indexes in ``submissions`` of the lease renewals that got their reply before the
        entry was applied.
        """
        self.encoded: list[bytes] = []
        self.size = self.weight = 0
        """The encoded bytes and the estimated cost of the commands (see ``Batcher``)."""
        self.work = 0
        """The work that counts toward the leader's limit (see ``admission_queue.py``)."""
        self.work_in_log = 0
        """The unapplied ``work`` in the log when this entry was appended, including its own."""
        self.arrived_at = self.taken_at = 0.0
        """When the first command arrived and when the entry was created."""

    def payload(self, prefix: bytes = b"") -> bytes:
        return b"".join([prefix, *self.encoded])


class Admitted:
    """The accepted commands of a client's batch, and an encoded error for each rejected one."""

    def __init__(
        self,
        submissions: list[Submission],
        ids: list[int],
        encoded: bytes,
        rejected_ids: list[int] | None = None,
        rejections: list[bytes] | None = None,
    ) -> None:
        self.submissions = submissions
        self.ids = ids
        self.encoded = encoded
        self.rejected_ids = rejected_ids or []
        self.rejections = rejections or []


def error_result(code: ErrorCode, message: str, **details: str | int) -> bytes:
    error = Error(code=code, message=message, **details)  # type: ignore[arg-type]
    return Result(error=error).SerializeToString()


def retry_after_ms(backlog: float) -> int:
    """Return the retry delay after BUSY, which is about the time that the node needs for its queued
    work. `backlog` is that work as a multiple of the queue limit.

    >>> [retry_after_ms(backlog) for backlog in (0.0, 0.5, 1.0, 3.0, 1000.0)]
    [20, 125, 250, 750, 2000]
    """
    return max(RETRY_MS_MIN, min(RETRY_MS_MAX, int(DRAIN_MS * backlog)))


def busy_result(pause_ms: int) -> bytes:
    return error_result(BUSY, "the node is overloaded; try again shortly", retry_after_ms=pause_ms)


def admit(
    commands: bytes,
    ids: tuple[int, ...],
    machine: StateMachine,
    disk_full_reason: str | None,
    *,
    config: Config,
    level: int,
    log_time: int = 0,
    from_node: bool = False,
    is_quota_only: bool = False,
    authorizer: Authorizer | None = None,
) -> Admitted:
    """Parse and validate the encoded CommandBatch `commands`.

    Args:
        ids: The request id of each command.
        disk_full_reason: If set, commands that need space are rejected with this message.
        level: The cluster's feature level.
        from_node: Whether the sender is another node instead of a client.
        is_quota_only: Whether `disk_full_reason` is the quota rather than a full disk. The writes
            that drain a queue are then accepted.
        authorizer: Checks the requesting user's permissions, if auth is enabled.
    """
    try:
        batch = CommandBatch.FromString(commands)
    except DecodeError:
        return _all_malformed(ids, "the commands are not a valid encoded CommandBatch")
    if len(batch.submissions) != len(ids):
        return _all_malformed(
            ids,
            f"the batch has {len(batch.submissions)} commands but {len(ids)} request ids",
        )
    submissions = batch.submissions[:]
    rejections = _clear_oversized(submissions, config) if len(commands) > SMALL_BATCH_BYTES else {}
    if rejections:
        commands = batch.SerializeToString()
    if level >= USERS_LEVEL and _add_user(submissions, authorizer, level):
        commands = CommandBatch(submissions=submissions).SerializeToString()
    batch.DiscardUnknownFields()
    # Identical bytes prove that there were no unknown fields. Otherwise there may have been some,
    # or the client merely encodes differently.
    is_unchanged = batch.SerializeToString() == commands
    if not is_unchanged and _has_unknown_fields(CommandBatch.FromString(commands)):
        rejections |= _reject_unknown_fields(commands)
        # If no command has unknown fields, they are in the CommandBatch itself.
        if not rejections:
            return _all_malformed(
                ids, "the CommandBatch has unknown fields; use a client of the cluster's version"
            )
    yielding = machine.must_yield(submissions, log_time)
    if yielding and level >= RESERVATION_LEVEL:
        commands = _mark_yielding(submissions, yielding)
    elif yielding:
        rejections = _reject_prepares(submissions, yielding) | rejections
    for position, submission in enumerate(submissions):
        if position in rejections and not submission.HasField("command"):
            continue  # already rejected, and nothing is left to authorize
        error = None if authorizer is None else authorizer.command(submission)
        # `machine.admit` would reject an internal command, because clients must not send one.
        if error is None and not (from_node and submission.WhichOneof("command") in NODE_COMMANDS):
            error = machine.admit(submission) or _check_level(submission, level)
        if error is not None:
            rejections.setdefault(position, Result(error=error).SerializeToString())
        elif authorizer is not None and (opened := authorizer.unstored_session(submission)):
            rejections.setdefault(position, opened)  # the result is returned without a log entry
        elif disk_full_reason and needs_space(submission, is_quota_only):
            rule = STORAGE_QUOTA if is_quota_only else ""
            rejections.setdefault(position, error_result(DISK_FULL, disk_full_reason, rule=rule))
    if not rejections:
        return Admitted(submissions, list(ids), commands)
    return _without(submissions, ids, rejections)


def _clear_oversized(submissions: list[Submission], config: Config) -> dict[int, bytes]:
    """Empty the commands whose lists are too long, and return their errors by position."""
    rejections: dict[int, bytes] = {}
    for position, submission in enumerate(submissions):
        error = check_command_lengths(submission, config)
        if error is not None:
            rejections[position] = Result(error=error).SerializeToString()
            submission.Clear()
    return rejections


def _reject_unknown_fields(commands: bytes) -> dict[int, bytes]:
    """Return an encoded error, by position, for each command with unknown fields."""
    error = error_result(
        MALFORMED,
        "the command has fields that this cluster does not support at its current "
        "feature level; use a client of the cluster's version, or upgrade the "
        "cluster and raise its level with 'kvorum cluster level'",
    )
    submissions = CommandBatch.FromString(commands).submissions
    return {
        index: error
        for index, submission in enumerate(submissions)
        if _has_unknown_fields(submission)
    }


def _mark_yielding(submissions: list[Submission], positions: list[int]) -> bytes:
    """Set ``must_yield`` on the commands at `positions`, and return the encoded batch.

    They fail as LOCKED when applied, so they cannot overtake requests that wait for their keys.
    """
    # These commands cannot be rejected now. One of them may be a retry of a command that has
    # already taken effect, and must then get the original result. That is known only at apply time.
    for position in positions:
        submissions[position].must_yield = True
    return CommandBatch(submissions=submissions).SerializeToString()


def _reject_prepares(submissions: list[Submission], positions: list[int]) -> dict[int, bytes]:
    """Return an encoded LOCKED error, by position, for each Prepare at `positions`."""
    # This is the fallback for feature levels below RESERVATION_LEVEL, which ignore the `must_yield`
    # flag. At those levels, only Prepare commands give way to earlier requests.
    result = locked().result().SerializeToString()
    return {index: result for index in positions if submissions[index].HasField("prepare")}


def _add_user(submissions: Iterable[Submission], authorizer: Authorizer | None, level: int) -> bool:
    """Adapt each command to its user: set the user's id and limits, and clear the lease ids and the
    session id that the user cannot use. Return whether any command was modified.
    """
    has_changed = False
    for submission in submissions:
        number = 0 if authorizer is None else authorizer.user_to_log(submission)
        if submission.principal != number:
            submission.principal = number
            has_changed = True
        if authorizer is None:
            continue
        if submission.HasField("lease_keep_alive"):
            # Replace the id of each lease that the user may not renew with 0.
            has_changed |= authorizer.mask_forbidden_leases(submission)
        elif level >= TIMELINE_LEVEL and submission.HasField("lease_revoke"):
            authorizer.set_author(submission)
            has_changed = True
        has_changed |= authorizer.drop_session(submission)
        if level >= USER_LIMITS_LEVEL:
            has_changed |= authorizer.set_limits(submission)
    return has_changed


def _check_level(submission: Submission, level: int) -> Error | None:
    """Return an error if `submission` needs a feature level above `level`."""
    if level < REQUEST_IDS_LEVEL and not submission.session and submission.HasField("request"):
        return _needs_level("request ids", REQUEST_IDS_LEVEL, level)
    if level < EXPIRING_KEYS_LEVEL and submission.remove_user.keep_leases:
        return _needs_level("the kept keys of a removed user", EXPIRING_KEYS_LEVEL, level)
    if level < FENCED_COMMANDS_LEVEL and submission.HasField("within"):
        return _needs_level("fenced commands", FENCED_COMMANDS_LEVEL, level)
    # None of the checks below requires a higher level than this one.
    if level >= RETRYING_QUEUES_LEVEL:
        return None
    part = submission.prepare.part if submission.HasField("prepare") else submission.decide.part
    if level < WRITE_OPTIONS_LEVEL and has_write_options(part):
        return _needs_level("TTLs, leases and jobs in transactions", WRITE_OPTIONS_LEVEL, level)
    if has_shared_appends(part):
        return _needs_level("shared appends", RETRYING_QUEUES_LEVEL, level)
    return None


def _needs_level(features: str, needed: int, level: int) -> Error:
    return Error(
        code=UNAVAILABLE,
        message=f"{features} need feature level {needed}, the cluster is at {level}; "
        f"run 'kvorum cluster level {needed}'",
    )


def only_renewals(admitted: Admitted) -> Admitted:
    """Return `admitted` unchanged if it only renews leases, or else reject all its commands.

    A batch that its client marks as urgent has higher overload limits, which only renewals may use.
    """
    if all(
        submission.WhichOneof("command") == "lease_keep_alive"
        for submission in admitted.submissions
    ):
        return admitted
    rejection = error_result(
        INVALID_REQUEST,
        "a batch marked as urgent may contain only LeaseKeepAlive commands; send other commands in "
        "a normal batch",
    )
    ids = admitted.ids + admitted.rejected_ids
    rejections = [rejection] * len(admitted.ids) + admitted.rejections
    return Admitted([], [], b"", ids, rejections)


def paced(admitted: Admitted, pacing: TtlPacing, connection: int) -> Admitted:
    """Return `admitted` without the commands that `pacing` rejects because keys with a TTL are
    written faster than they expire.
    """
    rejections: dict[int, bytes] = {}
    for position, submission in enumerate(admitted.submissions):
        error = pacing.admit(submission, connection)
        if error is not None:
            rejections[position] = Result(error=error).SerializeToString()
    if not rejections:
        return admitted
    rest = _without(admitted.submissions, tuple(admitted.ids), rejections)
    rest.rejected_ids += admitted.rejected_ids
    rest.rejections += admitted.rejections
    return rest


def _has_unknown_fields(message: CommandBatch | Submission) -> bool:
    """Remove the unknown protobuf fields from `message`, and return whether there were any."""
    size = message.ByteSize()
    message.DiscardUnknownFields()
    return bool(message.ByteSize() != size)


def _all_malformed(ids: tuple[int, ...], reason: str) -> Admitted:
    rejection = error_result(MALFORMED, reason)
    return Admitted([], [], b"", list(ids), [rejection] * len(ids))


def _without(
    submissions: list[Submission], ids: tuple[int, ...], rejections: dict[int, bytes]
) -> Admitted:
    kept = [position for position in range(len(ids)) if position not in rejections]
    kept_submissions = [submissions[position] for position in kept]
    encoded = CommandBatch(submissions=kept_submissions).SerializeToString()
    return Admitted(
        kept_submissions,
        [ids[position] for position in kept],
        encoded,
        [ids[position] for position in rejections],
        list(rejections.values()),
    )


class Batcher:
    """Packs validated commands into as few entries as the limits allow.

    Applying an entry delays heartbeats, so entries are also limited by *weight*: a command that may
    touch a thousand keys counts as a thousand commands. See ``Weights`` for the arguments.
    """

    def __init__(
        self,
        config: Config,
        lease_keys: Callable[[int], int],
        prepared_keys: Callable[[bytes], int],
    ) -> None:
        self._commands_max = config.entry_commands_max
        self._bytes_max = config.entry_bytes_max
        self._lease_keys = lease_keys
        self._prepared_keys = prepared_keys
        self.set_limits(config)
        self.batches: list[Batch] = []
        self.commands = self.size = self.work = 0
        """The totals of ``batches``."""

    def set_limits(self, config: Config) -> None:
        self._config = config
        self._weights = Weights(config, self._lease_keys, self._prepared_keys)
        self._work = Weights(config, self._lease_keys, self._prepared_keys, WORK_RANGE_DIVISOR)

    def add(self, connection: int, admitted: Admitted, is_limited: bool = False) -> None:
        """Add the commands. If `is_limited`, they also count toward ``Batch.work``."""
        if not admitted.submissions:
            return
        submissions = admitted.submissions
        operations = [submission.WhichOneof("command") or "" for submission in submissions]
        weight = work = len(submissions)
        # Each put has the weight 1, so a batch of only puts needs no calculation.
        if operations.count("put") != weight:
            weight = sum(map(self._weights.of, operations, submissions))
            work = sum(map(self._work.of, operations, submissions))
        is_large = weight > self._commands_max or len(admitted.encoded) > self._bytes_max
        if is_large and len(admitted.submissions) > 1:
            self._add_in_parts(connection, admitted, is_limited)
            return
        batch = self._batch_that_fits(weight, len(admitted.encoded))
        batch.submissions += admitted.submissions
        batch.operations += operations
        batch.clients.append((connection, admitted.ids))
        batch.encoded.append(admitted.encoded)
        batch.size += len(admitted.encoded)
        batch.weight += weight
        self.commands += len(operations)
        self.size += len(admitted.encoded)
        if is_limited:
            batch.work += work
            self.work += work

    def _batch_that_fits(self, weight: int, size: int) -> Batch:
        if self.batches:
            batch = self.batches[-1]
            fits = batch.weight + weight <= self._commands_max
            if fits and batch.size + size <= self._bytes_max:
                return batch
        self.batches.append(Batch())
        return self.batches[-1]

    def _add_in_parts(self, connection: int, admitted: Admitted, is_limited: bool) -> None:
        for submission, request in zip(admitted.submissions, admitted.ids, strict=True):
            encoded = CommandBatch(submissions=[submission]).SerializeToString()
            self.add(connection, Admitted([submission], [request], encoded), is_limited)

    def work_of(self, submission: Submission) -> int:
        """Return the work of a command that has not been validated yet."""
        operation = submission.WhichOneof("command") or ""
        if operation != "put" and check_command_lengths(submission, self._config) is not None:
            return 1  # weighing its lists could block the node, and it will be rejected
        return self._work.of(operation, submission)

    def take(self) -> list[Batch]:
        batches, self.batches = self.batches, []
        self.commands = self.size = self.work = 0
        return batches
