"""Three-phase commit: a transaction that any of its groups can bring to its end (Skeen, 1981).

Everybody prepares. Then everybody *pre-commits*, which says: all have prepared. One rule carries
everything: **nothing is committed before all have pre-committed.** So a group that has prepared and
hears nothing more may *drop* the transaction alone, at once and without asking. One that has
pre-committed may not: it asks the others to pre-commit, too. Either each of them does, sooner or
later; then the transaction is committed. Or one of them has dropped it; then so do all.
"""

from collections.abc import Container, Iterator
from dataclasses import dataclass

from kvorum_proto.command_pb2 import (
    COMMITTED,
    INVALID_REQUEST,
    TRANSACTION_ABORTED,
    Confirm,
    Drop,
    ErrorCode,
    Phase,
    PreCommit,
    Prepare,
    Recover,
    Result,
    Submission,
)
from kvorum_proto.wire.transaction_ids import ticket_of
from kvorum_server.config import Config
from kvorum_server.kv.lock_queue import LockQueue
from kvorum_server.kv.refusal import Refusal
from kvorum_server.kv.rows import PARTICIPANT
from kvorum_server.state_machine import DeferredRequest
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import Table, table_end, table_prefix
from kvorum_server.types import GroupId


@dataclass(slots=True)
class InDoubt:
    """A group knows nothing of a transaction that this one has pre-committed.

    Who has dropped a transaction may have told the others before they had prepared, and forgotten
    it when they ask. So this group asks the rest: if it was committed, somebody keeps that until
    this group has finished; if nobody does, it was dropped.
    """

    group: GroupId
    unasked: set[GroupId]
    """Who may know since then that it was committed."""

    def conclusion(self, phase: Phase) -> Submission | None:
        """That it was dropped, once nobody is left who could know better."""
        if self.unasked:
            return None
        return Submission(drop=Drop(transaction=phase.transaction, dropped_by=self.group))


class Phases:
    """The transactions in three phases that have prepared in one group and are not over there.

    Whoever concludes keeps the outcome until all others have finished (``decisions.py``), as a
    primary does in two phases. A group that has finished keeps nothing and has nothing to say to
    those who ask: they are told by the one that has concluded.
    """

    __slots__ = ("_group", "_in_doubt", "_overlay", "_patience_ms", "_phases", "_prefix", "_space")

    def __init__(self, *, group: GroupId, space: int, overlay: Overlay, config: Config) -> None:
        self._group = group
        self._space = space
        self._overlay = overlay
        self._patience_ms = config.transaction_patience_ms
        self._prefix = table_prefix(space, Table.PHASE)
        self._phases = self._load()
        self._in_doubt: dict[bytes, InDoubt] = {}
        """Of the leader, about what this group has pre-committed."""

    def __contains__(self, number: bytes) -> bool:
        return number in self._phases

    def begin(self, prepare: Prepare, stamp: int) -> None:
        """It has prepared."""
        groups = set(prepare.participants)
        if self._group not in groups or len(groups) != len(prepare.participants):
            raise Refusal(
                ErrorCode.INVALID_REQUEST,
                f"group {self._group} must be named as participant, and each group once",
            )
        identity, participants = prepare.transaction, prepare.participants
        self._put(Phase(transaction=identity, participants=participants, since=stamp))

    def end(self, number: bytes) -> bool:
        """It is over here; whether it was one in three phases."""
        self._in_doubt.pop(number, None)
        if self._phases.pop(number, None) is None:
            return False
        self._overlay.delete(self._prefix + number)
        return True

    def others(self, number: bytes) -> tuple[GroupId, ...]:
        """The other participants."""
        return tuple(g for g in self._phases[number].participants if g != self._group)

    def has_pre_committed(self, number: bytes) -> bool:
        """Whether this group cannot drop it any more.

        Before that it can: it will never pre-commit then, and nobody can commit without it.
        """
        return bool(self._phases[number].confirmed)

    def pre_commit(self, number: bytes, stamp: int) -> None:
        """All have prepared."""
        if not self.has_pre_committed(number):
            phase = self._copy(number)
            phase.confirmed.append(self._group)
            phase.since = stamp
            self._put(phase)

    def confirm(self, number: bytes, group: GroupId) -> bool:
        """Another group has pre-committed; whether all have now."""
        assert self.has_pre_committed(number), "nobody asks before that"
        phase = self._copy(number)
        if group not in phase.confirmed:
            phase.confirmed.append(group)
            self._put(phase)
        return set(phase.confirmed) == set(phase.participants)

    def deferred_requests(
        self, log_time: int, under_way: Container[bytes], level: int, queue: LockQueue
    ) -> Iterator[DeferredRequest]:
        """What brings those to their end whose client says nothing any more."""
        for number, phase in self._phases.items():
            if log_time - phase.since < self._patience_ms:
                continue
            if not phase.confirmed:
                if number not in under_way and not queue.is_reserved(ticket_of(number), log_time):
                    drop = Submission(drop=Drop(transaction=phase.transaction))
                    yield DeferredRequest(number, self._group, drop, _nothing)
                continue
            in_doubt = self._in_doubt.get(number)
            for group in phase.participants:
                name = number + PARTICIPANT.pack(group)
                if name in under_way:
                    continue
                if in_doubt is not None:
                    if group in in_doubt.unasked:
                        yield self._ask_for_a_commit(name, phase, group, in_doubt)
                elif group not in phase.confirmed:
                    yield self._ask_to_pre_commit(name, phase, group, level)

    def _ask_to_pre_commit(
        self, name: bytes, phase: Phase, group: GroupId, level: int
    ) -> DeferredRequest:
        """Asks another group to pre-commit, too.

        In Skeen's protocol, who has pre-committed commits after a while *without asking*, and when
        messages are late another one may have dropped the transaction meanwhile. Asking costs
        nothing here, because a participant is a quorum of nodes and not a machine. Where that
        quorum is lost, the others wait for it.
        """
        identity = phase.transaction

        def heard(result: Result) -> Submission | None:
            if result.HasField("done"):
                return Submission(confirm=Confirm(transaction=identity, participant=group))
            if result.error.code == TRANSACTION_ABORTED:
                return Submission(drop=Drop(transaction=identity, dropped_by=group))
            is_unknown = result.error.code == INVALID_REQUEST and level >= 2
            if is_unknown and identity.number in self._phases:
                in_doubt = InDoubt(group, set(self.others(identity.number)) - {group})
                self._in_doubt[identity.number] = in_doubt
                return in_doubt.conclusion(phase)
            return None

        question = Submission(pre_commit=PreCommit(transaction=identity))
        return DeferredRequest(name, group, question, heard)

    def _ask_for_a_commit(
        self, name: bytes, phase: Phase, group: GroupId, in_doubt: InDoubt
    ) -> DeferredRequest:
        def heard(result: Result) -> Submission | None:
            if result.HasField("recover") and result.recover.outcome != COMMITTED:
                in_doubt.unasked.discard(group)
            return in_doubt.conclusion(phase)

        question = Submission(recover=Recover(transaction=phase.transaction))
        return DeferredRequest(name, group, question, heard)

    # --- Rows ---

    def _copy(self, number: bytes) -> Phase:
        phase = Phase()
        phase.CopyFrom(self._phases[number])
        return phase

    def _put(self, phase: Phase) -> None:
        number = phase.transaction.number
        self._phases[number] = phase
        self._overlay.put(self._prefix + number, phase.SerializeToString(deterministic=True))

    def _load(self) -> dict[bytes, Phase]:
        rows = self._overlay.scan(self._prefix, table_end(self._space, Table.PHASE))
        return {key[len(self._prefix) :]: Phase.FromString(row) for key, row in rows}

    def check_invariants(self, prepared: Container[bytes]) -> None:
        """Memory is what the rows say; raises AssertionError if not."""
        assert self._phases == self._load(), "memory holds the phases of the rows"
        assert all(number in prepared for number in self._phases), "who has a phase has prepared"


def _nothing(_: Result) -> None:
    """What this group told itself has been done when it is answered."""
