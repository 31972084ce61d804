"""The client's side of a two-phase commit, as a state machine without I/O.

One of the Raft groups in a transaction is chosen as the primary, which records the outcome. First,
the client asks every other group to prepare. Such a group validates the transaction's reads, and
locks the keys that were read or will be written.

Then the client asks the primary to commit. The primary validates its reads and applies its writes
in one step, which is the commit point. Any failure before the client sends that request aborts the
transaction. After that, only the primary knows the outcome. See `docs/guide/transactions.md`.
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
from kvorum_proto.wire.transaction_ids import NUMBER_BYTES, text_of

Answers: TypeAlias = "Mapping[int, TransactionOutcome | KvorumError]"
"""The responses to one phase of a commit, by Raft group. A group that has not responded has no
entry, but may still apply the request that was sent to it.
"""


def may_be_prepared(error: KvorumError) -> bool:
    """Return whether a group may hold locks, although its prepare request failed with `error`."""
    if isinstance(error, Locked):
        return error._may_be_prepared
    return isinstance(error, UnknownOutcome)


def identity_of(text: str) -> TransactionId:
    """Parse a transaction id of the form `<hex number>-<primary group>-<expiry time>`, as `text_of`
    formats it. Raise `InvalidRequest` if `text` is invalid.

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


def primary_of(parts: Mapping[int, TransactionPart]) -> int:
    """Choose a transaction's primary group: the Raft group that records its commit or abort.

    `parts` has the transaction's reads and writes by group. Among the groups with writes, return
    the one with the most reads.
    """
    # The primary validates its reads and applies its writes in one step, after the other groups
    # have prepared. It therefore locks no keys, so this choice saves locks.
    written = [group for group, part in parts.items() if part.writes]
    assert written, "a commit requires a write"
    return max(written, key=lambda group: len(parts[group].reads) + len(parts[group].scans))


class Phase(enum.Enum):
    """The current phase of a two-phase commit."""

    PREPARE = enum.auto()
    DECIDE = enum.auto()
    SETTLE = enum.auto()
    """The phase of a two-phase commit in which the client finds out whether an unanswered commit
    request succeeded.

    The client sends an abort request. If the transaction has already committed, the abort has no
    effect, and the response reports the commit.
    """
    CONFIRM = enum.auto()
    """The phase of a two-phase commit in which the client checks whether a reported abort can be
    trusted.

    The cluster deletes old commit records, so an old committed transaction could appear aborted.
    The client therefore sends a second request, which returns FORGOTTEN if the record may have been
    deleted.
    """
    FINISHED = enum.auto()


class Coordinator:
    """Coordinates the commit of one transaction."""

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
        """Return the commands to send in the next phase of the two-phase commit, by Raft group."""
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
            case Phase.FINISHED:
                return {}

    def answered(self, responses: Answers) -> None:
        """Process the groups' `responses` to the current phase of the two-phase commit, and advance
        to the next phase. Raise if the commit failed or its outcome cannot be determined.
        """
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
        """Return the abort command to send if the client gives up during the commit. The caller
        must send it to the primary group, which records the transaction's outcome.

        Return None if the commit has finished, or if no Raft group can hold locks for this
        transaction.
        """
        # The primary forwards the abort to the groups that may hold locks. If the abort is lost,
        # those groups query the primary after the transaction has expired.
        return self._abort() if self._locked and self.phase is not Phase.FINISHED else None

    def _abort(self) -> Submission:
        participants = sorted(self._locked)
        return Submission(decide=Decide(transaction=self._identity, participants=participants))

    # --- Response handlers, one per phase ---

    def _prepared(self, responses: Answers) -> None:
        errors = {group: one for group, one in responses.items() if isinstance(one, KvorumError)}
        self._locked -= {group for group, error in errors.items() if not may_be_prepared(error)}
        for group, error in errors.items():
            if isinstance(error, (UnknownOutcome, DeadlineExceeded)):
                raise DeadlineExceeded(
                    f"the commit timed out because group {group} did not prepare the transaction "
                    "in time; nothing was written"
                ) from error
            raise error
        assert len(responses) == len(self._parts) - 1, "all groups have prepared"
        self.phase = Phase.DECIDE

    def _decided(self, response: "TransactionOutcome | KvorumError") -> None:
        if isinstance(response, UnknownOutcome):
            self._unknown, self.phase = response, Phase.SETTLE
            return
        if isinstance(response, KvorumError):
            if isinstance(response, (Conflict, Locked, TransactionAborted)):
                self.phase = Phase.FINISHED  # the primary aborted it and notifies the other groups
            raise response
        assert response == COMMITTED, "a commit decision is either rejected or applied"
        self.phase = Phase.FINISHED

    def _settled(self, response: "TransactionOutcome | KvorumError") -> None:
        """Handle the `response` to a request for this transaction's outcome. The client sends such
        requests if its commit request got no response.

        Raise `TransactionAborted` once the transaction is known to be aborted. Raise
        `UnknownOutcome` if the outcome cannot be determined.
        """
        if isinstance(response, KvorumError):
            raise self.late() from response
        if response == COMMITTED:
            self.phase = Phase.FINISHED
        elif self.phase is Phase.SETTLE:
            # The primary group knows of no commit, but its record of a commit may have expired,
            # for example while this machine was suspended. The second query checks for that.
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
        """Return the exception for a two-phase commit that has missed its deadline. It is
        `UnknownOutcome` if the transaction may have committed, otherwise `DeadlineExceeded`.
        """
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
    """Convert a transaction's protobuf status `part`, as reported by the Raft group `group`, to the
    public `TransactionInfo` class.

    `log_time` is used to compute the time until the transaction expires. It must be the current
    time in milliseconds on the clock of the transaction's primary group, which may differ from
    `group`.
    """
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
    """Merge what two Raft groups report about the same transaction. A commit or abort takes
    precedence over "pending".
    """
    decided = one if other.outcome == "pending" else other
    return replace(
        decided,
        age=max(one.age, other.age),
        groups=tuple(sorted({*one.groups, *other.groups})),
        locks=one.locks + other.locks,
    )
