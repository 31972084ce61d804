"""``kvorum locks`` on a node with users and an audit log."""

import asyncio
import json
import os
import socket

import pytest

from kvorum import PermissionDenied
from kvorum._operations import RecipeKey
from kvorum_cli.commands.locks import SHOWN_OWNER_BYTES
from kvorum_cli.exits import Exit
from tests.integration.support.cli import CliRunner
from tests.kit.guarded import guarded_cluster

HOSTILE = b"[/bold]\x1b[2J\n\xff" + b"x" * 5000


async def test_list_and_break_respect_users_and_are_audited(tmp_path, capsys):
    log = tmp_path / "audit"
    async with (
        guarded_cluster(tmp_path, 1, options=["--audit-log", str(log)]) as cluster,
        cluster.client_of("team") as team,
        cluster.client() as root,
        root.lock("team/of-root") as of_root,
        root.lock("[red]other", owner=HOSTILE),
    ):
        runner = CliRunner(cluster, capsys, tmp_path)

        async def run_as(user, line):
            return await asyncio.to_thread(runner, user, line)

        _, text = await run_as("root", "locks list")
        _, hostile, plain = text.splitlines()
        assert "[red]other" in hostile
        assert r"[/bold]\x1b[2J\n\xffxx" in hostile
        assert "x" * SHOWN_OWNER_BYTES not in hostile
        assert plain.endswith(f"{socket.gethostname()}, process {os.getpid()}")
        for user, name in (("root", ""), ("team", ""), ("team", "of-root")):
            _, text = await run_as(user, f"--namespace team --output json locks list {name}")
            (listed,) = json.loads(text)["locks"]
            assert (listed["name"], listed["token"]) == ("of-root", of_root.token)
            assert listed["age"] >= 0
        code, text = await run_as("team", "locks list")
        assert (code, "team/of-root" in text, "other" in text) == (Exit.OK, True, False)
        code, text = await run_as("team", f"locks break team/of-root {of_root.token}")
        assert (code, "another user holds" in text) == (Exit.REFUSED, True)
        assert await of_root.locked()
        for user in ("team", "root"):
            stuck = team.lock("team/stuck")
            line = f"locks break team/stuck {await stuck.acquire()}"
            assert (await run_as(user, line))[0] == Exit.OK
            assert not await stuck.locked()
            assert (await run_as(user, line))[0] == Exit.NOT_FOUND
            await stuck.release()
        async with asyncio.timeout(30):
            while (text := log.read_text()).count("break_lock") < 3 or not text.endswith("\n"):
                await asyncio.sleep(0.02)
    breaks = [one for one in map(json.loads, text.splitlines()) if one["act"] == "break_lock"]
    assert [(one["user"], *one["about"]["recipes"], one["outcome"]) for one in breaks] == [
        ("team", "lock team/of-root", "refused"),
        ("team", "lock team/stuck", "done"),
        ("root", "lock team/stuck", "done"),
    ]


async def test_prefix_role_lists_only_readable_locks_across_pages(tmp_path):
    options = ["--partitions", "2", "--scan-page-keys-max", "2"]
    readable = [b"team/%d" % number for number in range(7)] + [b"team/{7}/edit"]
    async with (
        guarded_cluster(tmp_path, 1, options=options) as cluster,
        cluster.client_of("team") as team,
        cluster.client() as root,
    ):
        # The keys of "{team/3}/edit" sort among the readable ones, but its name has another prefix.
        for name in [*readable, "other", "team0", "{team/3}/edit"]:
            await root.lock(name).acquire()
        assert sorted(one.name for one in await team.locks()) == readable
        with pytest.raises(PermissionDenied):
            await team.locks("other")
        with pytest.raises(PermissionDenied):
            await team.count(prefix=RecipeKey(b"\x00lock\x00"))
