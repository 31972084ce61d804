"""etcd's ``Maintenance`` service.

etcd has one leader, but kvorum has one per partition. This service uses the leader of the partition
that stores the data of etcd clients.
"""

import asyncio
import math
from collections.abc import Callable
from functools import partial

from kvorum_proto import cluster_pb2
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto.command_pb2 import Compact
from kvorum_server.api.backend.backend import NodeParts
from kvorum_server.api.backend.sdk import cluster_status, has_leaders
from kvorum_server.api.backend.statuses import NO_LEADER, TIMED_OUT, etcd_failure
from kvorum_server.api.etcd.context import (
    Context,
    EtcdMethod,
    batch_of,
    minor_version,
    unary,
    unimplemented,
)
from kvorum_server.api.etcd.errors import EtcdError, kvorum_failure
from kvorum_server.api.etcd.snapshot import serve_snapshot
from kvorum_server.api.native.reclaim_service import ReclaimService
from kvorum_server.events import TransferRequested
from kvorum_server.multigroup.leadership import is_behind
from kvorum_server.transport.status import Status
from kvorum_server.types import GroupId

NOT_LEADER = etcd_failure(Status.FAILED_PRECONDITION, "not leader")
BAD_TRANSFEREE = etcd_failure(Status.FAILED_PRECONDITION, "bad leader transferee")
AUTOMATIC_ALARMS = kvorum_failure(
    Status.UNIMPLEMENTED,
    "alarms cannot be raised or cleared manually: each ends with its cause, which "
    "'kvorum doctor' shows",
)
NO_HASHES = "etcd's hashes are not available; run 'kvorum verify' to compare the replicas"

POLL_SECONDS = 0.02
"""How often MoveLeader checks whether the target has become the leader."""
STATUS_SECONDS = 1.0
"""The timeout for querying the other nodes for the leader, if this node has no replica."""


class MaintenanceService:
    def __init__(
        self,
        node: NodeParts,
        status: Callable[[], cluster_pb2.StatusResponse],
        reclaims: ReclaimService,
    ) -> None:
        self._reclaims = reclaims
        self._node = node
        self._node_status = status
        self.methods: dict[str, EtcdMethod] = {
            "Status": unary(etcd.StatusRequest, self._status),
            "Alarm": unary(etcd.AlarmRequest, self._alarm),
            "Defragment": EtcdMethod(
                unary(etcd.DefragmentRequest, self._defragment).serve, is_endless=True
            ),
            "MoveLeader": unary(etcd.MoveLeaderRequest, self._move_leader),
            "Hash": unimplemented(NO_HASHES),
            "HashKV": unimplemented(NO_HASHES),
            "Snapshot": EtcdMethod(serve_snapshot, is_endless=True),
            "Downgrade": unimplemented(
                "etcd's versions do not apply to this cluster; 'kvorum cluster level' shows its "
                "feature level, which determines the releases that can run in it"
            ),
        }

    async def _status(self, context: Context, request: etcd.StatusRequest) -> etcd.StatusResponse:
        status = self._node_status()
        header = context.header()
        # The sizes in `status` count only files, which lack the most recent writes.
        unflushed_bytes = self._node.engine.data_size().unflushed_bytes
        response = etcd.StatusResponse(
            header=header,
            version=self._node.config.etcd_api_version,
            storageVersion=minor_version(self._node.config.etcd_api_version),
            dbSize=status.state_bytes + unflushed_bytes,
            dbSizeInUse=status.storage_used_bytes + unflushed_bytes,
            dbSizeQuota=status.storage_quota_bytes,
            raftTerm=header.raft_term,
            errors=status.alarms,
            isLearner=any(
                member.learner for member in status.members if member.identity == status.identity
            ),
        )
        group = context.keyspace.group
        replica = next((held for held in status.groups if held.group == group), None)
        if replica is None:
            response.leader = await _remote_leader(context)
        else:
            response.raftIndex, response.raftAppliedIndex = replica.commit, replica.applied
            if replica.leader:
                response.leader = self._node.manager.directory.leader_of(replica.group) or 0
        if not response.leader:
            response.errors.append(NO_LEADER.message)
        return response

    async def _alarm(self, context: Context, request: etcd.AlarmRequest) -> etcd.AlarmResponse:
        alarms = [
            etcd.AlarmMember(memberID=self._node.manager.identity, alarm=alarm)
            for alarm in self._active_alarms(context.keyspace.group)
            if request.alarm in (etcd.NONE, alarm)
        ]
        # Clearing an alarm that is not active succeeds, as it does in etcd.
        clears_nothing = request.action == request.DEACTIVATE and not alarms
        if request.action == request.GET or clears_nothing:
            return etcd.AlarmResponse(header=context.header(), alarms=alarms)
        raise EtcdError(AUTOMATIC_ALARMS)

    def _active_alarms(self, group: GroupId) -> list[etcd.AlarmType]:
        manager = self._node.manager
        alarms = []
        replica = manager.replicas.get(group)
        is_full = manager.disk_full or manager.space.is_over_quota
        is_quorum_full = replica is not None and replica.quorum_is_full()
        if is_full or is_quorum_full:
            alarms.append(etcd.NOSPACE)
        if replica is not None and replica.is_leader:
            comparison = replica.state_check.last_result
            if comparison is not None and comparison.differs:
                alarms.append(etcd.CORRUPT)
        return alarms

    async def _defragment(
        self, context: Context, request: etcd.DefragmentRequest
    ) -> etcd.DefragmentResponse:
        """Delete the hidden revisions on all nodes, and free the disk space on this node."""
        keyspace = context.keyspace
        revisions = {}
        # As in etcd, a node without a leader can still be defragmented.
        if keyspace.has_leader:
            command = batch_of(compact=Compact(mode=Compact.DELETE_HIDDEN))
            result = await context.command(command, is_idempotent=True)
            revisions[keyspace.group] = result.compact.compacted_revision
        if error := await self._reclaims.reclaim(revisions):
            raise EtcdError(kvorum_failure(Status.RESOURCE_EXHAUSTED, error))
        return etcd.DefragmentResponse(header=context.header())

    async def _move_leader(
        self, context: Context, request: etcd.MoveLeaderRequest
    ) -> etcd.MoveLeaderResponse:
        """Transfer the leadership from this node, and wait until the target leads."""
        manager = self._node.manager
        group = context.keyspace.group
        replica = manager.replicas.get(group)
        if replica is None or not replica.is_leader:
            raise EtcdError(NOT_LEADER)
        configuration = replica.consensus.status().configuration
        is_voter = request.targetID in map(configuration.identity_of, configuration.voters)
        is_too_slow = manager.fitness.is_too_slow(request.targetID)
        if not is_voter or is_too_slow or is_behind(replica, request.targetID):
            raise EtcdError(BAD_TRANSFEREE)
        if request.targetID != manager.identity:
            self._node.post(TransferRequested(group, request.targetID))
        for _ in range(math.ceil(context.timeout() / POLL_SECONDS)):
            if manager.directory.leader_of(group) == request.targetID:
                return etcd.MoveLeaderResponse(header=context.header())
            await asyncio.sleep(POLL_SECONDS)
        raise EtcdError(TIMED_OUT)


async def _remote_leader(context: Context) -> int:
    """Query all nodes, and return the identity of the leader with the highest term, or 0."""
    caller = context.client.caller
    status = await cluster_status(
        caller.environment.dial,
        caller.dispatcher.addresses(),
        min(context.timeout(), STATUS_SECONDS),
        caller.dispatcher.cluster_id,
        until=partial(has_leaders, [context.keyspace.group]),
    )
    claims = [
        (replica.term, node.identity)
        for node in status.nodes
        for replica in node.groups
        if replica.group == context.keyspace.group and replica.role == "leader"
    ]
    return max(claims, default=(0, 0))[1]
