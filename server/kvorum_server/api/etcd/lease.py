"""Implements etcd's ``Lease`` service.

All keys of the etcd API are stored in a single partition, and the leases exist only in that
partition.
"""

import asyncio
import contextlib
import math
import random
from typing import Final

from kvorum import KvorumError
from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.backend.sdk import MANAGED_LEASE_MIN
from kvorum_server.api.backend.statuses import LEASE_TTL_TOO_LARGE, TIMED_OUT
from kvorum_server.api.etcd.context import Context, EtcdMethod, batch_of, check_size, parse, unary
from kvorum_server.api.etcd.errors import EtcdError
from kvorum_server.api.etcd.renewals import Renewals
from kvorum_server.config.options import Config

TTL_SECONDS_MIN: Final = 2
"""The minimum TTL of a lease. As in etcd, a shorter requested TTL is rounded up to this value."""
UNKNOWN_TTL: Final = -1
"""The TTL that etcd reports for a lease that has ended or never existed."""
POLL_SECONDS = 0.02
"""How often a revoke call checks whether the remaining keys of a large lease have been deleted."""


class LeaseService:
    def __init__(self, config: Config, randomness: random.Random) -> None:
        self._config = config
        self._randomness = randomness
        self._renewals = Renewals(config.lease_keep_alives_max)
        self.methods: dict[str, EtcdMethod] = {
            "LeaseGrant": unary(etcd.LeaseGrantRequest, self.grant, is_stepped=True),
            "LeaseRevoke": unary(etcd.LeaseRevokeRequest, self.revoke, is_stepped=True),
            "LeaseKeepAlive": EtcdMethod(self._keep_alive, is_endless=True, is_stepped=True),
            "LeaseTimeToLive": unary(etcd.LeaseTimeToLiveRequest, self._time_to_live),
            "LeaseLeases": unary(etcd.LeaseLeasesRequest, self._leases),
        }

    async def grant(
        self, context: Context, request: etcd.LeaseGrantRequest
    ) -> etcd.LeaseGrantResponse:
        ttl = max(request.TTL, TTL_SECONDS_MIN, math.ceil(self._config.lease_ttl_ms_min / 1000))
        if ttl * 1000 > self._config.lease_ttl_ms_max:
            raise EtcdError(LEASE_TTL_TOO_LARGE)
        # The partition would derive the id from the log index, which repeats after a recovery. The
        # holder of a lost lease could then renew or revoke the lease of another client.
        lease = request.ID or self._randomness.randrange(1, MANAGED_LEASE_MIN)
        command = batch_of(lease_grant=wire.LeaseGrant(lease=lease, ttl_ms=ttl * 1000))
        loop = asyncio.get_running_loop()
        sent_at = loop.time()
        result = (await context.command(command)).lease_grant
        if loop.time() - sent_at > ttl / 3:
            # The TTL runs from the grant's log entry, but etcd's clients count it from the
            # response. After a slow grant they would renew too late, so renew the lease now.
            renewal = batch_of(lease_keep_alive={"leases": [result.lease]})
            with contextlib.suppress(KvorumError):  # the grant has succeeded
                await context.command(renewal, is_idempotent=True)
        return etcd.LeaseGrantResponse(header=context.header(), ID=result.lease, TTL=ttl)

    async def revoke(
        self, context: Context, request: etcd.LeaseRevokeRequest
    ) -> etcd.LeaseRevokeResponse:
        """Revoke a lease, and wait until all its keys have been deleted."""
        command = batch_of(lease_revoke=wire.LeaseRevoke(lease=request.ID))
        result = (await context.command(command)).lease_revoke
        if not result.ending:
            return etcd.LeaseRevokeResponse(header=context.header(result.revision))
        query = wire.Query(lease=wire.LeaseQuery(lease=request.ID))
        for _ in range(math.ceil(context.timeout() / POLL_SECONDS)):
            await asyncio.sleep(POLL_SECONDS)
            if not (await context.query(query)).lease.lease.ending:
                return etcd.LeaseRevokeResponse(header=context.header())
        raise EtcdError(TIMED_OUT)

    async def _keep_alive(self, context: Context) -> None:
        """Renew the lease of each request, and respond in order. Requests that arrive together
        share one log entry.
        """
        exchange = context.exchange
        backend = context.backend
        leases: list[int] = []
        with backend.count_watches():  # the stream stays open, like a watch
            while (message := await exchange.read()) is not None:
                check_size(message, backend)
                leases.append(parse(etcd.LeaseKeepAliveRequest, message).ID)
                if not exchange.has_message or len(leases) == self._config.lease_keep_alives_max:
                    _respond(context, leases, await self._renewals.renew(context, leases))
                    if not exchange.can_send(0):
                        await exchange.wait_for_capacity(0)
                    leases = []

    async def _time_to_live(
        self, context: Context, request: etcd.LeaseTimeToLiveRequest
    ) -> etcd.LeaseTimeToLiveResponse:
        keyspace = context.keyspace
        response = etcd.LeaseTimeToLiveResponse(ID=request.ID)
        limit = self._config.scan_page_keys_max if request.keys else 0
        next_key = b""
        while True:
            query = wire.Query(lease=wire.LeaseQuery(lease=request.ID, limit=limit, key=next_key))
            result = (await context.query(query)).lease
            if not result.HasField("lease") or result.lease.ending:
                return etcd.LeaseTimeToLiveResponse(
                    header=context.header(), ID=request.ID, TTL=UNKNOWN_TTL
                )
            response.keys.extend(map(keyspace.visible_key, filter(keyspace.holds, result.keys)))
            next_key = result.next_key
            if not next_key:
                break
        keyspace.fill_header(response.header)
        response.TTL = result.lease.remaining_ms // 1000
        response.grantedTTL = math.ceil(result.lease.ttl_ms / 1000)
        return response

    async def _leases(
        self, context: Context, request: etcd.LeaseLeasesRequest
    ) -> etcd.LeaseLeasesResponse:
        response = etcd.LeaseLeasesResponse()
        after = 0
        while True:
            result = (await context.query(wire.Query(leases=wire.LeasesQuery(after=after)))).leases
            for lease in result.leases:
                if not lease.ending:
                    response.leases.add(ID=lease.lease)
            if not result.more:
                context.keyspace.fill_header(response.header)
                return response
            after = result.leases[-1].lease


def _respond(context: Context, leases: list[int], ttls_ms: list[int]) -> None:
    response = etcd.LeaseKeepAliveResponse()
    context.keyspace.fill_header(response.header)
    for index, lease in enumerate(leases):
        response.ID = lease
        response.TTL = math.ceil(ttls_ms[index] / 1000)
        context.exchange.post(response.SerializeToString())
