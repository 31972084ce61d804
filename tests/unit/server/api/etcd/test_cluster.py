"""etcd's Cluster and Maintenance services on one node. tests/etcd/test_etcdctl.py uses several."""

import os

import grpc.aio
import pytest

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.etcd import cluster, maintenance
from kvorum_server.config.options import Config
from tests.kit.cluster import eventually
from tests.kit.local_etcd_api import failure, serving


def as_reported(expected):
    return expected.status.name, expected.message


async def test_member_list_and_status_describe_the_node(tmp_path):
    async with serving(tmp_path) as served:
        await served.kv.add_member("n2", "127.0.0.1:1", learner=True)
        revision = (await served.kv.put("a", "1")).revision
        identity, url = served.node.core.manager.identity, f"http://{served.node.config.listen}"
        expected = pb.Member(ID=identity, name="n1", peerURLs=[url], clientURLs=[url])
        for is_linearizable in (False, True):
            listed = await served.etcd.MemberList(
                pb.MemberListRequest(linearizable=is_linearizable)
            )
            assert (list(listed.members), listed.header.revision) == ([expected], revision)
        status = await served.etcd.Status(pb.StatusRequest())
        assert (status.version, status.leader, list(status.errors)) == (
            Config().etcd_api_version,
            identity,
            [],
        )
        assert status.raftIndex >= status.raftAppliedIndex > 0
        assert status.dbSize > 0


async def test_status_reports_the_data_size_before_and_after_a_flush(tmp_path):
    async with serving(tmp_path) as served:
        await served.kv.put("a", os.urandom(200_000))
        for _ in range(2):
            status = await served.etcd.Status(pb.StatusRequest())
            assert 200_000 < status.dbSizeInUse <= status.dbSize < 250_000
            served.node.core.engine.flush()


async def test_invalid_member_changes_are_rejected(tmp_path):
    async with serving(tmp_path) as served:
        etcd, identity = served.etcd, served.node.core.manager.identity
        for urls in ([], ["a:1"], ["http://a"], ["http://a:x"], ["http://a:1/b"], ["http://u@a:1"]):
            call = etcd.MemberUpdate(pb.MemberUpdateRequest(ID=identity, peerURLs=urls))
            assert await failure(call) == as_reported(cluster.INVALID_URLS), urls
        call = etcd.MemberUpdate(pb.MemberUpdateRequest(ID=identity, peerURLs=["http://a:1"] * 2))
        assert await failure(call) == as_reported(cluster.SEVERAL_URLS)
        call = etcd.MemberRemove(pb.MemberRemoveRequest(ID=1))
        assert await failure(call) == as_reported(cluster.MEMBER_NOT_FOUND)
        _, message = await failure(etcd.MemberRemove(pb.MemberRemoveRequest(ID=identity)))
        assert message.startswith("kvorum: ")
        assert [member.name for member in await served.kv.members()] == ["n1"]


async def test_member_remove_does_not_cancel_a_replacement_instead(tmp_path):
    async with serving(tmp_path) as served:
        await served.kv.replace_member("n1")
        call = served.etcd.MemberRemove(
            pb.MemberRemoveRequest(ID=served.node.core.manager.identity)
        )
        assert await failure(call) == as_reported(cluster.REPLACEMENT_PENDING)
        assert [node.name for node in (await served.kv.membership()).expected] == ["n1"]


async def test_unsupported_calls_name_a_kvorum_command(tmp_path):
    async with serving(tmp_path) as served:
        etcd = served.etcd
        calls = [
            ("kvorum member add", etcd.MemberAdd(pb.MemberAddRequest())),
            ("kvorum verify", etcd.Hash(pb.HashRequest())),
            ("kvorum verify", etcd.HashKV(pb.HashKVRequest())),
            ("kvorum cluster level", etcd.Downgrade(pb.DowngradeRequest())),
            ("kvorum doctor", etcd.Alarm(pb.AlarmRequest(action="ACTIVATE", alarm="NOSPACE"))),
        ]
        for command, call in calls:
            with pytest.raises(grpc.aio.AioRpcError, match=command) as raised:
                await call
            assert raised.value.code().name == "UNIMPLEMENTED"


async def test_full_disk_raises_an_alarm_that_cannot_be_disarmed(tmp_path):
    async with serving(tmp_path, disk_reserve_bytes=1 << 60) as served:

        async def has_alarm():
            return bool((await served.etcd.Alarm(pb.AlarmRequest())).alarms)

        await eventually(has_alarm, "the node has noticed the full disk")
        (alarm,) = (await served.etcd.Alarm(pb.AlarmRequest())).alarms
        assert alarm == pb.AlarmMember(memberID=served.node.core.manager.identity, alarm="NOSPACE")
        assert "disk full" in (await served.etcd.Status(pb.StatusRequest())).errors[0]
        call = served.etcd.Alarm(pb.AlarmRequest(action="DEACTIVATE", alarm="NOSPACE"))
        assert await failure(call) == as_reported(maintenance.AUTOMATIC_ALARMS)
        cleared = await served.etcd.Alarm(pb.AlarmRequest(action="DEACTIVATE", alarm="CORRUPT"))
        assert not cleared.alarms
