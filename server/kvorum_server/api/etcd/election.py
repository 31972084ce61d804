"""etcd's ``Election`` service.

It uses the same keys as the ``concurrency`` package of etcd's Go client, so users of both can join
the same election.
"""

from typing import Final, NoReturn

from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.backend.statuses import Failure
from kvorum_server.api.etcd.context import Context, EtcdMethod, unary
from kvorum_server.api.etcd.errors import EtcdError
from kvorum_server.api.etcd.kv import KvService
from kvorum_server.api.etcd.wait_queues import WaitQueues, candidates_of, waiting
from kvorum_server.transport.status import Status

NO_ELECTED_LEADER: Final = Failure(Status.UNKNOWN, "election: no leader")
NOT_LEADER: Final = Failure(Status.UNKNOWN, "election: not leader")
MISSING_LEADER_KEY: Final = Failure(Status.UNKNOWN, '"leader" field must be provided')


class ElectionService:
    def __init__(self, kv: KvService, queues: WaitQueues) -> None:
        self._kv = kv
        self._queues = queues
        self.methods: dict[str, EtcdMethod] = {
            "Campaign": waiting(etcd.CampaignRequest, self._campaign),
            "Proclaim": unary(etcd.ProclaimRequest, self._proclaim),
            "Leader": unary(etcd.LeaderRequest, self._leader),
            "Observe": waiting(etcd.LeaderRequest, self._observe),
            "Resign": unary(etcd.ResignRequest, self._resign),
        }

    async def _campaign(
        self, context: Context, request: etcd.CampaignRequest
    ) -> etcd.CampaignResponse:
        owner = await self._queues.acquire(
            context, request.name, request.lease, request.value, if_deleted=NOT_LEADER
        )
        leader = etcd.LeaderKey(
            name=request.name, key=owner.key, rev=owner.create_revision, lease=owner.lease
        )
        return etcd.CampaignResponse(header=context.header(owner.revision), leader=leader)

    async def _proclaim(
        self, context: Context, request: etcd.ProclaimRequest
    ) -> etcd.ProclaimResponse:
        txn = _txn_for_leader(request)
        leader = request.leader
        put = etcd.PutRequest(key=leader.key, value=request.value, lease=leader.lease)
        txn.success.add(request_put=put)
        response = await self._kv.txn(context, txn)
        if not response.succeeded:
            raise EtcdError(NOT_LEADER)
        return etcd.ProclaimResponse(header=response.header)

    async def _resign(self, context: Context, request: etcd.ResignRequest) -> etcd.ResignResponse:
        txn = _txn_for_leader(request)
        txn.success.add(request_delete_range=etcd.DeleteRangeRequest(key=request.leader.key))
        return etcd.ResignResponse(header=(await self._kv.txn(context, txn)).header)

    async def _leader(self, context: Context, request: etcd.LeaderRequest) -> etcd.LeaderResponse:
        first = await self._kv.range(context, candidates_of(request.name, limit=1))
        if not first.kvs:
            raise EtcdError(NO_ELECTED_LEADER)
        return etcd.LeaderResponse(header=first.header, kv=first.kvs[0])

    async def _observe(self, context: Context, request: etcd.LeaderRequest) -> NoReturn:
        """Send the leader's key and value, and again whenever the leader or its value changes."""
        query = candidates_of(request.name, limit=1)
        sent = etcd.KeyValue()
        while True:
            first = await self._kv.range(context, query)
            revision = first.header.revision
            if first.kvs:
                leader = first.kvs[0]
            else:
                events = await self._queues.next_events(
                    context, query.key, query.range_end, revision
                )
                if not events:
                    continue
                # The queue was empty, so the first event creates the leader's key.
                leader = etcd.KeyValue()
                revision = events[0].item.mod_revision
                context.keyspace.fill_key_value(leader, events[0].item)
            if leader != sent:  # the same leader is read again after a compaction
                await _send_leader(context, leader, revision)
            sent = await self._follow(context, leader, revision)

    async def _follow(self, context: Context, leader: etcd.KeyValue, after: int) -> etcd.KeyValue:
        """Send each value of the key `leader` after the revision `after`, until the key is deleted
        or its events are compacted. Return the last key and value that were sent, or else `leader`.
        """
        while events := await self._queues.next_events(context, leader.key, b"", after):
            for event in events:
                if not event.item.version:  # the key was deleted
                    return leader
                leader = etcd.KeyValue()
                after = event.item.mod_revision
                context.keyspace.fill_key_value(leader, event.item)
                await _send_leader(context, leader, after)
        return leader


async def _send_leader(context: Context, leader: etcd.KeyValue, revision: int) -> None:
    message = etcd.LeaderResponse(header=context.header(revision), kv=leader).SerializeToString()
    await context.exchange.wait_for_capacity(len(message))
    context.exchange.post(message)


def _txn_for_leader(request: etcd.ProclaimRequest | etcd.ResignRequest) -> etcd.TxnRequest:
    """Return a txn that succeeds only if the key of ``request.leader`` still exists."""
    if not request.HasField("leader"):
        raise EtcdError(MISSING_LEADER_KEY)
    txn = etcd.TxnRequest()
    leader = request.leader
    txn.compare.add(key=leader.key, target=etcd.Compare.CREATE, create_revision=leader.rev)
    return txn
