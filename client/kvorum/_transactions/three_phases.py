"""The coordinator of a commit in three phases; what it shares with that of two is told there.

All groups **prepare**, the primary too. When all have, all **pre-commit**. When all have done that
the transaction is committed, whatever happens next, and the caller may go. Before the second phase
a group that hears nothing more drops the transaction by itself; after it the groups bring it to its
end together. So nobody waits for a dead client. See ``docs/guide/transactions.md``.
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
    """What a coordinator waits for."""

    PREPARE = enum.auto()
    PRE_COMMIT = enum.auto()
    COMMITTED = enum.auto()
    DROPPED = enum.auto()


class ThreePhaseCoordinator:
    """The commit of one transaction in several groups."""

    __slots__ = ("_identity", "_parts", "phase")

    def __init__(self, identity: TransactionId, parts: Mapping[int, TransactionPart]) -> None:
        assert identity.primary in parts, "the primary takes part"
        self._identity = identity
        self._parts = parts
        self.phase = Phase.PREPARE

    def messages(self) -> dict[int, Submission]:
        """The next round, by group."""
        identity, participants = self._identity, sorted(self._parts)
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

    def answered(self, answers: Answers) -> None:
        """Takes in the answers to a round, and goes on. Raises what has ended the transaction."""
        errors = [answer for answer in answers.values() if isinstance(answer, KvorumError)]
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
                    "a group has waited too long for the second phase and dropped the transaction; "
                    "nothing was written"
                ) from error
        if errors:
            raise self.late() from errors[0]
        self.phase = Phase.COMMITTED

    def last_message(self) -> Submission | None:
        """What the primary should hear when the commit ends here; None: the groups know best."""
        if self.phase in (Phase.PRE_COMMIT, Phase.DROPPED):
            return None
        others = [group for group in sorted(self._parts) if group != self._identity.primary]
        commit = self.phase is Phase.COMMITTED
        return Submission(
            decide=Decide(transaction=self._identity, commit=commit, participants=others)
        )

    def late(self) -> KvorumError:
        """What a caller is told who has no time for the next round."""
        if self.phase is Phase.PREPARE:
            return DeadlineExceeded("the transaction was not prepared in time; nothing was written")
        name = text_of(self._identity)
        return UnknownOutcome(
            f"transaction {name} may or may not be committed: not every group has answered in "
            "time; ask for its transaction_outcome",
            transaction=name,
        )
