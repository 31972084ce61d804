"""Builds and caches the hello that a node sends to its clients.

The hello contains the cluster id, the node's identity and the partition table, which lists the
replicas and the leader of each partition. Every node knows the replicas of all partitions, but
knows the leader only of those that it has a replica of.

The node checks periodically whether the partitions, the members or the feature level have changed.
If so, it increments the version of the partition table and sends a new hello to its clients. Every
reply frame carries that version too. Versions are local to a process and cannot be compared between
nodes.
"""

from kvorum_proto.kv_pb2 import Partition, PartitionTable, ServerHello
from kvorum_proto.wire.tokens import TokenRange
from kvorum_server.api.native.client_streams import WIRE_VERSION
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.types import CATALOG_GROUP, GroupId, NodeId, ReplicaId


class HelloCache:
    def __init__(self, manager: ReplicaManager, name: str, request_bytes_max: int) -> None:
        self._manager = manager
        self._name = name
        self._request_bytes_max = request_bytes_max
        self._known: tuple[tuple[int, int], dict[GroupId, ReplicaId | None]] | None = None
        """The catalog's applied (index, term) and the leaders at the last refresh."""
        self.hello = ServerHello()
        self.refresh()

    def refresh(self) -> bool:
        """Update ``hello``. Return whether the catalog has applied an entry, or any leader has
        changed, since the last call.
        """
        manager = self._manager
        bootstrap = manager.bootstrap
        if bootstrap is None:
            return False
        catalog = manager.replicas.get(CATALOG_GROUP)
        known = (catalog.applied if catalog is not None else (0, 0), manager.directory.leaders())
        if known == self._known:
            return False
        self._known = known
        addresses = {
            identity: address for identity, (_, address) in manager.directory.addresses().items()
        }
        partitions = [
            self._partition(number, bootstrap.partitions, addresses)
            for number in range(bootstrap.partitions)
        ]
        present = self.hello
        if (
            partitions != present.table.partitions
            or [*addresses.values()] != present.addresses
            or manager.directory.level != present.level
        ):
            self.hello = ServerHello(
                wire_version=WIRE_VERSION,
                cluster_id=bootstrap.cluster_id,
                member=manager.identity,
                name=self._name,
                table=PartitionTable(
                    version=present.table.version + 1,
                    partitions=partitions,
                    catalog_index=known[0][0],
                ),
                addresses=addresses.values(),
                address=addresses.get(manager.identity, ""),
                level=manager.directory.level,
                request_bytes_max=self._request_bytes_max,
            )
        return True

    def _partition(self, number: int, partitions: int, addresses: dict[NodeId, str]) -> Partition:
        directory = self._manager.directory
        group = number + 1  # group 0 is the catalog
        tokens = TokenRange.of_partition(number, partitions)
        return Partition(
            group=group,
            token_first=tokens.first,
            token_last=tokens.last,
            leader=addresses.get(directory.leader_of(group) or 0, ""),
            replicas=[
                addresses[holder] for holder in directory.holders(group) if holder in addresses
            ],
        )
