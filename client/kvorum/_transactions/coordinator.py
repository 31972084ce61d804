"""The coordinator of a two-phase commit: what to send next, from what was answered. No I/O.

All groups but the *primary* prepare: they judge what was read, and lock it together with what will
be written. When all have, the primary decides, which is the commit; it judges and writes its own
part in the same step. Whatever ends a commit before the decision was sent aborts it; after that
nobody but the primary knows. The protocol is told in ``docs/guide/transactions.md``.
"""

import enum
from collections.abc import Mapping
from dataclasses import replace
from typing import TypeAlias

from kvorum._errors import (
    Conflict,
    DeadlineExceeded,
    InvalidRequest,
    KvorumError,
    Locked,
    TransactionAborted,
    UnknownOutcome,
)
from kvorum._types import TransactionInfo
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
from kvorum_proto.wire.transaction_ids import text_of

NUMBER_BYTES = 16

Answers: TypeAlias = "Mapping[int, TransactionOutcome | KvorumError]"
"""By group. Who is missing has not answered, and may yet do what it was told."""


class MaybePrepared(Locked):
    """A retried prepare was rejected as LOCKED, but an earlier copy may have taken the locks.

    Below feature level 5 a leader rejects a prepare at admission, without consulting the session.
    """


def identity_of(text: str) -> TransactionId:
    """The opposite of :func:`text_of`; raises InvalidRequest.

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
        raise InvalidRequest(f"{text!r} is not the id of a transaction")
    return identity


def primary_of(parts: Mapping[int, TransactionPart]) -> int:
    """The group that decides: one that is written, so that it need not lock what it writes. It
    learns last whether what was read there is still true, so it is the one that was read most.
    """
    written = [group for group, part in parts.items() if part.writes]
    assert written, "who writes nothing has nothing to commit"
    return max(written, key=lambda group: len(parts[group].reads) + len(parts[group].scans))


class Phase(enum.Enum):
    """What a coordinator waits for."""

    PREPARE = enum.auto()
    DECIDE = enum.auto()
    SETTLE = enum.auto()
    """The decision was sent and not answered: the primary is told to abort, which changes nothing
    if the transaction is committed."""
    CONFIRM = enum.auto()
    """The primary knows of no commit: is that because it has forgotten it? This machine may have
    been suspended."""
    OVER = enum.auto()


class Coordinator:
    """The commit of one transaction."""

    __slots__ = ("_identity", "_locked", "_parts", "_unknown", "phase")

    def __init__(self, identity: TransactionId, parts: Mapping[int, TransactionPart]) -> None:
        assert parts[identity.primary].writes, "the primary is written"
        self._identity = identity
        self._parts = parts
        self._locked = set(parts) - {identity.primary}
        """Who may hold locks for the transaction."""
        self._unknown: UnknownOutcome | None = None
        self.phase = Phase.PREPARE if self._locked else Phase.DECIDE

    def messages(self) -> dict[int, Submission]:
        """The next round, by group."""
        identity, primary = self._identity, self._identity.primary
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
            case Phase.OVER:
                return {}

    def answered(self, answers: Answers) -> None:
        """Takes in the answers to a round, and goes on. Raises what has ended the transaction."""
        match self.phase:
            case Phase.PREPARE:
                self._prepared(answers)
            case Phase.DECIDE:
                self._decided(answers[self._identity.primary])
            case Phase.SETTLE | Phase.CONFIRM:
                self._settled(answers[self._identity.primary])
            case Phase.OVER:
                raise AssertionError("nothing was sent")

    def last_message(self) -> Submission | None:
        """What the primary should hear when the commit ends here; None: nobody waits for that.

        It tells the groups that may hold locks. If it never hears of it, they ask it themselves
        once ``not_after`` has passed.
        """
        return self._abort() if self._locked and self.phase is not Phase.OVER else None

    def _abort(self) -> Submission:
        participants = sorted(self._locked)
        return Submission(decide=Decide(transaction=self._identity, participants=participants))

    # --- One method for each kind of answers ---

    def _prepared(self, answers: Answers) -> None:
        errors = {group: one for group, one in answers.items() if isinstance(one, KvorumError)}
        self._locked -= {
            group
            for group, error in errors.items()
            if not isinstance(error, (UnknownOutcome, MaybePrepared))
        }
        for group, error in errors.items():
            if isinstance(error, (UnknownOutcome, DeadlineExceeded)):
                raise DeadlineExceeded(
                    f"group {group} did not prepare the transaction in time; nothing was written"
                ) from error
            raise error
        assert len(answers) == len(self._parts) - 1, "everybody has prepared"
        self.phase = Phase.DECIDE

    def _decided(self, answer: "TransactionOutcome | KvorumError") -> None:
        if isinstance(answer, UnknownOutcome):
            self._unknown, self.phase = answer, Phase.SETTLE
            return
        if isinstance(answer, KvorumError):
            if isinstance(answer, (Conflict, Locked, TransactionAborted)):
                self.phase = Phase.OVER  # the primary has aborted it, and tells everybody
            raise answer
        assert answer == COMMITTED, "a decision to commit is refused or obeyed"
        self.phase = Phase.OVER

    def _settled(self, answer: "TransactionOutcome | KvorumError") -> None:
        """It was committed before, or it is aborted now, or nobody knows any more."""
        if isinstance(answer, KvorumError):
            raise self.late() from answer
        if answer == COMMITTED:
            self.phase = Phase.OVER
        elif self.phase is Phase.SETTLE:
            self.phase = Phase.CONFIRM
        elif answer == ABORTED:
            self.phase = Phase.OVER
            raise TransactionAborted("the decision did not reach the primary; nothing was written")
        else:
            raise self.late()

    def late(self) -> KvorumError:
        """What a caller is told who has no time for the next round."""
        if self._unknown is None:
            return DeadlineExceeded("the transaction was not prepared in time; nothing was written")
        name = text_of(self._identity)
        return UnknownOutcome(
            f"transaction {name} may or may not be committed: {self._unknown}; "
            "ask for its transaction_outcome",
            transaction=name,
        )


# --- Transactions of whomever ---


def described(part: wire.TransactionInfo, group: int, log_time: int) -> TransactionInfo:
    """What one group knows of a transaction, while the log time of its primary is this."""
    identity = part.transaction
    is_decided = part.outcome != PENDING
    return TransactionInfo(
        text_of(identity),
        "committed" if part.outcome == COMMITTED else "aborted" if is_decided else "pending",
        part.age_ms / 1000,
        identity.primary,
        tuple(part.participants) if is_decided else (group,),
        part.locks,
        0.0 if is_decided else max(0, identity.not_after - log_time) / 1000,
    )


def joined(one: TransactionInfo, other: TransactionInfo) -> TransactionInfo:
    """What two groups know together: if one of them is the primary, how it ended."""
    decided = one if other.outcome == "pending" else other
    return replace(
        decided,
        age=max(one.age, other.age),
        groups=tuple(sorted({*one.groups, *other.groups})),
        locks=one.locks + other.locks,
    )
