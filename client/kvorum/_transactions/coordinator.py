"""The client's side of a two-phase commit, as a state machine without I/O.

First, the client asks every group of the transaction except the primary to prepare. Such a group
validates the transaction's reads, and locks the keys that were read or will be written.

Then the client asks the primary to commit. The primary validates its reads and applies its writes
in one step, which is the commit point. Any failure before the client sends that request aborts the
transaction. After that, only the primary knows the outcome. See `docs/guide/transactions.md`.
"""

import enum
from collections import Counter
from collections.abc import Container, Iterator, Mapping
from dataclasses import replace
from typing import Literal

from kvorum._errors import (
    Conflict,
    DeadlineExceeded,
    InvalidRequest,
    KvorumError,
    Locked,
    TransactionAborted,
    UnknownOutcome,
)
from kvorum._types.coordination import TransactionInfo
from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import (
    ABORTED,
    COMMITTED,
    PENDING,
    Decide,
    Prepare,
    Recover,
    Submission,
    TransactionId,
    TransactionOutcome,
    TransactionPart,
)
from kvorum_proto.wire.queue_keys import ordered_by_put
from kvorum_proto.wire.transaction_ids import NUMBER_BYTES, text_of
from kvorum_proto.wire.txns import is_unbounded_increment

CONTENDED_KEYS_MAX = 1024

type Answers = Mapping[int, TransactionOutcome | KvorumError]
"""The responses to one phase of a commit, by group. A group that has not responded has no entry,
but may still apply the request that was sent to it.
"""


def identity_of(text: str) -> TransactionId:
    """Parse the result of `text_of`, which is `<hex number>-<primary>-<not_after>`.

    >>> identity_of("000102030405060708090a0b0c0d0e0f-3-1700").primary
    3
    """
    try:
        number, primary, not_after = text.split("-")
        identity = TransactionId(
            number=bytes.fromhex(number), primary=int(primary), not_after=int(not_after)
        )
    except ValueError:
        identity = TransactionId()
    if len(identity.number) != NUMBER_BYTES:
        raise InvalidRequest(
            f"{text!r} is not the id of a transaction; pass the full id, from Transaction.id or "
            "from an UnknownOutcome error"
        )
    return identity


def primary_of(
    parts: Mapping[int, TransactionPart],
    fenced: Container[int] = (),
    contention: Mapping[bytes, int] | None = None,
) -> int:
    """Choose the primary among the groups with writes. The primary does not prepare, and so locks
    no keys.

    Prefer the group of the most contended increment or job, and then the one that saves the most
    read locks. `contention` counts how often each of `_hot_spots` has met a lock.
    """
    written = [group for group, part in parts.items() if part.writes]
    assert written, "a commit requires a write"

    def merit(group: int) -> tuple[int, int]:
        part = parts[group]
        locked = 0
        if contention:
            locked = max((contention.get(key, 0) for key in _hot_spots(part)), default=0)
        return locked, len(part.reads) + len(part.scans) + (group in fenced)

    return max(written, key=merit)


def record_contention(
    contention: Counter[bytes], parts: Mapping[int, TransactionPart], responses: Answers
) -> None:
    """Count the `_hot_spots` in the groups that have responded with `Locked`."""
    for group, response in responses.items():
        if isinstance(response, Locked):
            if len(contention) >= CONTENDED_KEYS_MAX:
                contention.clear()
            contention.update(_hot_spots(parts[group]))


def _hot_spots(part: TransactionPart) -> Iterator[bytes]:
    """Yield the keys and names that `part` locks exclusively if it prepares, although its writes
    to them do not conflict in a primary.
    """
    for write in part.writes:
        if write.HasField("increment") and not is_unbounded_increment(write):
            yield write.increment.key
        yield from ordered_by_put(write.put)


class Phase(enum.Enum):
    PREPARE = enum.auto()
    DECIDE = enum.auto()
    SETTLE = enum.auto()
    """The commit request got no response, so the client sends an abort request. If the transaction
    has committed, the abort has no effect and the response reports the commit. This phase is
    unrelated to the `Settle` command.
    """
    CONFIRM = enum.auto()
    """The primary reported an abort, but it may have deleted an old record of the commit. The
    client sends a `Recover`, which returns FORGOTTEN if that is possible.
    """
    FINISHED = enum.auto()


class Coordinator:
    __slots__ = ("_identity", "_locked", "_parts", "_unknown", "phase")

    def __init__(self, identity: TransactionId, parts: Mapping[int, TransactionPart]) -> None:
        assert parts[identity.primary].writes, "the primary is written"
        self._identity = identity
        self._parts = parts
        self._locked = set(parts) - {identity.primary}
        """The groups that may hold locks for the transaction."""
        self._unknown: UnknownOutcome | None = None
        self.phase = Phase.PREPARE if self._locked else Phase.DECIDE

    def messages(self) -> dict[int, Submission]:
        """Return the commands of the current phase, by group."""
        identity = self._identity
        primary = self._identity.primary
        match self.phase:
            case Phase.PREPARE:
                return {
                    group: Submission(prepare=Prepare(transaction=identity, part=part))
                    for group, part in self._parts.items()
                    if group != primary
                }
            case Phase.DECIDE:
                decide = Decide(
                    transaction=identity,
                    commit=True,
                    part=self._parts[primary],
                    participants=sorted(self._locked),
                )
                return {primary: Submission(decide=decide)}
            case Phase.SETTLE:
                return {primary: self._abort()}
            case Phase.CONFIRM:
                return {primary: Submission(recover=Recover(transaction=identity))}
            case Phase.FINISHED:
                return {}

    def answered(self, responses: Answers) -> None:
        """Advance to the next phase. Raise if the commit failed or its outcome is unknown."""
        match self.phase:
            case Phase.PREPARE:
                self._prepared(responses)
            case Phase.DECIDE:
                self._decided(responses[self._identity.primary])
            case Phase.SETTLE | Phase.CONFIRM:
                self._settled(responses[self._identity.primary])
            case Phase.FINISHED:
                raise AssertionError("nothing was sent")

    def last_message(self) -> Submission | None:
        """Return the abort to send to the primary if the client gives up now, or None if the commit
        has finished or no group can hold locks.
        """
        # The primary forwards the abort to the groups that may hold locks. If the abort is lost,
        # those groups query the primary after the transaction has expired.
        return self._abort() if self._locked and self.phase is not Phase.FINISHED else None

    def _abort(self) -> Submission:
        participants = sorted(self._locked)
        return Submission(decide=Decide(transaction=self._identity, participants=participants))

    # --- Response handlers ---

    def _prepared(self, responses: Answers) -> None:
        errors = {
            group: response
            for group, response in responses.items()
            if isinstance(response, KvorumError)
        }
        # A group may hold locks only if the outcome of its prepare request is unknown.
        self._locked -= {
            group for group, error in errors.items() if not isinstance(error, UnknownOutcome)
        }
        for group, error in errors.items():
            if isinstance(error, (UnknownOutcome, DeadlineExceeded)):
                raise DeadlineExceeded(
                    f"the commit timed out because group {group} did not prepare the transaction "
                    "in time; nothing was written"
                ) from error
            raise error
        assert len(responses) == len(self._parts) - 1, "all groups have prepared"
        self.phase = Phase.DECIDE

    def _decided(self, response: TransactionOutcome | KvorumError) -> None:
        if isinstance(response, UnknownOutcome):
            self._unknown = response
            self.phase = Phase.SETTLE
            return
        if isinstance(response, KvorumError):
            if isinstance(response, (Conflict, Locked, TransactionAborted)):
                self.phase = Phase.FINISHED  # the primary has aborted, and notifies the others
            raise response
        assert response == COMMITTED, "a commit decision is either rejected or applied"
        self.phase = Phase.FINISHED

    def _settled(self, response: TransactionOutcome | KvorumError) -> None:
        if isinstance(response, KvorumError):
            raise self.late() from response
        if response == COMMITTED:
            self.phase = Phase.FINISHED
        elif self.phase is Phase.SETTLE:
            # The record of a commit may have expired, for example while this machine was suspended.
            self.phase = Phase.CONFIRM
        elif response == ABORTED:
            self.phase = Phase.FINISHED
            raise TransactionAborted(
                "the transaction was aborted because its commit request was lost or arrived too "
                "late; nothing was written, so it is safe to retry"
            )
        else:
            raise self.late()

    def late(self) -> KvorumError:
        """Return the error for a commit that has missed its deadline."""
        if self._unknown is None:
            return DeadlineExceeded("the transaction was not prepared in time; nothing was written")
        name = text_of(self._identity)
        return UnknownOutcome(
            f"transaction {name} may or may not be committed: {self._unknown}; check with "
            "transaction_outcome",
            transaction=name,
        )


# --- Listing transactions ---


def transaction_info_of(part: wire.TransactionInfo, group: int, log_time: int) -> TransactionInfo:
    """Convert the report of `group` about a transaction.

    `log_time` must be the current log time of the transaction's primary, which may not be `group`.
    """
    identity = part.transaction
    is_decided = part.outcome != PENDING
    outcome: Literal["pending", "committed", "aborted"] = "pending"
    if is_decided:
        outcome = "committed" if part.outcome == COMMITTED else "aborted"
    return TransactionInfo(
        text_of(identity),
        outcome,
        part.age_ms / 1000,
        identity.primary,
        tuple(part.participants) if is_decided else (group,),
        part.locks,
        0.0 if is_decided else max(0, identity.not_after - log_time) / 1000,
    )


def joined(first: TransactionInfo, second: TransactionInfo) -> TransactionInfo:
    """Merge the reports of two groups about one transaction. A decision overrides "pending"."""
    decided = first if second.outcome == "pending" else second
    return replace(
        decided,
        age=max(first.age, second.age),
        groups=tuple(sorted({*first.groups, *second.groups})),
        locks=first.locks + second.locks,
    )
