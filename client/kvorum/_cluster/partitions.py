"""Where keys are: methods of AsyncClient for people who want to know why two keys cannot be in one
txn, or which nodes a key would miss.
"""

from kvorum._core.dispatch import Dispatcher
from kvorum._core.routing import RoutingTable
from kvorum._kv.key_value import KeyValue
from kvorum._operations import as_key
from kvorum._types import Bytes, Partition


class PartitionMethods(KeyValue):
    """Partition lookup methods of `AsyncClient`."""

    async def partitions(self, *, timeout: float | None = None) -> tuple[Partition, ...]:
        """All partitions in the order of their tokens, and who serves them as far as is known here."""
        table = await self._caller.table("partitions", timeout)
        return tuple(_describe(self._caller.dispatcher, table, group) for group in table.groups)

    async def partition_of(self, key: Bytes, *, timeout: float | None = None) -> Partition:
        """The partition that a key belongs to. Keys with the same ``{tag}`` share one.

        Example::

            assert await kv.partition_of("cart/{42}") == await kv.partition_of("{42}/orders")
        """
        table = await self._caller.table("partition_of", timeout)
        return _describe(self._caller.dispatcher, table, table.group_of(as_key(key)))


def _describe(dispatcher: Dispatcher, table: RoutingTable, group: int) -> Partition:
    tokens = table.tokens_of(group)
    holders = dispatcher.directory.holders_of(group)
    return Partition(group, tokens.first, tokens.last, dispatcher.leader_of(group), holders)
