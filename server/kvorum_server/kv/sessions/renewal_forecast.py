"""Predicts the results of committed lease renewals that wait behind a sweep or a long backlog.

Either can outlast a TTL, and clients give up a lease whose renewal gets no response. The leader
therefore responds early if no preceding entry can change the result.
"""

from collections.abc import Sequence

from kvorum_proto.command_pb2 import Operation, Result, Submission
from kvorum_server.kv.sessions.generated_ids import ID_OFFSET_BITS, first_lease_id
from kvorum_server.kv.sessions.lease import LeaseTable

UNKNOWN = -1
GENERATED_IDS_MAX = 1 << 32
"""More lease ids than the unapplied entries can generate."""


class RenewalForecast:
    """Follows the unapplied entries in order. It is valid until the next entry is applied."""

    def __init__(self, leases: LeaseTable, applied_index: int, *, is_frozen: bool) -> None:
        self._is_uncertain = is_frozen
        self.entries = 0
        """The number of unapplied entries that have been added."""
        self._leases = leases
        self._deadlines: dict[int, int] = {}
        """The deadlines that the predicted renewals will set, by lease."""
        self._may_end: set[int] = set()
        """The leases that an added entry may revoke or expire."""
        self._may_start: set[int] = set()
        """The ids of the leases that an added entry may grant. 0 stands for any generated id."""
        self._first_index = applied_index + 1
        self._first_generated: set[int] = set()
        """The first lease id that the unapplied entries can generate with each of their seeds,
        without the partition's offset.
        """

    def add_entry(self, stamp: int, seed: int, commands: Sequence[Submission]) -> list[bytes]:
        """Return the encoded result of each command, or b"" if it is not certain."""
        self.entries += 1
        self._first_generated.add(first_lease_id(self._first_index, 0, seed))
        return [self._predict(stamp, command) for command in commands]

    def _predict(self, stamp: int, command: Submission) -> bytes:
        # A freeze rejects renewals, and the removal of running jobs ends their leases.
        self._is_uncertain |= command.HasField("freeze") or command.HasField("change_jobs")
        if self._is_uncertain:
            return b""
        self._note_changes(command)
        if command.HasField("claim"):
            self._may_start.add(command.claim.lease)
        elif command.HasField("end_job"):
            self._may_end.add(command.end_job.lease)
        elif command.add_jobs.options.remember_ms:
            self._may_start.add(0)
        for identity in command.lease_expire.leases:
            lease = self._leases.find(identity)
            if lease is not None and self._deadlines.get(identity, lease.deadline) <= stamp:
                self._may_end.add(identity)
        # A command with a session or a request id may be a duplicate, which renews nothing.
        if command.session or command.HasField("request"):
            return b""
        ttls_ms = [
            self._renew(identity, stamp, command.principal)
            for identity in command.lease_keep_alive.leases
        ]
        if not ttls_ms or UNKNOWN in ttls_ms:
            return b""
        result = Result()
        result.lease_keep_alive.ttl_ms.extend(ttls_ms)
        return result.SerializeToString()

    def _note_changes(self, step: Submission | Operation) -> None:
        if step.HasField("lease_revoke"):
            self._may_end.add(step.lease_revoke.lease)
        elif step.HasField("lease_grant") or step.put.ttl_ms:
            self._may_start.add(step.lease_grant.lease)  # 0 for a put
        for operation in (*step.txn.success, *step.txn.failure):
            self._note_changes(operation)

    def _may_be_granted(self, identity: int) -> bool:
        """Return whether an unapplied entry may create a lease with this id."""
        if identity in self._may_start:
            return True
        # Generated ids follow the log index. The modulo removes the partition's offset.
        return 0 in self._may_start and any(
            (identity - first) % (1 << ID_OFFSET_BITS) < GENERATED_IDS_MAX
            for first in self._first_generated
        )

    def _renew(self, identity: int, stamp: int, user: int) -> int:
        """Return the TTL that the renewal will report, or UNKNOWN."""
        lease = self._leases.find(identity)
        is_foreign = lease is not None and lease.owner != 0 and user not in (0, lease.owner)
        if lease is None or lease.is_ending or is_foreign:
            return UNKNOWN if self._may_be_granted(identity) else 0
        # A private lease ends with its key, which any write may remove. An unowned lease may get
        # another owner first.
        if lease.is_private or identity in self._may_end or user not in (0, lease.owner):
            return UNKNOWN
        self._deadlines[identity] = stamp + lease.ttl_ms
        return lease.ttl_ms
