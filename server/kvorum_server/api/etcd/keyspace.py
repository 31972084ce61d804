"""Maps the keys of etcd clients to the keys that kvorum stores.

All these keys must be in one partition, because each partition has its own revisions, leases and
watches. A cluster with several partitions therefore needs the option ``--etcd-tag NAME``, which
adds the prefix ``{NAME}`` to every key.
"""

from typing import Final

from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto.wire.tokens import partition_of
from kvorum_server.api.backend.hold import Hold
from kvorum_server.api.backend.sdk import FIRST_KEY, RESERVED, prefix_end
from kvorum_server.api.backend.statuses import NO_LEADER
from kvorum_server.api.backend.subscription import has_leader_contact
from kvorum_server.api.etcd.errors import EMPTY_KEY, EtcdError, kvorum_failure
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.transport.status import Status
from kvorum_server.types import TO_THE_END

RESERVED_KEY: Final = kvorum_failure(
    Status.INVALID_ARGUMENT, "keys that begin with a zero byte are reserved; use another key"
)


class Keyspace:
    """Converts between etcd's keys and the stored keys under `tag`, and fills in response headers.

    The constructor raises EtcdError before the node has joined, or without a `tag` in a cluster
    with several partitions.
    """

    def __init__(self, manager: ReplicaManager, tag: str) -> None:
        bootstrap = manager.bootstrap
        if bootstrap is None:
            raise EtcdError(NO_LEADER)
        if bootstrap.partitions > 1 and not tag:
            reason = (
                f"this cluster has {bootstrap.partitions} partitions, but etcd's API needs all its "
                "keys in one; start every node with the same --etcd-tag NAME"
            )
            raise EtcdError(kvorum_failure(Status.FAILED_PRECONDITION, reason))
        self._manager = manager
        self.prefix = b"{" + tag.encode() + b"}" if tag else b""
        self.group = partition_of(self.prefix, bootstrap.partitions) + 1  # group 0 is the catalog
        self.cluster_id = int.from_bytes(bootstrap.cluster_id[:8], "big")
        self._term = 1
        self._revision = 1  # as in etcd, the revision of an empty store
        self._knows_leader_revision = False
        self.compacted_revision = 0
        """The highest revision at which this node has acknowledged a compaction to a client."""

    # --- Keys ---

    def stored_key(self, key: bytes) -> bytes:
        """Return the stored form of `key`. Raise EtcdError if it is empty or reserved."""
        if not key:
            raise EtcdError(EMPTY_KEY)
        if key.startswith(RESERVED):
            raise EtcdError(RESERVED_KEY)
        return self.prefix + key

    def stored_range(self, key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
        """Return the stored (start, end) of an etcd range. It excludes the reserved keys, so that
        deleting all keys does not break kvorum's locks and queues.
        """
        if not key or not range_end:
            return self.stored_key(key), b""  # raises if `key` is empty
        start = self.prefix + max(key, FIRST_KEY)
        if range_end == TO_THE_END:
            return start, prefix_end(self.prefix)
        return start, self.prefix + range_end

    def holds(self, stored: bytes) -> bool:
        """Return whether etcd's clients can see the stored key `stored`."""
        return stored.startswith(self.prefix) and stored >= self.prefix + FIRST_KEY

    def visible_key(self, stored: bytes) -> bytes:
        return stored.removeprefix(self.prefix)

    def fill_key_value(self, target: etcd.KeyValue, item: wire.Item) -> None:
        target.key = self.visible_key(item.key)
        target.create_revision = item.create_revision
        target.mod_revision = item.mod_revision
        target.version = item.version
        target.value = item.value
        if item.lease:
            target.lease = item.lease

    def hold_history(self) -> Hold:
        """Keep this node's replica from deleting the revisions that are compacted during a ``with``
        block. Queries with ``Range.includes_compacted`` can still read them.
        """
        replica = self._manager.replicas.get(self.group)
        partition = None if replica is None else replica.partition
        if partition is None:
            return Hold(lambda: None)
        cleaner = partition.cleaner
        revision = partition.status().compacted_revision
        cleaner.hold(revision)
        return Hold(lambda: cleaner.release(revision))

    # --- Headers ---

    @property
    def term(self) -> int:
        """The highest term that this node has seen in the partition."""
        replica = self._manager.replicas.get(self.group)
        if replica is not None:
            self._term = max(self._term, replica.consensus.term)
        return self._term

    @property
    def revision(self) -> int:
        """The highest revision that this node has applied, received from the leader or sent to a
        client.
        """
        self._revision = max(self._revision, self.local_revision)
        return self._revision

    @property
    def local_revision(self) -> int:
        """The revision of this node's replica, or 0 if it has none."""
        replica = self._manager.replicas.get(self.group)
        return 0 if replica is None else replica.machine.status().revision

    @property
    def may_be_sweeping(self) -> bool:
        """True also on a node without a replica, which cannot rule out a sweep."""
        replica = self._manager.replicas.get(self.group)
        return replica is None or bool(replica.machine.unfinished)

    @property
    def has_leader(self) -> bool:
        return has_leader_contact(self._manager, self.group)

    @property
    def may_be_rolled_back(self) -> bool:
        """Whether this node is a follower that has not learned the leader's revision since the node
        started. :attr:`revision` may then be lower than a revision reported before the restart.
        Without contact with a leader, this is False, so that serializable reads still work.
        """
        replica = self._manager.replicas.get(self.group)
        if replica is None or replica.is_leader or self._knows_leader_revision:
            return False
        return not replica.consensus.fresh_at and self.has_leader

    def observe(self, term: int, revision: int) -> None:
        """Record a term and a revision from the leader's response."""
        self._knows_leader_revision |= revision > 0
        self._term = max(self._term, term)
        self._revision = max(self._revision, revision)

    def fill_header(self, header: etcd.ResponseHeader, revision: int = 0) -> None:
        """Fill in `header`. A `revision` of 0 means the latest that this node knows."""
        header.cluster_id = self.cluster_id
        header.member_id = self._manager.identity
        header.revision = revision or self.revision
        self._revision = max(self._revision, revision)
        header.raft_term = self.term
