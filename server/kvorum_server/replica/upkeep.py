"""Queues the commands that a leader proposes itself, such as the expiry of leases.

They skip admission, and get no reply. Each has a *slot* instead of a request id, and the commands
in flight are counted per slot. The slot is normally the field number of the command's type.
"""

from collections import Counter
from itertools import islice
from typing import Final

from kvorum_proto.command_pb2 import CommandBatch, Submission
from kvorum_server.replica.base import ReplicaBase
from kvorum_server.replica.batching import Admitted

AWAITED_EXPIRY: Final = 0
"""The slot of a lease expiry that blocked queries wait for. It differs from the slot of the regular
expiry, so that neither delays the other.
"""


class Upkeep:
    def __init__(self, replica: ReplicaBase) -> None:
        self._replica = replica
        self._in_flight: Counter[int] = Counter()
        """The number of queued or unapplied commands, by slot."""
        self.maintenance: list[Admitted] = []
        """The commands for the next entry."""
        self.follow_ups: dict[bytes, Admitted] = {}
        """The commands that wait until the log accepts them, by unique name: steps of transactions,
        and maintenance that found the log full.
        """
        self._follow_ups_are_due = False
        self._log_was_full = False
        """Whether ``follow_ups`` found the log full, and must be retried before client commands."""
        self._expiry_is_awaited = False

    @property
    def has_new(self) -> bool:
        return bool(self.maintenance) or self._follow_ups_are_due or self._expiry_is_awaited

    def tick(self) -> None:
        self._follow_ups_are_due = bool(self.follow_ups)

    # --- Maintenance ---

    def submit(self, submission: Submission) -> None:
        """Queue a maintenance command, unless one of the same kind is in flight.

        Each kind has its own slot, so that no kind can starve another. The caller resubmits the
        command while it is due.
        """
        partition = self._replica.partition
        steps = [submission] if partition is None else partition.in_steps(submission)
        self._submit_to_slot([_own_command(step) for step in steps])

    def _submit_to_slot(self, steps: list[Admitted]) -> None:
        if self._in_flight[steps[0].ids[0]]:
            return
        for admitted in steps:
            self._in_flight.update(admitted.ids)
            self.maintenance.append(admitted)

    def await_expiry(self) -> None:
        """Add the expiry that a blocked query may wait for to the next entry."""
        self._expiry_is_awaited = True

    def take_maintenance(self) -> list[Admitted]:
        if self._expiry_is_awaited:
            self._expiry_is_awaited = False
            self._submit_awaited_expiry()
        commands, self.maintenance = self.maintenance, []
        return commands

    def _submit_awaited_expiry(self) -> None:
        partition = self._replica.partition
        expiry = None if partition is None else partition.awaited_expiry()
        if expiry is not None and not self._replica.stopping:
            self._submit_to_slot([_in_slot(expiry, AWAITED_EXPIRY)])

    # --- Follow-ups ---

    def queue_follow_up(
        self, deferred: bytes, submission: Submission, in_flight_max: int, *, is_urgent: bool
    ) -> None:
        """Queue one of the node's own commands, such as the next step of a two-phase commit.

        It is appended immediately if `is_urgent`, otherwise at the next tick, and waits while the
        log is full. Do nothing if the name `deferred` is already queued, or if `in_flight_max`
        commands of its type are queued or in flight.
        """
        admitted = _own_command(submission)
        if deferred not in self.follow_ups and self._in_flight[admitted.ids[0]] < in_flight_max:
            self._in_flight.update(admitted.ids)
            self.follow_ups[deferred] = admitted
            self._follow_ups_are_due |= is_urgent

    def defer(self, submission: Submission, slot: int) -> None:
        """Turn maintenance that found the log full into a follow-up, which gets freed capacity
        before clients do.
        """
        name = b"upkeep %d " % slot + submission.SerializeToString()
        self.follow_ups[name] = _in_slot(submission, slot)
        self._log_was_full = True

    @property
    def has_due_follow_ups(self) -> bool:
        return self._follow_ups_are_due or self._log_was_full

    def follow_ups_appended(self, count: int) -> None:
        """Remove the first `count` follow-ups, which are in the log. The log was too full for any
        others.
        """
        for name in list(islice(self.follow_ups, count)):
            del self.follow_ups[name]
        self._follow_ups_are_due = False
        # Keep the other commands. If they were dropped, this node would resend the requests that
        # led to them, and those requests would fill the logs of other groups.
        # Try again before every client batch, or clients would take all freed capacity.
        self._log_was_full = bool(self.follow_ups)

    # --- Completion ---

    def release(self, slots: list[int]) -> None:
        """Record that the commands in `slots` were applied or have failed."""
        self._in_flight.subtract(slots)
        assert min(self._in_flight.values()) >= 0, "a command was completed twice"

    def lose_leadership(self) -> None:
        for admitted in self.follow_ups.values():
            self._in_flight.subtract(admitted.ids)
        self.follow_ups.clear()


def _own_command(submission: Submission) -> Admitted:
    """Wrap a command that this node generated in a one-command batch, without validating it."""
    kind = Submission.DESCRIPTOR.fields_by_name[submission.WhichOneof("command") or ""].number
    return _in_slot(submission, kind)


def _in_slot(submission: Submission, slot: int) -> Admitted:
    # The command is encoded like a client's, so that it can share an entry with client commands.
    encoded = CommandBatch(submissions=[submission]).SerializeToString()
    return Admitted([submission], [slot], encoded)
