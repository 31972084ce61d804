"""Undo the writes of a test, so that tests can share a node without namespaces."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import chain

from kvorum._blocking_client import Client
from kvorum._errors import LeaseNotFound
from kvorum._operations import RESERVED, Delete, RecipeKey
from kvorum._types import Item

DELETES_PER_TXN = 100


@contextmanager
def restoring(kv: Client) -> Iterator[None]:
    """Restore the keys of a one-partition cluster after the block, and revoke its new leases.

    Unlike `Client.revert`, this includes the keys of recipes and does not depend on the history.
    A key whose lease has ended cannot be restored, and is deleted.
    """
    items = _all_items(kv)
    leases = _lease_ids(kv)
    try:
        yield
    finally:
        _restore(kv, items, leases)


def _restore(kv: Client, items: dict[RecipeKey, Item], leases: set[int]) -> None:
    found = _all_items(kv)
    for key, item in items.items():
        if item != found.get(key):
            try:
                kv.put(key, item.value, lease=item.lease or None)
            except LeaseNotFound:  # for example, the test has released a lock
                kv.delete(key)
    deletes = [Delete(key) for key in found if key not in items]
    for first in range(0, len(deletes), DELETES_PER_TXN):
        kv.txn(then=deletes[first : first + DELETES_PER_TXN])
    for lease in _lease_ids(kv) - leases:
        with suppress(LeaseNotFound):
            kv.revoke_lease(lease)


def _all_items(kv: Client) -> dict[RecipeKey, Item]:
    items = chain(kv.scan(prefix=RecipeKey(RESERVED)), kv.scan())
    return {RecipeKey(item.key): item for item in items}


def _lease_ids(kv: Client) -> set[int]:
    return {lease.id for lease in kv.leases()}
