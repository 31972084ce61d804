"""The methods of `AsyncClient` that show which partition and nodes hold a key."""

from kvorum._core.dispatch import Dispatcher
from kvorum._core.routing import RoutingTable
from kvorum._kv.key_value import KeyValue
from kvorum._operations import as_key
from kvorum._types import Bytes, Duration
from kvorum._types.membership import Partition


class PartitionMethods(KeyValue):
    async def partitions(self, *, timeout: Duration | None = None) -> tuple[Partition, ...]:
        """List the partitions of the cluster.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The partitions, with the leaders and replicas known to this client. Each partition holds
            a range of key hashes, and the result is sorted by the start of that range.

        Example::

            partitions = await kv.partitions()
            assert partitions[0].token_first == 0
        """
        table = await self._caller.table("partitions", timeout)
        return tuple(_describe(self._caller.dispatcher, table, group) for group in table.groups)

    async def partition_of(self, key: Bytes, *, timeout: Duration | None = None) -> Partition:
        """Return the partition of a key. Keys with the same `{tag}` are in the same partition.

        Args:
            key: The key. It does not have to exist.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The partition, with the leader and replicas known to this client.

        Example::

            assert await kv.partition_of("cart/{42}") == await kv.partition_of("{42}/orders")
        """
        table = await self._caller.table("partition_of", timeout)
        return _describe(self._caller.dispatcher, table, table.group_of(as_key(key)))


def _describe(dispatcher: Dispatcher, table: RoutingTable, group: int) -> Partition:
    tokens = table.tokens_of(group)
    holders = dispatcher.directory.holders_of(group)
    return Partition(group, tokens.first, tokens.last, dispatcher.leader_of(group), holders)
