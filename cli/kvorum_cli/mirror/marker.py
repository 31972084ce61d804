"""Marker keys, with which ``kvorum mirror`` distinguishes its own writes from those of others.

The mirror copies keys from a source cluster to a destination cluster. It keeps one bookkeeping key,
the marker, in each partition of the destination. The mirror writes in txns that check the marker's
value and replace it. This has three effects:

- A write that is delayed or retried cannot be applied after a later one.
- When a second mirror replaces the marker, the writes of the first one fail.
- If a copied key changes and the marker does not change in the same revision, another client
  changed the key. Such a change is a conflict.

A value that is too large for a txn is an exception. The mirror records its key in the marker first,
and then writes the value with a plain put.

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
from kvorum_cli.mirror.store import Entry, Revisions, Store, key_in_each_partition, partition_in

OVERWRITE = "--overwrite replaces and deletes keys until the destination equals the source"
OWN_REVISIONS_MAX = 100
"""The maximum length of `Marker.own_revisions`, the list of the mirror's own recent writes."""


class Marker(NamedTuple):
    """A record of the last write that ``kvorum mirror`` made to one destination partition.

    The record is stored under a bookkeeping key in that partition. If that key is absent or cannot
    be parsed, all fields have their default values.
    """

    origin: str = ""
    """A hash of the source cluster's id and of the key prefixes that ``kvorum mirror`` excludes.

    After a restart, the mirror compares this hash to recognize the records that it wrote earlier.
    """
    process: str = ""
    source_revision: int = 0
    """The latest known revision of the cluster that ``kvorum mirror`` copies from, summed over that
    cluster's partitions.
    """
    large_key: str = ""
    """The hash of the key that ``kvorum mirror`` will write next, if its value is too large for a
    txn. Otherwise "".

    After a crash, the mirror uses this hash to recognize that write as its own.
    """
    nonce: str = ""
    checked: int = 0
    """The revision of the destination cluster up to which ``kvorum mirror`` has finished checking
    for writes by other clients.
    """
    own_revisions: Sequence[int] = ()
    """The revisions at which the mirror itself recently wrote to the destination cluster.

    The mirror uses them to distinguish its own writes from those of other clients.
    """
    revision: int = 0
    """The revision at which this record was stored in the destination cluster.

    It comes from the key's metadata and is not part of the stored JSON.
    """

    def encode(self) -> bytes:
        """Serialize this marker, the progress record of ``kvorum mirror``, as JSON. The mirror
        stores the result under a bookkeeping key in the cluster to which it copies keys.

        The `revision` field is omitted, because the cluster assigns it when that key is written.
        """
        return json.dumps(dict(zip(self._fields[:-1], self, strict=False))).encode()

    @classmethod
    def decode(cls, entry: Entry | None) -> "Marker":
        """Parse and return the progress record that ``kvorum mirror`` stored as JSON in the
        key-value pair `entry`.

        Return an empty record if `entry` is None or its value is invalid.
        """
        try:
            marker = (
                cls(**json.loads(entry.value or b""), revision=entry.revision) if entry else cls()
            )
            marker = marker._replace(own_revisions=tuple(marker.own_revisions))
        except (TypeError, ValueError):
            return cls()
        numbers = marker.source_revision, marker.checked, *marker.own_revisions
        return marker if all(isinstance(number, int) for number in numbers) else cls()

    def covers(self, entry: Entry) -> bool:
        """Return whether `entry`, a change to a key, is exempt from the conflict check of ``kvorum
        mirror``.

        A conflict is a write to the destination cluster by another client. A change is exempt if
        the mirror made it, or if its revision is at most `self.checked`.
        """
        return (
            entry.revision <= self.checked  # an earlier check for conflicts included this revision
            # In the other two cases, the mirror made the change itself.
            or entry.revision in (self.revision, *self.own_revisions)
            or digest(entry.key) == self.large_key
        )

    def advanced(self, checked: int = 0, written: Sequence[int] = ()) -> "Marker":
        """Return a copy of this record with updated progress of ``kvorum mirror``.

        `checked` is the revision up to which the mirror has checked the destination cluster for
        writes by other clients. `written` lists the revisions of the mirror's own new writes.
        """
        checked = max(checked, self.checked)
        own = sorted({one for one in (*self.own_revisions, *written) if one > checked})
        # If the list is too long, its oldest revisions count as checked. An earlier write by
        # another client may then go undetected.
        while own and (own[0] == checked + 1 or len(own) > OWN_REVISIONS_MAX):
            checked = own.pop(0)
        return self._replace(checked=checked, own_revisions=tuple(own))


def digest(data: bytes) -> str:
    """Return a short hexadecimal hash of `data`."""
    return hashlib.blake2b(data, digest_size=8).hexdigest()


class Markers:
    """Reads and writes the bookkeeping keys of ``kvorum mirror``, the command that copies keys from
    a source cluster to a destination cluster.

    The destination has one such key per partition. The key records which mirror process wrote to
    that partition last.
    """

    def __init__(self, destination: Store, scope: Scope, source_id: int) -> None:
        self._destination = destination
        self._scope = scope
        origin = digest(repr((source_id, sorted(set(scope.excluded)))).encode())
        self._own = Marker(origin, secrets.token_hex(8))
        self._written: dict[int, Entry] = {}
        self._keys = key_in_each_partition(destination, MARKER_PREFIX, scope.prefix)
        self._current = dict.fromkeys(self._keys, self._own)
        self.is_claimed = False
        self.source_revision = 0
        """The latest known revision of the cluster being copied, summed over its partitions.

        ``kvorum mirror`` saves this number in the destination cluster. If the number is lower after
        a restart, the source was probably emptied or restored from a backup.
        """

    async def read(self, partition: int, revision: int = 0) -> Marker:
        """Return the progress marker that ``kvorum mirror`` stored in `partition` of the
        destination cluster. Read the marker at `revision`, or at the latest revision if that is 0.
        """
        return Marker.decode(await self._destination.get(self._keys[partition], revision))

    async def check_destination(self, revisions: Revisions) -> None:
        """Check that ``kvorum mirror`` can copy keys to the destination cluster without overwriting
        another client's data. Raise Stop if it cannot.

        Also raise Stop if a second mirror process has replaced this one, or if the source cluster's
        revision has decreased.

        `revisions` maps each destination partition to the revision at which that partition is
        checked.
        """
        markers = {}
        for partition, revision in revisions.items():
            marker = await self.read(partition, revision)
            if self.is_claimed and marker.process != self._own.process:
                raise _taken_over()
            # A marker with the same origin is from an earlier run, whose writes are allowed.
            markers[partition] = marker = marker if marker.origin == self._own.origin else Marker()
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
        """Register this process as the only ``kvorum mirror`` that may write the selected key
        prefix in the destination cluster. An earlier mirror process fails at its next write.

        `revisions` maps each destination partition to a revision. After that revision, a write to a
        mirrored key by any other client counts as a conflict.
        """
        # Overwrite each partition's marker key. A mirror writes only if that key still has the
        # value that the same mirror stored.
        for partition, checked in revisions.items():
            self._current[partition] = self._own.advanced(checked)
            entry = self._written[partition] = self._next(partition)
            previous = await self.read(partition, await self.put(partition, entry) - 1)
            if previous.origin == self._own.origin and previous.revision > checked:
                # The replaced mirror has continued to write since the check.
                written = *previous.own_revisions, previous.revision
                self._advance(partition, previous.checked, written)
                await self.write(partition, [])
        self.is_claimed = True

    def record_checked(self, revisions: Revisions) -> None:
        """Record that ``kvorum mirror`` need not check the destination cluster for conflicting
        writes up to `revisions` (one revision per partition).

        A conflicting write is a change to a copied key by a client other than the mirror.
        """
        for partition, revision in revisions.items():
            self._advance(partition, revision)

    def covers(self, entry: Entry) -> bool:
        """Return whether `entry`, a change to a key, is exempt from the conflict check of ``kvorum
        mirror``.

        A conflict is a write to the destination cluster by another client. A change is exempt if
        the mirror made it, or if an earlier conflict check included its revision.
        """
        return self._current[partition_in(self._destination, entry.key)].covers(entry)

    async def check_claim(self) -> None:
        """Raise Stop if another mirror process has taken over writing to the destination."""
        if (await self.read(min(self._written))).process != self._own.process:
            raise _taken_over()

    async def write(self, partition: int, entries: Sequence[Entry], large_key: bytes = b"") -> None:
        """Write the key-value pairs `entries` to `partition` of the destination cluster, in one
        txn. Raise Stop if another ``kvorum mirror`` process has taken over the destination.

        A value that is too large for a txn requires two calls. First call this method with the
        value's key as `large_key`, and then write the value with `put`.
        """
        # The txn also replaces the partition's marker key, and fails if that key was changed.
        # The marker names `large_key`, so that the later put is not reported as a conflict.
        entry = self._next(partition, large_key)
        revision = await self._destination.write_if(self._written[partition], [*entries, entry])
        if not revision:
            found = await self._destination.get(entry.key)
            if found is None or found.value != entry.value:  # otherwise a retry failed the compare
                raise _taken_over()
            revision = found.revision
        self._written[partition] = entry
        self._advance(partition, written=[revision])

    async def put(self, partition: int, entry: Entry) -> int:
        """Write the key-value pair `entry` to the mirror's destination cluster with a plain put
        request. Return the revision of the write.
        """
        revision = await self._destination.put(entry)
        # Record the revision, or the mirror would report it as another client's write.
        self._advance(partition, written=[revision])
        return revision

    async def release(self) -> None:
        """Delete the bookkeeping keys that this ``kvorum mirror`` process stored in the destination
        cluster.

        The next run then treats the copied keys as another client's data, and requires
        ``--overwrite`` to replace them.
        """
        for entry in self._written.values():
            found = await self._destination.get(entry.key)
            if found and Marker.decode(found).process == self._own.process:
                await self._destination.write_if(found, [Entry(entry.key, None)])

    def _advance(self, partition: int, checked: int = 0, written: Sequence[int] = ()) -> None:
        self._current[partition] = self._current[partition].advanced(checked, written)

    def _next(self, partition: int, large_key: bytes = b"") -> Entry:
        marker = self._current[partition]._replace(
            source_revision=self.source_revision,
            large_key=digest(large_key) if large_key else "",
            nonce=secrets.token_hex(8),
        )
        return Entry(self._keys[partition], marker.encode())


def _taken_over() -> Stop:
    return Stop(
        Exit.LOST,
        "another mirror has taken over this destination and prefix, or the keys under "
        f"{quoted(MARKER_PREFIX)} were changed; run only one mirror for each prefix",
    )
