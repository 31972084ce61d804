"""The client's state machine for a three-phase commit. This module does no I/O.

The commit has these phases:

1. Prepare: every group in the transaction validates its reads and locks its keys.
2. Pre-commit: every group records that all groups have prepared. Once all groups have done so,
   the transaction is committed.
3. Decide: the groups apply the writes and release the locks.

A crashed client does not leave keys locked. If a group that has only prepared receives nothing more
from the client, that group aborts the transaction. A group that has already pre-committed contacts
the other groups instead, and they finish the transaction together.

`ThreePhaseCoordinator` has the same interface as the two-phase `Coordinator`. See also
`docs/guide/transactions.md`.
"""

import enum
from collections.abc import Mapping

from kvorum._errors import DeadlineExceeded, KvorumError, TransactionAborted, UnknownOutcome
from kvorum._transactions.coordinator import Answers
from kvorum_proto.command_pb2 import (
    Decide,
    PreCommit,
    Prepare,
    Submission,
    TransactionId,
    TransactionPart,
)
from kvorum_proto.wire.transaction_ids import text_of


class Phase(enum.Enum):
    PREPARE = enum.auto()
    PRE_COMMIT = enum.auto()
    COMMITTED = enum.auto()
    DROPPED = enum.auto()
    """A group aborted the transaction before the pre-commit reached it."""


class ThreePhaseCoordinator:
    __slots__ = ("_identity", "_parts", "phase")

    def __init__(self, identity: TransactionId, parts: Mapping[int, TransactionPart]) -> None:
        assert identity.primary in parts, "the primary takes part"
        self._identity = identity
        self._parts = parts
        self.phase = Phase.PREPARE

    def messages(self) -> dict[int, Submission]:
        """Return the commands of the current phase, by group."""
        identity = self._identity
        participants = sorted(self._parts)
        match self.phase:
            case Phase.PREPARE:
                return {
                    group: Submission(
                        prepare=Prepare(transaction=identity, part=part, participants=participants)
                    )
                    for group, part in self._parts.items()
                }
            case Phase.PRE_COMMIT:
                pre_commit = Submission(pre_commit=PreCommit(transaction=identity))
                return dict.fromkeys(participants, pre_commit)
            case _:
                return {}

    def answered(self, responses: Answers) -> None:
        """Advance to the next phase. Raise if the commit failed or its outcome is unknown."""
        errors = [response for response in responses.values() if isinstance(response, KvorumError)]
        if self.phase is Phase.PREPARE:
            for error in errors:
                if isinstance(error, (UnknownOutcome, DeadlineExceeded)):
                    raise self.late() from error
                raise error
            self.phase = Phase.PRE_COMMIT
            return
        for error in errors:
            if isinstance(error, TransactionAborted):
                self.phase = Phase.DROPPED
                raise TransactionAborted(
                    "a partition timed out waiting for the second phase of the commit and "
                    "aborted the transaction; nothing was written"
                ) from error
        if errors:
            raise self.late() from errors[0]
        self.phase = Phase.COMMITTED

    def last_message(self) -> Submission | None:
        """Return the decision to send to the primary.

        It is a commit if all groups have pre-committed, and an abort if the pre-commit never
        started. Otherwise the groups must decide, and the result is None.
        """
        if self.phase in (Phase.PRE_COMMIT, Phase.DROPPED):
            return None
        others = [group for group in sorted(self._parts) if group != self._identity.primary]
        commit = self.phase is Phase.COMMITTED
        return Submission(
            decide=Decide(transaction=self._identity, commit=commit, participants=others)
        )

    def late(self) -> KvorumError:
        """Return the error for a commit that has missed its deadline."""
        if self.phase is Phase.PREPARE:
            return DeadlineExceeded("the transaction was not prepared in time; nothing was written")
        name = text_of(self._identity)
        return UnknownOutcome(
            f"transaction {name} may or may not be committed: not every group responded in time; "
            "check with transaction_outcome",
            transaction=name,
        )
