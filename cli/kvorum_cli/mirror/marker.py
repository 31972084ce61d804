"""Marker keys, with which ``kvorum mirror`` distinguishes its own writes from those of others.

The mirror keeps one bookkeeping key, the marker, in each partition of the destination. Each write
is a txn that checks and replaces the marker's value. This has three effects:

- A write that is delayed or retried cannot be applied after a later one.
- When a second mirror replaces the marker, the writes of the first one fail.
- If a copied key changes and the marker does not change in the same revision, another client
  changed the key. Such a change is a conflict.

A value that is too large for a txn is an exception. The mirror first records the value's key in the
marker, and then writes the value with a plain put.

The mirror watches the destination to detect conflicts. That watch lags behind the writes, so the
marker also stores the last revision that was checked. After a restart, the mirror checks the keys
that changed after that revision.
"""

import hashlib
import json
import secrets
from collections.abc import Sequence
from typing import NamedTuple

from kvorum_cli.exits import Exit, Stop
from kvorum_cli.mirror.scope import MARKER_PREFIX, Scope, quoted
from kvorum_cli.mirror.store import KeyState, Revisions, Store, key_in_each_partition, partition_in

OVERWRITE = "--overwrite replaces and deletes keys until the destination equals the source"
OWN_REVISIONS_MAX = 100


class Marker(NamedTuple):
    """The value of a marker key. An absent or invalid key has the default values."""

    origin: str = ""
    """A hash of the source's id and the excluded prefixes. Runs of the same mirror share it."""
    process: str = ""
    """The random id of the mirror process that wrote the marker."""
    source_revision: int = 0
    """The latest known revision of the source, summed over its partitions."""
    large_key: str = ""
    """The hash of the key that the mirror is about to write with a plain put, if any."""
    nonce: str = ""
    """Makes every value unique, so that a txn's comparison succeeds only once."""
    checked: int = 0
    """The revision of the destination up to which conflicts have been ruled out."""
    own_revisions: Sequence[int] = ()
    """The revisions of the mirror's own writes after `checked`."""
    revision: int = 0
    """The revision of the marker key, from its metadata."""

    def encode(self) -> bytes:
        """Return the JSON of all fields except `revision`, which the cluster assigns."""
        return json.dumps(dict(zip(self._fields[:-1], self, strict=False))).encode()

    @classmethod
    def decode(cls, entry: KeyState | None) -> Marker:
        if entry is None:
            return cls()
        try:
            marker = cls(**json.loads(entry.value or b""), revision=entry.revision)
            marker = marker._replace(own_revisions=tuple(marker.own_revisions))
        except TypeError, ValueError:
            return cls()
        numbers = marker.source_revision, marker.checked, *marker.own_revisions
        return marker if all(isinstance(number, int) for number in numbers) else cls()

    def covers(self, entry: KeyState) -> bool:
        """Return whether the change `entry` is known not to be a conflict."""
        return (
            entry.revision <= self.checked
            # In the other two cases, the mirror made the change itself.
            or entry.revision in (self.revision, *self.own_revisions)
            or digest(entry.key) == self.large_key
        )

    def advanced(self, checked: int = 0, written: Sequence[int] = ()) -> Marker:
        """Return a copy with a later `checked` revision, and the mirror's newly `written`
        revisions.
        """
        checked = max(checked, self.checked)
        own = sorted(
            {revision for revision in (*self.own_revisions, *written) if revision > checked}
        )
        # If the mirror itself wrote the revision after `checked`, that revision cannot be a
        # conflict, so `checked` can advance. If the list is too long, its oldest revisions count as
        # checked too, so an earlier write by another client may go undetected.
        while own and (own[0] == checked + 1 or len(own) > OWN_REVISIONS_MAX):
            checked = own.pop(0)
        return self._replace(checked=checked, own_revisions=tuple(own))


def digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=8).hexdigest()


class Markers:
    """Reads and writes the markers of all the destination's partitions."""

    def __init__(self, destination: Store, scope: Scope, source_id: int) -> None:
        self._destination = destination
        self._scope = scope
        origin = digest(repr((source_id, sorted(set(scope.excluded)))).encode())
        self._own = Marker(origin, secrets.token_hex(8))
        self._written: dict[int, KeyState] = {}
        """This process's last marker in each partition, which the next txn expects."""
        self._keys = key_in_each_partition(destination, MARKER_PREFIX, scope.prefix)
        self._current = dict.fromkeys(self._keys, self._own)
        """For each partition, a marker with the latest `checked` and `own_revisions`, which the
        next write stores.
        """
        self.is_claimed = False
        """Whether `claim` has completed at least once in this process."""
        self.source_revision = 0
        """The source's current revision, summed over its partitions. If a stored marker has a
        higher one, the source was probably emptied or restored.
        """

    async def read(self, partition: int, revision: int = 0) -> Marker:
        """Return the marker of `partition` at `revision` (0 = now)."""
        return Marker.decode(await self._destination.get(self._keys[partition], revision))

    async def check_destination(self, revisions: Revisions) -> None:
        """Raise Stop if the destination has another client's keys at `revisions`.

        Also raise Stop if another mirror has taken over, or if the source's revision has decreased.
        """
        markers = {}
        for partition, revision in revisions.items():
            marker = await self.read(partition, revision)
            if self.is_claimed and marker.process != self._own.process:
                raise _taken_over()
            # Only the writes of an earlier run, whose marker has the same origin, are allowed.
            if marker.origin != self._own.origin:
                marker = Marker()
            markers[partition] = marker
            if marker.source_revision > self.source_revision:
                raise Stop(
                    Exit.CONFLICT,
                    "the source cluster has a lower revision than when the mirror last copied it, "
                    f"so it was probably emptied or restored; {OVERWRITE}",
                )
        async for entry in self._scope.scan(self._destination, revisions):
            if not markers[partition_in(self._destination, entry.key)].covers(entry):
                raise Stop(
                    Exit.CONFLICT,
                    f"the destination has the key {quoted(entry.key)}, which this mirror did not "
                    f"write; select other keys with --prefix or --exclude; {OVERWRITE}",
                )

    async def claim(self, revisions: Revisions) -> None:
        """Overwrite the markers, so that an earlier mirror process fails at its next write.

        Writes by other clients after `revisions` count as conflicts.
        """
        for partition, checked in revisions.items():
            self._current[partition] = self._own.advanced(checked)
            entry = self._written[partition] = self._next(partition)
            claimed_at = await self.put(partition, entry)
            previous = await self.read(partition, claimed_at - 1)
            if previous.origin == self._own.origin and previous.revision > checked:
                # The previous mirror process continued to write after `revisions`. Adopt its
                # writes, so that they do not count as conflicts.
                written = *previous.own_revisions, previous.revision
                self._advance(partition, previous.checked, written)
                await self.write(partition, [])  # stores the updated marker
        self.is_claimed = True

    def record_checked(self, revisions: Revisions) -> None:
        for partition, revision in revisions.items():
            self._advance(partition, revision)

    def covers(self, entry: KeyState) -> bool:
        return self._current[partition_in(self._destination, entry.key)].covers(entry)

    async def check_claim(self) -> None:
        """Raise Stop if another mirror process has taken over writing to the destination."""
        # A mirror claims every partition, so one marker is enough.
        if (await self.read(min(self._written))).process != self._own.process:
            raise _taken_over()

    async def write(
        self, partition: int, entries: Sequence[KeyState], large_key: bytes = b""
    ) -> None:
        """Write `entries` and a new marker in one txn. Raise Stop if another mirror has taken over.

        `large_key` announces the key that the caller writes next with `put`.
        """
        entry = self._next(partition, large_key)
        revision = await self._destination.write_if(self._written[partition], [*entries, entry])
        if not revision:
            # A retry of an applied txn also fails the comparison, but finds the new marker.
            found = await self._destination.get(entry.key)
            if found is None or found.value != entry.value:
                raise _taken_over()
            revision = found.revision
        self._written[partition] = entry
        self._advance(partition, written=[revision])

    async def put(self, partition: int, entry: KeyState) -> int:
        """Write `entry` with a plain put, and return the revision."""
        revision = await self._destination.put(entry)
        # Record the revision, or the mirror would report it as another client's write.
        self._advance(partition, written=[revision])
        return revision

    async def release(self) -> None:
        """Delete this process's markers, so that the next run requires ``--overwrite``."""
        for entry in self._written.values():
            found = await self._destination.get(entry.key)
            if found and Marker.decode(found).process == self._own.process:
                await self._destination.write_if(found, [KeyState(entry.key, None)])

    def _advance(self, partition: int, checked: int = 0, written: Sequence[int] = ()) -> None:
        self._current[partition] = self._current[partition].advanced(checked, written)

    def _next(self, partition: int, large_key: bytes = b"") -> KeyState:
        marker = self._current[partition]._replace(
            source_revision=self.source_revision,
            large_key=digest(large_key) if large_key else "",
            nonce=secrets.token_hex(8),
        )
        return KeyState(self._keys[partition], marker.encode())


def _taken_over() -> Stop:
    return Stop(
        Exit.LOST,
        "another mirror has taken over this destination and prefix, or the keys under "
        f"{quoted(MARKER_PREFIX)} were changed; run only one mirror for each prefix",
    )
