"""Undo the writes of a test, so that tests can share a node without namespaces."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from operator import attrgetter

from kvorum._blocking_client import Client
from kvorum._errors import Compacted, LeaseNotFound
from kvorum._kv.fences.enclosing import dropping_acquisitions
from kvorum._kv.ranges.timeline import Timeline
from kvorum._operations import RESERVED, TO_THE_END, Delete, RecipeKey
from kvorum._types import Item

DELETES_PER_TXN = 100
EMPTY_REVISION = 1
"""The revision of a new partition."""


class Rollbacks:
    """Restores the keys of a one-partition cluster. It keeps a copy of them, so that a block costs
    only as much as its changes.
    """

    def __init__(self, kv: Client) -> None:
        self.kv = kv
        self._items: dict[bytes, Item] = {}
        self._revision = EMPTY_REVISION
        """`_items` includes all changes up to this revision."""

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Restore the keys after the block, and revoke its new leases.

        Unlike `Client.revert`, this includes the keys of recipes and works after a compaction.
        A key whose lease has ended cannot be restored, and is deleted.
        """
        items = self._current_items()
        leases = self._lease_ids()
        try:
            # The rollback revokes a lock that is still held, which must not reject later tests.
            with dropping_acquisitions():
                yield
        finally:
            self._restore(items, leases)

    def _restore(self, items: dict[bytes, Item], leases: set[int]) -> None:
        kv = self.kv
        found = self._current_items()
        # Unchanged keys usually share their item, and comparing identities is much faster.
        suspects = [item for key, item in items.items() if item is not found.get(key)]
        # In key order, the `options/` of a job are restored after its state and deleted before its
        # payload. The node's rules for groups would otherwise reject a write, or add new keys.
        for item in sorted(suspects, key=attrgetter("key")):
            if item != found.get(item.key):
                try:
                    kv.put(RecipeKey(item.key), item.value, lease=item.lease or None)
                except LeaseNotFound:  # for example, the test has released a lock
                    kv.delete(RecipeKey(item.key))
        deletes = [Delete(RecipeKey(key)) for key in sorted(found.keys() - items.keys())]
        for first in range(0, len(deletes), DELETES_PER_TXN):
            kv.txn(then=deletes[first : first + DELETES_PER_TXN])
        for lease in self._lease_ids() - leases:
            with suppress(LeaseNotFound):
                kv.revoke_lease(lease)

    def _current_items(self) -> dict[bytes, Item]:
        self.kv._thread.run(self._update)
        return self._items.copy()

    async def _update(self) -> None:
        kv = self.kv._original
        timeline = await Timeline.of(kv._caller, RESERVED, TO_THE_END, None, "rollback")
        ((group, revision),) = (await timeline.now()).items()
        changes = timeline.changes(group, after=self._revision, keys_only=True)
        try:
            keys = {RecipeKey(change.item.key) async for change in changes}
        except Compacted:
            scans = kv.scan(prefix=RecipeKey(RESERVED)), kv.scan()
            self._items = {item.key: item for scan in scans async for item in scan}
        else:
            for key, item in (await kv.get_many(keys)).items():
                if item is None:
                    self._items.pop(key, None)
                else:
                    self._items[key] = item
        self._revision = revision

    def _lease_ids(self) -> set[int]:
        return {lease.id for lease in self.kv.leases()}
