"""Queues in a cluster with auth enabled."""

import asyncio

import pytest

from kvorum import LimitExceeded, PermissionDenied
from kvorum_proto.command_pb2 import Submission
from kvorum_proto.wire.queue_keys import STEM
from kvorum_server.auth.auditor import described
from tests.kit.cluster import eventually
from tests.kit.guarded import guarded_cluster


async def consume(kv):
    async with kv.queue("team/jobs").take() as job:
        return job.value


async def test_each_use_of_a_queue_needs_its_permission(tmp_path):
    async with (
        guarded_cluster(tmp_path, 1, options=["--user-leases-max", "1"]) as cluster,
        cluster.certified("root") as root,
        cluster.certified("team") as team,
        cluster.certified("nothing") as producer,
    ):
        queue = producer.queue("team/jobs")
        with pytest.raises(PermissionDenied):
            await queue.put("job")
        await root.grant("nothing", prefix="team/", write=True)
        await queue.put_many(["first", "second"])
        for read in (consume(producer), consume(producer), queue.counts()):
            with pytest.raises(PermissionDenied):
                await read
        async with team.queue("team/jobs").take():
            with pytest.raises(LimitExceeded, match="user_leases_max"):
                await consume(team)
        assert await consume(team) == b"second"

        async def is_waiting():
            return (await root.queue("team/jobs").counts()).consumers == 1

        taking = asyncio.create_task(consume(team))
        await eventually(is_waiting, "the consumer waits")
        await root.revoke("team", prefix="team/", read=True)
        with pytest.raises(PermissionDenied):
            await asyncio.wait_for(taking, 10)


def test_audit_record_names_the_queue_and_omits_the_payloads():
    command = Submission(add_jobs={"queue": STEM + b"{mail}\x00", "values": [b"secret"]})
    _, about = described(command)
    assert about["recipes"] == ["queue mail"]
    assert "secret" not in str(about)
