"""etcd's Lease service on one node."""

import asyncio
import os
import threading
from types import SimpleNamespace

import pytest

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.backend import statuses
from kvorum_server.api.etcd import renewals
from kvorum_server.api.etcd.context import Context
from kvorum_server.api.etcd.lease import TTL_SECONDS_MIN, UNKNOWN_TTL
from tests.kit.access import ANONYMOUS_CALLER
from tests.kit.local_etcd_api import failure, serving


async def test_lease_is_shared_with_kvorums_clients(tmp_path):
    async with serving(tmp_path, scan_page_keys_max=2, range_keys_max=2) as served:
        etcd, names = served.etcd, [b"k%d" % number for number in range(7)]
        for lease in range(1, 6):
            await etcd.LeaseGrant(pb.LeaseGrantRequest(TTL=600, ID=lease))
        await asyncio.gather(*(served.kv.put(name, "", lease=3) for name in names))
        info = await etcd.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=3, keys=True))
        assert (info.keys, info.grantedTTL, 500 < info.TTL <= 600) == (names, 600, True)
        await etcd.LeaseRevoke(pb.LeaseRevokeRequest(ID=3))
        assert await served.kv.count() == 0
        assert (await etcd.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=3))).TTL == UNKNOWN_TTL
        listed = await etcd.LeaseLeases(pb.LeaseLeasesRequest())
        assert [one.ID for one in listed.leases] == [1, 2, 4, 5]


async def test_lost_log_entries_do_not_cause_reused_lease_ids(tmp_path):
    # Both clusters have the same log indexes, like a cluster before and after a recovery.
    leases = []
    for name in ("lost", "recovered"):
        (tmp_path / name).mkdir()
        async with serving(tmp_path / name) as served:
            for _ in range(20):
                leases.append((await served.etcd.LeaseGrant(pb.LeaseGrantRequest(TTL=600))).ID)
                leases.append(await served.kv.grant_lease(600))
    assert len(set(leases)) == len(leases)
    assert all(0 < lease < 2**53 for lease in leases), "JSON parsers round larger ids"


async def test_grant_raises_a_short_ttl_and_rejects_invalid_requests(tmp_path):
    async with serving(tmp_path) as served:
        grant = served.etcd.LeaseGrant
        assert (await grant(pb.LeaseGrantRequest(TTL=-1))).TTL == TTL_SECONDS_MIN
        await grant(pb.LeaseGrantRequest(TTL=600, ID=7))
        for call, expected in (
            (grant(pb.LeaseGrantRequest(TTL=600, ID=7)), statuses.LEASE_EXISTS),
            (grant(pb.LeaseGrantRequest(TTL=2**63 - 1)), statuses.LEASE_TTL_TOO_LARGE),
            (served.etcd.LeaseRevoke(pb.LeaseRevokeRequest(ID=-8)), statuses.LEASE_NOT_FOUND),
        ):
            assert await failure(call) == (expected.status.name, expected.message)


async def test_keep_alive_responds_to_every_renewal_in_order(tmp_path):
    async with serving(tmp_path, lease_keep_alives_max=4) as served:
        await served.etcd.LeaseGrant(pb.LeaseGrantRequest(TTL=600, ID=7))
        leases = [7, 8, -1] * 20
        call = served.etcd.LeaseKeepAlive(pb.LeaseKeepAliveRequest(ID=one) for one in leases)
        assert [(one.ID, one.TTL) async for one in call] == [(7, 600), (8, 0), (-1, 0)] * 20


async def test_combined_renewals_return_each_stream_its_own_ttl(tmp_path):
    async with serving(tmp_path, lease_keep_alives_max=4) as served:
        for lease in range(1, 11):
            await served.etcd.LeaseGrant(pb.LeaseGrantRequest(TTL=600 + lease, ID=lease))
        backend = served.node.backends.backend(ANONYMOUS_CALLER)
        context, combined = (
            Context(SimpleNamespace(), backend, served.node.etcd.keyspace()),
            renewals.Renewals(4),
        )
        ttls = await asyncio.gather(*(combined.renew(context, [n, 99]) for n in range(1, 11)))
        assert ttls == [[(600 + lease) * 1000, 0] for lease in range(1, 11)]


@pytest.mark.parametrize(("wait_seconds", "expected"), [(600, 1), (0, 2)])
async def test_renewals_wait_for_previous_command_up_to_limit(
    tmp_path, monkeypatch, wait_seconds, expected
):
    monkeypatch.setattr(renewals, "COLLECT_SECONDS_MAX", wait_seconds)
    async with serving(tmp_path) as served:
        await served.etcd.LeaseGrant(pb.LeaseGrantRequest(TTL=600, ID=7))
        backend = served.node.backends.backend(ANONYMOUS_CALLER)
        context = Context(SimpleNamespace(), backend, served.node.etcd.keyspace())
        combined, disk, calls = renewals.Renewals(4), threading.Event(), []
        sync = os.fdatasync
        monkeypatch.setattr(os, "fdatasync", lambda file: disk.wait() and sync(file))
        try:
            for _ in range(3):
                calls.append(asyncio.ensure_future(combined.renew(context, [7])))
                for _ in range(20):
                    await asyncio.sleep(0)
            later_commands = len(combined._tasks) - 1
        finally:
            disk.set()
        assert await asyncio.gather(*calls) == [[600_000]] * 3
        assert later_commands == expected


async def test_keep_alive_ends_when_the_node_stops(tmp_path):
    async with serving(tmp_path) as served:
        call = served.etcd.LeaseKeepAlive()
        await call.write(pb.LeaseKeepAliveRequest(ID=7))
        await call.read()
        served.node.backends.begin_shutdown()
        assert await failure(call.read()) == ("UNAVAILABLE", statuses.STOPPED.message)
