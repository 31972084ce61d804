"""Selects the client requests that are recorded in the audit log.

Audited requests are commands that change members, users or the cluster, compactions, forced
releases of locks, permission denials, and writes under the configured prefixes. Values and
passwords are never recorded.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Final

from google.protobuf.message import Message

from kvorum_proto.command_pb2 import (
    ABORTED,
    COMMITTED,
    LOCKED,
    UNCERTAIN,
    WINDOW_EXCEEDED,
    Error,
    Operation,
    Query,
    Result,
    Submission,
    TransactionOutcome,
    Txn,
)
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_proto.text.shorten import shorten
from kvorum_proto.wire.queue_keys import HELD, PAYLOAD
from kvorum_proto.wire.transaction_ids import text_of
from kvorum_server.auth.subjects import EVERYTHING, FIRST_KEY, subject_of
from kvorum_server.auth.tokens import Identity
from kvorum_server.types import CATALOG_GROUP, TO_THE_END, GroupId

RECORDS_MAX: Final = 1000
"""The maximum number of recorded denials per turn. Further denials are only counted."""
KEYS_MAX: Final = 10
"""The maximum number of keys listed for one command. It is exceeded if necessary to list all
audited keys that the command may have written.
"""
RECENT_MAX: Final = 50_000
"""The number of recorded commands whose retries are recognized."""


@dataclass(frozen=True, slots=True)
class AuditRecord:
    connection: int
    """The id of the client's stream, by which the node looks up the sender's address."""
    user: int
    """The numeric id of the user who sent the request, or 0 if no user is recorded."""
    what: str
    """The name of the operation."""
    about: dict[str, object] = field(default_factory=dict)
    """The details of the operation, such as its keys."""
    outcome: str = "done"
    """Either "done", "refused", or "unknown" if the command may still be applied."""
    reason: str = ""
    """The error message, if the request failed or its outcome is unknown."""
    origin: str = ""
    """The address of the original client, if a node forwarded the request; otherwise empty.

    A client could forge this value. A node with TLS therefore logs it only if the sender has a node
    certificate. A node without TLS cannot check the sender. The sender's address is logged too.
    """


class Auditor:
    """Collects audit log records until `take` is called. Writes are audited if their keys start
    with one of `prefixes`.
    """

    def __init__(self, prefixes: Sequence[bytes], *, is_on: bool) -> None:
        self.is_on = is_on
        self._prefixes = tuple(prefixes)
        self._records: list[AuditRecord] = []
        self._denials = 0
        self._recent: OrderedDict[bytes, None] = OrderedDict()

    def take(self) -> tuple[AuditRecord, ...]:
        if self._denials > RECORDS_MAX:
            self._records.append(AuditRecord(0, 0, "more", {"acts": self._denials - RECORDS_MAX}))
        self._denials = 0
        if not self._records:
            return ()
        records, self._records = self._records, []
        return tuple(records)

    def denied(
        self,
        connection: int,
        identity: Identity | None,
        request: Submission | Query | WatchCreate,
        error: Error,
    ) -> None:
        if not self.is_on:
            return
        self._denials += 1
        if self._denials <= RECORDS_MAX:
            what, about = described(request, None, self._prefixes)
            user = 0 if identity is None else identity.number
            self._records.append(
                AuditRecord(connection, user, what, about, "refused", error.message, request.origin)
            )

    def answered(
        self,
        connection: int,
        group: GroupId,
        submissions: Iterable[Submission],
        results: Iterable[bytes],
    ) -> None:
        """Record the completed commands that must be audited. `results` has the encoded Result of
        each of the `submissions`.
        """
        if not self.is_on:
            return
        for submission, encoded in zip(submissions, results, strict=True):
            if group != CATALOG_GROUP and not self._is_audited(submission):
                continue  # the common case: skip decoding the result
            if submission.record_archive.time_us:
                # An archiver reports its progress every few seconds. Only the deletion of a report,
                # which has the time 0, is audited.
                continue
            if submission.HasField("freeze") and not submission.freeze.epoch:
                continue  # it only reads the epoch
            result = Result.FromString(encoded)
            if group != CATALOG_GROUP and not self._is_audited(submission, result):
                continue
            error = result.error
            # A rejected `decide` is recorded, because a failed commit aborts its transaction.
            if error.code in (LOCKED, WINDOW_EXCEEDED) and not submission.HasField("decide"):
                continue  # the command did not run, and the client retries it
            if error.code == UNCERTAIN:
                outcome = "unknown"
            elif error.code:
                outcome = "refused"
            else:
                outcome = "done"
            what, about = described(submission, result, self._prefixes)
            if what == "compact":
                about["group"] = group
            if group != CATALOG_GROUP and self._is_replay(
                group, submission, (what, about, encoded)
            ):
                continue
            # `principal` is 0 if the sender may revoke any lease (see `Authorizer.user_to_log`).
            user = submission.author if what == "break_lock" else submission.principal
            self._records.append(
                AuditRecord(
                    connection, user, what, about, outcome, error.message, submission.origin
                )
            )

    def _is_audited(self, submission: Submission, result: Result | None = None) -> bool:
        """Return whether `submission` must be recorded. Without a `result`, return whether it may
        have to be recorded, depending on its result.
        """
        if submission.HasField("compact"):
            return True
        if submission.HasField("lease_revoke"):
            # `holder` is set only if the revocation breaks a lock.
            return bool(submission.lease_revoke.holder)
        if not self._prefixes:
            return False
        if submission.decide.participants and (
            result is None or result.decide.outcome != COMMITTED
        ):
            return True  # another participant may have prepared an audited write
        return any(_overlaps(key, end, self._prefixes) for key, end in written(submission, result))

    def _is_replay(self, group: GroupId, submission: Submission, outcome: object) -> bool:
        """Return whether this node has recorded `submission` with the same `outcome`. If it has
        not, remember the pair for later calls.
        """
        # The state machine also detects retries, but that is not enough here: the leader of the
        # first attempt may have failed before it recorded that attempt.
        is_step = submission.HasField("prepare") or submission.HasField("decide")
        # Without a session, a request id or a transaction id, a retry cannot be distinguished from
        # a new command.
        if not (submission.session or submission.request.id or is_step):
            return False
        sender = group, submission.principal, submission.session
        name = sender, submission.sequence, submission.request.id, outcome
        digest = blake2b(repr(name).encode(), digest_size=16).digest()
        if digest in self._recent:
            return True
        self._recent[digest] = None
        if len(self._recent) > RECENT_MAX:
            self._recent.popitem(last=False)
        return False


def _overlaps(key: bytes, end: bytes, prefixes: tuple[bytes, ...]) -> bool:
    """Return whether a key or range, or the name in a recipe's key, overlaps one of `prefixes`."""
    is_other_internal_key = key < FIRST_KEY and not key.startswith(prefixes)
    # `subject_of` would turn a single key that belongs to no recipe into the range of all keys.
    if is_other_internal_key and (end or _recipe_of(key, end)):
        key, end = subject_of(key, end)
    return key.startswith(prefixes) or any(
        key < prefix and (prefix < end or end == TO_THE_END) for prefix in prefixes
    )


def _recipe_of(key: bytes, end: bytes) -> str:
    """Return the kind and name of the recipe that owns a range, or "" if no single one does.

    >>> _recipe_of(b"\\x00lock\\x00{nightly}\\x001", b""), _recipe_of(b"nightly", b"")
    ('lock nightly', '')
    """
    if key >= FIRST_KEY or (subject := subject_of(key, end)) == EVERYTHING:
        return ""
    kind = key.split(b"\x00", 2)[1]
    return _text(kind + b" " + subject[0])


def written(
    command: Submission | Operation, result: Result | None = None
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and ranges that `command` may write.

    For a txn with a `result`, only the branch that ran is included.
    """
    is_top_level = isinstance(command, Submission)
    arm = command.WhichOneof("command" if is_top_level else "operation")
    if arm in ("put", "delete", "increment"):
        yield getattr(command, arm).key, b""
    elif arm == "delete_range":
        yield command.delete_range.key, command.delete_range.range_end
    elif arm == "txn":
        yield from _ranges_written_by(command.txn, result)
    elif arm in ("add_jobs", "claim", "end_job", "change_jobs"):
        yield getattr(command, arm).queue + (PAYLOAD if arm == "add_jobs" else HELD), b""
    elif isinstance(command, Submission) and arm in ("prepare", "decide"):
        for operation in getattr(command, arm).part.writes:
            yield from written(operation)


def _ranges_written_by(txn: Txn, result: Result | None) -> Iterator[tuple[bytes, bytes]]:
    if result is not None and result.HasField("txn"):
        executed = txn.success if result.txn.succeeded else txn.failure
        # The lengths can differ: a command that reuses a sequence number gets the stored result of
        # the first command, whose operations may have been different.
        if len(executed) == len(result.txn.results):
            for operation, answer in zip(executed, result.txn.results, strict=True):
                yield from written(operation, answer)
            return
    for branch in (txn.success, txn.failure):
        for operation in branch:
            yield from written(operation)


def described(
    request: Submission | Query | WatchCreate,
    result: Result | None = None,
    prefixes: tuple[bytes, ...] = (),
) -> tuple[str, dict[str, object]]:
    """Return the operation name and the fields that describe `request` in the audit log.

    `prefixes` are the key prefixes that are audited. In a list of written keys, the keys under
    those prefixes come first.

    >>> from kvorum_proto.command_pb2 import AddUser, PasswordHash, Put
    >>> described(Submission(put=Put(key=b"a", value=b"secret")))
    ('put', {'key': 'a'})
    >>> described(Submission(add_user=AddUser(name="ann", password=PasswordHash(hash=b"x"))))
    ('add_user', {'name': 'ann'})
    """
    if isinstance(request, WatchCreate):
        return "watch", _fields(request, ("key", "range_end"))
    arm = request.WhichOneof("command" if isinstance(request, Submission) else "query") or "nothing"
    command: Message = getattr(request, arm) if arm != "nothing" else request
    if isinstance(request, Submission) and arm == "txn":
        return arm, _key_details(request, result, prefixes)
    if isinstance(request, Submission) and arm in ("prepare", "decide"):
        return arm, _transaction_details(request, result) | _key_details(request, result, prefixes)
    about = _fields(command)
    if isinstance(request, Submission) and (holder := request.lease_revoke.holder):
        return "break_lock", about | {"recipes": [_recipe_of(holder, b"")]}
    if isinstance(request, Submission):
        for key, end in written(request):
            if recipe := _recipe_of(key, end):
                about["recipes"] = [recipe]
    return arm, about


def _transaction_details(step: Submission, result: Result | None) -> dict[str, object]:
    """Return the id of the transaction of a prepare or decide, and any decision in `result`."""
    identity = step.prepare.transaction if step.HasField("prepare") else step.decide.transaction
    about: dict[str, object] = {"transaction": shorten(text_of(identity))}
    if result is not None and result.decide.outcome in (COMMITTED, ABORTED):
        about["decision"] = TransactionOutcome.Name(result.decide.outcome).lower()
    return about


def _key_details(
    command: Submission, result: Result | None, prefixes: tuple[bytes, ...]
) -> dict[str, object]:
    """Return the fields that list the keys and ranges that `command` writes, audited ones first."""
    writes = set(written(command, result))
    audited = {write for write in writes if _overlaps(write[0], write[1], prefixes)}
    ordered = sorted(audited) + sorted(writes - audited)
    is_rejected = result is None or result.error.code not in (0, UNCERTAIN)
    listed = ordered[: KEYS_MAX if is_rejected else max(KEYS_MAX, len(audited))]
    keys = dict.fromkeys(key for key, _ in listed)
    about: dict[str, object] = {"keys": [_text(key) for key in keys]}
    if ranges := [{"key": _text(key), "range_end": _text(end)} for key, end in listed if end]:
        about["ranges"] = ranges
    recipes = dict.fromkeys(recipe for write in listed if (recipe := _recipe_of(*write)))
    if recipes:
        about["recipes"] = list(recipes)
    if len(ordered) > len(listed):
        about["more_keys"] = len(ordered) - len(listed)
    return about


def _fields(message: Message, names: Sequence[str] = ()) -> dict[str, object]:
    """Return the fields of `message`, or only `names`, without stored values and passwords."""
    found: dict[str, object] = {}
    for description, value in message.ListFields():
        name = description.name
        is_wanted = not names or name in names
        if is_wanted and name not in ("value", "values", "password"):
            found[name] = _readable(value)
    return found


def _readable(value: object) -> object:
    match value:
        case bytes():
            return _text(value)
        case str():
            return shorten(value)
        case bool() | int() | float():
            return value
        case Message():
            return _fields(value)
        case Mapping():
            return {shorten(name): _readable(entry) for name, entry in sorted(value.items())}
        case Iterable():
            return [_readable(element) for element in value]
    return str(value)


def _text(key: bytes) -> str:
    return shorten(key.decode("utf-8", "backslashreplace"))
