"""The remedies that commands print are safe to follow."""

import asyncio
import random

from kvorum_cli.exits import Exit
from kvorum_cli.main import run
from tests.kit.cluster import eventually, running_cluster
from tests.kit.shell import Shell


async def test_commands_at_the_quota_protect_the_history(tmp_path, capsysbinary):
    options = ("--storage-quota-bytes", "512KiB")
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:

        async def rejection_of(*arguments):
            words = ["--endpoints", cluster.endpoints, "--timeout", "1", *arguments]
            errors = []

            # On a busy machine, the deadline can pass before the node rejects the write.
            async def is_rejected():
                code = await asyncio.to_thread(run, words)
                errors.append(capsysbinary.readouterr().err.decode())
                return code == Exit.UNAVAILABLE and "storage quota exceeded" in errors[-1]

            await eventually(is_rejected, "the command reports the quota")
            return errors[-1]

        async def is_exceeded():
            return (await kv.cluster_status()).nodes[0].storage_quota_exceeded

        await kv.put_many({"app/a": "good", "app/b": "good"})
        good = str(await kv.current_revision())
        await kv.put_many({"app/a": "bad", "app/b": "bad"})
        await kv.put("large", random.Random(1).randbytes(1 << 20))
        await eventually(is_exceeded, "the quota is exceeded")

        reverted = await rejection_of("revert", "--prefix", "app/", "--to", good, "--yes")
        assert "do not compact" in reverted
        assert "kvorum compact" not in reverted
        assert "if you need 'kvorum revert', raise the quota" in await rejection_of("put", "k", "v")


def test_repeated_cancel_keeps_the_member(kvorum: Shell):
    members = kvorum.json("member", "list")["groups"]
    kvorum("member", "replace", "n3")
    assert "the expected nodes are n3" in kvorum("member", "cancel", "n2", code=Exit.REFUSED)
    assert kvorum.json("member", "cancel", "n3") == {"cancelled": "n3"}
    assert "nothing was changed" in kvorum("member", "cancel", "n3", code=Exit.REFUSED)

    kvorum("member", "replace", "n3")
    assert "member cancel n3' first" in kvorum("member", "remove", "n3", code=Exit.REFUSED)
    kvorum("member", "cancel", "n3")
    listed = kvorum.json("member", "list")
    assert (len(listed["members"]), listed["groups"]) == (3, members)
