"""Leases: keys that stay for as long as somebody says that they shall.

A lease lives ``ttl_ms`` of log time after its grant and after each keep-alive. Nothing ends by
itself: the leader asks ``due`` at every tick and proposes what it finds, and apply ends a lease
only if its deadline is not after the stamp of that very entry. So a leader that was deposed, or was
slow, ends nothing that was renewed meanwhile, and no node's clock is ever asked.
"""

from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from itertools import islice
from typing import NamedTuple

from kvorum_proto.command_pb2 import ErrorCode, LeaseKeepAlive, Submission
from kvorum_server.config import Config
from kvorum_server.kv.owners import Owners
from kvorum_server.kv.refusal import Refusal
from kvorum_server.kv.rows import LEASE_ID, LEASE_ROW, encoded_owner, owner_in
from kvorum_server.kv.session import POSITION_BITS
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import (
    DamagedRows,
    Table,
    escape,
    table_end,
    table_prefix,
    unescape,
)

LOOKS_MAX = 4096
"""Heap entries that ``due`` looks at in one call: a new leader finds all of them out of date."""

HEAP_SLACK = 64
"""Entries of leases that are gone are not worth a clean-up while they are so few."""

TIMESTAMP_INTERVAL_MS = 3000
"""The longest gap between the entries of a group with leases. Log time resumes at the last entry
when all nodes restart, so this bounds the time that a lease can regain."""


def timestamp_command() -> Submission:
    """Return a command without effect, whose entry records the log time. Every release knows it."""
    return Submission(lease_keep_alive=LeaseKeepAlive())


class LeaseState(NamedTuple):
    """One lease. Deadline in milliseconds of log time.

    A *private* one is made by a put with a ttl, for that key alone. It goes with its last key, and
    so does one that is *ending*.
    """

    ttl_ms: int
    deadline: int
    is_ending: bool
    is_private: bool
    keys: int
    owner: int = 0
    """Number of the user who has begun it; 0: nobody was asked, and the first who renews it has it.
    """


class LeaseTable:
    """All leases of a group. ``begin_entry``, then changes, then ``finish_entry``.

    Which keys a lease has stands in rows only; memory knows how many. ``Versions`` tells this table
    when a key changes its lease (``move``), because it alone knows which lease a key had.

    >>> from kvorum_server.storage.memory import MemoryEngine
    >>> leases = LeaseTable(1, Overlay(MemoryEngine()), Config())
    >>> leases.begin_entry(index=9, stamp=1000)
    >>> leases.grant(5, ttl_ms=2000), leases.renew(5), leases.renew(6)
    (5, 2000, 0)
    >>> leases.finish_entry()
    >>> leases.due(2999), leases.due(3000)
    ([], [5])
    """

    __slots__ = (
        "_changed",
        "_due_max",
        "_heap",
        "_key_prefix",
        "_keys_max",
        "_leases",
        "_leases_max",
        "_next_identity",
        "_overlay",
        "_prefix",
        "_space",
        "_undo",
        "_undo_keys",
        "owners",
        "stamp",
        "user",
        "user_leases_max",
    )

    def __init__(self, space: int, overlay: Overlay, config: Config) -> None:
        self._space = space
        self._overlay = overlay
        self._prefix = table_prefix(space, Table.LEASE)
        self._key_prefix = table_prefix(space, Table.LEASE_KEY)
        self._leases_max = config.leases_max
        self._keys_max = config.lease_keys_max
        self._due_max = config.range_keys_max
        self.stamp = 0
        """Log time of the entry being applied, milliseconds."""
        self.user = 0
        """Number of the user whose command is being applied; 0: who may do it with every lease."""
        self.user_leases_max = 0
        """The limit for that user, from the command being applied; 0 = none."""
        self._next_identity = 0
        self._changed: set[int] = set()
        self._undo: dict[int, LeaseState | None] | None = None
        self._undo_keys: list[tuple[bytes, bytes | None]] = []
        self._leases = self._load()
        self.owners = _owners_of(self._leases)
        self._heap: list[tuple[int, int]] = []
        self._rebuild_heap()

    def __len__(self) -> int:
        return len(self._leases)

    def find(self, identity: int) -> LeaseState | None:
        """The lease as it is now, None when there is none of this id."""
        return self._leases.get(identity)

    def find_own(self, identity: int) -> LeaseState | None:
        """The same for the present user, who cannot tell the leases of others from none: their ids
        can be guessed.
        """
        lease = self._leases.get(identity)
        is_foreign = lease is not None and lease.owner and self.user not in (0, lease.owner)
        return None if is_foreign else lease

    # --- Entries and transactions ---

    def begin_entry(self, index: int, stamp: int) -> None:
        """The next changes belong to one entry, stamped with log time (ms)."""
        assert not self._changed, "the entry before is finished"
        self.stamp = stamp
        self._next_identity = index << POSITION_BITS

    def finish_entry(self) -> None:
        """Writes a row for every lease that the entry has changed."""
        assert self._undo is None, "a transaction ends with its command"
        for identity in self._changed:
            key = self._prefix + LEASE_ID.pack(identity)
            lease = self._leases.get(identity)
            if lease is None:
                self._overlay.delete(key)
            else:
                ttl_ms, deadline, is_ending, is_private, _, owner = lease
                row = LEASE_ROW.pack(ttl_ms, deadline, is_ending, is_private)
                self._overlay.put(key, row + encoded_owner(owner))
        self._changed.clear()

    def begin_transaction(self) -> None:
        """From here to ``end_transaction`` everything can be rolled back."""
        assert self._undo is None, "transactions do not nest here"
        self._undo = {}

    def end_transaction(self) -> None:
        """What was changed stays."""
        self._undo = None
        self._undo_keys = []

    def roll_back(self) -> None:
        """Undoes every change since ``begin_transaction``."""
        assert self._undo is not None, "there is a transaction to undo"
        leases, keys = self._undo, self._undo_keys
        self.end_transaction()
        for identity, lease in leases.items():
            self._set(identity, lease)
        for row_key, row in reversed(keys):
            self._put_key(row_key, row)

    # --- What commands do ---

    def grant(self, identity: int, ttl_ms: int, *, is_private: bool = False) -> int:
        """Begins a lease and returns its id; 0 = the group chooses one.

        Refuses an id that exists, and a lease too many.
        """
        if identity in self._leases:
            raise Refusal(ErrorCode.LEASE_EXISTS, f"lease {identity} exists; choose another id")
        if len(self._leases) >= self._leases_max:
            raise Refusal(
                ErrorCode.LIMIT_EXCEEDED, f"the group has leases_max ({self._leases_max}) leases"
            )
        if 0 < self.user_leases_max <= self.owners.count(self.user):
            raise Refusal(
                ErrorCode.LIMIT_EXCEEDED,
                f"this user has user_leases_max ({self.user_leases_max}) leases in the group; "
                "revoke some, or use fewer keys with a ttl",
            )
        if identity == 0:
            identity = self._choose()
        deadline = self.stamp + ttl_ms
        self._set(identity, LeaseState(ttl_ms, deadline, False, is_private, 0, self.user))
        return identity

    def _choose(self) -> int:
        """An id that no lease has, or ever had unless a client chose it: made of the entry's index
        and, below it, a number in the entry, as those of sessions are.
        """
        while self._next_identity in self._leases:
            self._next_identity += 1
        self._next_identity += 1
        return self._next_identity - 1

    def renew(self, identity: int) -> int:
        """Begins the time of a lease anew; its ttl in milliseconds, 0 when it is gone or ending."""
        lease = self.find_own(identity)
        if lease is None or lease.is_ending:
            return 0
        owner = lease.owner or self.user
        self._set(identity, lease._replace(deadline=self.stamp + lease.ttl_ms, owner=owner))
        return lease.ttl_ms

    def end(self, identity: int) -> None:
        """From now on the lease lives only until its last key is deleted.

        Keys go together with their lease, in one revision. Where there are more of them than one
        command may touch, the lease is *ending*: nobody can renew it or give it another key, and
        the leader goes on until the last key is gone.
        """
        lease = self._leases[identity]
        deadline = min(lease.deadline, self.stamp)
        self._keep_for_keys(identity, lease._replace(deadline=deadline, is_ending=True))

    def check_key(self, identity: int, present_lease: int) -> None:
        """Refuses a key for a lease that cannot have it; ``present_lease`` has the key now."""
        lease = self.find_own(identity)
        if lease is None:
            raise Refusal(ErrorCode.LEASE_NOT_FOUND, f"lease {identity} does not exist")
        if lease.is_ending:
            raise Refusal(ErrorCode.LEASE_NOT_FOUND, f"lease {identity} is ending")
        if identity == present_lease:
            return
        if lease.is_private:
            raise Refusal(ErrorCode.INVALID_REQUEST, f"lease {identity} belongs to another key")
        if lease.keys >= self._keys_max:
            raise Refusal(
                ErrorCode.LIMIT_EXCEEDED,
                f"lease {identity} has lease_keys_max ({self._keys_max}) keys; grant another",
            )

    def move(self, escaped: bytes, source: int, target: int) -> None:
        """A key leaves one lease and comes to another; 0 stands for none."""
        if source:
            self._put_key(self._key_prefix + LEASE_ID.pack(source) + escaped, None)
            lease = self._leases[source]
            assert lease.keys > 0, "a key leaves a lease that had it"
            self._keep_for_keys(source, lease._replace(keys=lease.keys - 1))
        if target:
            self._put_key(self._key_prefix + LEASE_ID.pack(target) + escaped, b"")
            lease = self._leases[target]
            self._set(target, lease._replace(keys=lease.keys + 1))

    def keys(self, identity: int, count_max: int, first: bytes = b"") -> list[bytes]:
        """Keys of a lease in key order, from ``first`` on."""
        return list(islice(self.each_key(identity, first), count_max))

    def each_key(self, identity: int, first: bytes = b"") -> Iterator[bytes]:
        """The same, one after the other, as long as nothing is changed."""
        prefix = self._key_prefix + LEASE_ID.pack(identity)
        end = self._key_prefix + LEASE_ID.pack(identity + 1)
        for key, _ in self._overlay.scan(prefix + (escape(first) if first else b""), end):
            yield unescape(key[len(prefix) :])

    def above(self, identity: int) -> Iterator[tuple[int, LeaseState]]:
        """The leases with larger ids, in the order of their ids; between entries."""
        start = self._prefix + LEASE_ID.pack(max(0, identity) + 1)
        for row_key, _ in self._overlay.scan(start, table_end(self._space, Table.LEASE)):
            (found,) = LEASE_ID.unpack_from(row_key, len(self._prefix))
            yield found, self._leases[found]

    # --- What the leader asks ---

    def due(self, log_time: int) -> list[int]:
        """Leases whose time is over at ``log_time`` and those that are ending, as many as one
        command may end. Changes nothing: what is proposed may be lost.
        """
        heap = self._heap
        found: dict[int, int] = {}
        for _ in range(LOOKS_MAX):
            if not heap or heap[0][0] > log_time or len(found) == self._due_max:
                break
            _, identity = heappop(heap)
            lease = self._leases.get(identity)
            if lease is not None and lease.deadline > log_time:
                heappush(heap, (lease.deadline, identity))
            elif lease is not None:
                found[identity] = lease.deadline
        for identity, deadline in found.items():
            heappush(heap, (deadline, identity))
        return list(found)

    # --- Inside ---

    def _keep_for_keys(self, identity: int, lease: LeaseState) -> None:
        """Changes a lease; it is over when it has no key and lived only for that."""
        is_over = lease.keys == 0 and (lease.is_ending or lease.is_private)
        self._set(identity, None if is_over else lease)

    def _set(self, identity: int, lease: LeaseState | None) -> None:
        """What a lease is from now on; None: it is gone."""
        before = self._leases.get(identity)
        if self._undo is not None:
            self._undo.setdefault(identity, before)
        self._changed.add(identity)
        self.owners.move(
            identity, 0 if before is None else before.owner, 0 if lease is None else lease.owner
        )
        if lease is None:
            self._leases.pop(identity, None)
        else:
            self._leases[identity] = lease
            if before is None or lease.deadline < before.deadline:
                heappush(self._heap, (lease.deadline, identity))
        if len(self._heap) > 2 * len(self._leases) + HEAP_SLACK:
            self._rebuild_heap()

    def _put_key(self, row_key: bytes, row: bytes | None) -> None:
        """Writes that a lease has a key, or (None) that it has it no more."""
        if self._undo is not None:
            self._undo_keys.append((row_key, b"" if row is None else None))
        if row is None:
            self._overlay.delete(row_key)
        else:
            self._overlay.put(row_key, row)

    def _rebuild_heap(self) -> None:
        """Makes the heap from the leases that there are.

        It finds what is due: it has an entry for each lease under the deadline that it had some
        time ago. Renewals do not touch it; an entry that comes up too early goes back under the
        present deadline. What is left over from leases that are gone is thrown out when it is more
        than half.
        """
        self._heap = [(lease.deadline, identity) for identity, lease in self._leases.items()]
        heapify(self._heap)

    def _load(self) -> dict[int, LeaseState]:
        """The leases as the rows tell them. Raises DamagedRows."""
        keys: dict[int, int] = {}
        end = table_end(self._space, Table.LEASE_KEY)
        for row_key, _ in self._overlay.scan(self._key_prefix, end):
            (identity,) = LEASE_ID.unpack_from(row_key, len(self._key_prefix))
            keys[identity] = keys.get(identity, 0) + 1
        leases = {}
        for row_key, row in self._overlay.scan(self._prefix, table_end(self._space, Table.LEASE)):
            (identity,) = LEASE_ID.unpack_from(row_key, len(self._prefix))
            ttl_ms, deadline, is_ending, is_private = LEASE_ROW.unpack_from(row)
            count, owner = keys.pop(identity, 0), owner_in(row, LEASE_ROW.size)
            leases[identity] = LeaseState(ttl_ms, deadline, is_ending, is_private, count, owner)
        if keys:
            raise DamagedRows(self._space, f"there are keys of leases that are not: {list(keys)}")
        return leases

    def check_invariants(self) -> None:
        """Memory is what the rows say; raises AssertionError if not.

        The heap has an entry at or before the deadline of every lease; its form is all that is no
        function of the rows.
        """
        assert not self._changed, "invariants hold between entries"
        assert self._leases == self._load(), "memory holds the leases of the rows"
        assert self.owners.by_user == _owners_of(self._leases).by_user, "the index has every owner"
        noted: dict[int, int] = {}
        for deadline, identity in self._heap:
            noted[identity] = min(deadline, noted.get(identity, deadline))
        for identity, lease in self._leases.items():
            assert noted[identity] <= lease.deadline, "no lease is found due too late"
            assert lease.keys or not (lease.is_ending or lease.is_private), "it went with its keys"
        assert len(self._heap) <= 2 * len(self._leases) + HEAP_SLACK, "the heap is bounded"


def _owners_of(leases: dict[int, LeaseState]) -> Owners:
    owners = Owners()
    for identity, lease in leases.items():
        owners.move(identity, 0, lease.owner)
    return owners
