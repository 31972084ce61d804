"""`history --from-backup` lists what `history` listed before the compaction."""

from datetime import UTC, datetime, timedelta

import pytest

from kvorum import AsyncClient, InvalidRequest, SeveralPartitions
from kvorum._archive.objects import READ_AHEAD
from kvorum._undo.archived_history import ArchivedSelection
from tests.integration.support.archive import Site
from tests.kit.cluster import run_program, running_cluster
from tests.kit.fork_server import KVORUM
from tests.kit.guarded import guarded_cluster


async def archive_a_mistake(site):
    """Archive 20 rounds of puts and a delete of all of them. Return the time after each round."""
    follower, times = await site.follower(), []
    await follower.step()
    for number in range(20):
        await site.kv.put_many({f"app/{number}": "good", "other": "x"})
        await site.kv.put("app/hot", str(number))
        times.append(datetime.now(UTC))
        await follower.step()
    await site.kv.delete_range(prefix="app/")
    await site.kv.queue("jobs").put("has reserved keys, which no history lists")
    await follower.step()
    assert len(site.files("segments")) > READ_AHEAD
    return times


async def test_archived_history_equals_the_history_before_compaction(tmp_path):
    async with (
        running_cluster(tmp_path, 1, options=("--partitions", "3")) as cluster,
        cluster.client() as kv,
        AsyncClient(cluster.endpoints, namespace="app") as app,
    ):
        site = Site(kv, tmp_path / "archive")
        times = await archive_a_mistake(site)
        hot = await kv.history("app/hot")
        queries = [
            {"prefix": "app/", "limit": 0},
            {"prefix": "", "limit": 7},
            {"prefix": "app/", "since": times[3], "until": times[11]},
            {"prefix": "app/", "author": "(expired)"},
            {"key": "app/hot", "since": hot[5].revision, "until": hot[2].revision},
        ]

        async def listed(**source):
            lists = [await kv.history(**query, **source) for query in queries]
            lists.append(await app.history(prefix="1", **source))
            return [*lists, [one async for one in kv.folded_history(prefix="app/", **source)]]

        expected = await listed()
        assert [len(one) for one in expected[:-1]] == [61, 7, 16, 0, 4, 22]
        assert expected[-1][0].key_count == 21
        done = run_program(KVORUM, "compact", "--keep", "1", KVORUM_ENDPOINTS=cluster.endpoints)
        assert done.returncode == 0
        assert await listed(from_backup=site.root) == expected

        for command in (("history", "--prefix", "app/", "--until"), ("get", "app/hot", "--at")):
            arguments = *command, times[0].isoformat()
            done = run_program(KVORUM, *arguments, KVORUM_ENDPOINTS=cluster.endpoints)
            assert "history --from-backup ARCHIVE" in done.stderr
        with pytest.raises(SeveralPartitions):
            await kv.history(prefix="app/", since=3, from_backup=site.root)
        with pytest.raises(InvalidRequest, match="is not an archive"):
            await kv.history("k", from_backup=site.files("bases")[0])
        with pytest.warns(UserWarning, match="starts at"):
            await kv.history("k", since=times[0] - timedelta(1), from_backup=site.root)
        for bound in ({"since": datetime.now(UTC) + timedelta(1)}, {"until": 10**6}):
            with pytest.warns(UserWarning, match="ends at"):
                await kv.history("k", **bound, from_backup=site.root)

    # The cluster has stopped.
    site.files("segments")[2].unlink()
    remaining = [b"", *(b"%d" % number for number in range(19, -1, -1) if number != 1)]
    latest = ArchivedSelection(str(site.root), b"", b"app/hot", False, None, None, None)
    with pytest.warns(UserWarning, match="000000000003.kvs is missing"):
        assert [change.item.value async for _, change in latest.changes()] == remaining
    arguments = "history", "--prefix", "app/", "--fold", "--from-backup", str(site.root)
    done = run_program(KVORUM, *arguments, KVORUM_ENDPOINTS=cluster.endpoints)
    assert done.returncode == 0
    assert done.stdout.splitlines()[0].endswith("delete\tapp/*\t(21 keys)")
    assert "changes may be missing" in done.stderr


async def test_archived_history_since_revision_before_the_archive_warns(tmp_path):
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        site, before = Site(kv, tmp_path / "archive"), await kv.put("k", "unlisted")
        follower = await site.follower()
        await follower.step()
        await site.write(follower, "listed")
        with pytest.warns(UserWarning, match=f"starts at revision {before.revision + 1}"):
            events = await kv.history("k", since=before.revision, from_backup=site.root)
        assert [one.value for one in events] == [b"listed"]
        assert await kv.history("k", since=before.revision + 1, from_backup=site.root) == events


async def test_archived_history_names_removed_users_and_gaps(tmp_path):
    async with guarded_cluster(tmp_path, 1) as cluster, cluster.client() as root:
        site = Site(root, tmp_path / "archive")
        follower = await site.follower()
        for value in "012":
            await site.write(follower, value)
        async with cluster.client_of("team") as team:
            await team.put("team/k", "mistake")
        await root.remove_user("team")
        await follower.step()
        (event,) = await root.history(prefix="", author="team", from_backup=site.root)
        assert (event.value, event.user) == (b"mistake", "team")

        await root.put("k", "lost")
        site.files("bases")[0].unlink()
        await follower.step()
        await site.write(follower, "3")
        with pytest.warns(UserWarning, match="lacks changes between"):
            events = await root.history("k", from_backup=site.root)
        assert [one.value for one in events] == [b"3", b"2", b"1"]
