"""The filters of `history`, and the folding and undoing of bulk changes, on a simulated node."""

import asyncio
from base64 import b64decode
from datetime import timedelta

import pytest

from kvorum import Compacted, InvalidRequest, SeveralPartitions
from kvorum._kv.ranges.timeline import Timeline
from kvorum._undo.history import BULK_KEYS_MIN
from kvorum._undo.history_methods import HistoryMethods
from kvorum_server.api.dashboard.changed_keys import ChangedKeys
from kvorum_server.api.dashboard.history_browser import (
    describe_change,
    read_change,
    read_folded,
    undo_change,
)
from tests.simulator.scenarios.process_cluster import run_client


def test_history_bounds_are_inclusive_and_apply_before_the_limit():
    async def program(kv: HistoryMethods):
        async def keys(**options):
            return b"".join(one.key for one in await kv.history(prefix="", **options))

        for key in "abcdef":
            await kv.put(key, "")
            await asyncio.sleep(1)
        times = {one.key: one.time for one in await kv.history(prefix="")}
        assert await keys(since=times[b"b"], until=times[b"d"]) == b"dcb"
        assert await keys(until=times[b"c"], limit=2) == b"cb"
        early = times[b"a"] - timedelta(seconds=2)
        assert await keys(since=early, until=early + timedelta(days=1)) == b"fedcba"
        assert await keys(until=early) == b""
        await kv.put("t", "", ttl=1)
        await asyncio.sleep(5)
        await kv.put("u", "")
        assert await keys(author="(expired)", limit=1) == b"t"
        assert await keys(author="(anonymous)", limit=3) == b"utf"
        with pytest.raises(InvalidRequest, match="is after until"):
            await keys(since=times[b"d"], until=times[b"b"])
        with pytest.raises(SeveralPartitions):
            await keys(since=2)

    run_client(program)


def test_history_without_a_limit_is_complete():
    async def program(kv):
        revisions = [(await kv.put("key", "")).revision for _ in range(130)][::-1]
        for selection in ({"key": "key"}, {"prefix": "k", "since": revisions[-1]}):
            assert [one.revision for one in await kv.history(**selection)] == revisions

    run_client(program, partitions=1)


def test_history_since_compacted_revision_is_rejected():
    async def program(kv):
        revisions = [(await kv.put("key", "")).revision for _ in range(6)]
        await kv.compact(revisions[2])
        with pytest.raises(Compacted, match=f"revision {revisions[2]} is before the retained"):
            await kv.history("key", since=revisions[2], until=revisions[4])
        events = await kv.history("key", since=revisions[3], until=revisions[4])
        assert [one.revision for one in events] == [revisions[4], revisions[3]]

    run_client(program, partitions=1)


def test_history_since_compacted_time_is_rejected_and_names_the_archive():
    async def program(kv):
        for _ in range(3):
            await kv.put_many({f"app/{number}": "" for number in range(20)})
            await asyncio.sleep(1)
        times = [one.time for one in await kv.history("app/0")]
        early = times[-1] - timedelta(hours=1)
        assert len(await kv.history(prefix="app/", since=early)) == 60
        timeline = await Timeline.of(kv._caller, b"app/", b"app0", None, "test")
        for group, revision in (await timeline.now()).items():
            await kv.compact(revision, group=group)
        with pytest.raises(Compacted, match="--from-backup"):
            await kv.history(prefix="app/", since=early)
        await kv.put("app/new", "")
        assert len(await kv.history(prefix="app/", since=times[0] + timedelta(seconds=0.5))) == 1

    run_client(program)


def test_bulk_changes_amid_other_writes_are_folded_and_undone_alone():
    async def program(kv):
        async def undo(row):
            return await undo_change(kv, await read_change(kv, b"", row["spans"], row["signature"]))

        await kv.put_many({f"app/{number}": "good" for number in range(600)})
        await kv.put("app/leased", "", ttl=600)
        await asyncio.sleep(1)
        for number in range(BULK_KEYS_MIN):
            await kv.put(f"app/{595 + number}", "bad")
            await kv.put("counter", str(number) * 300)
        await kv.delete_range(prefix="app/")
        rows = (await read_folded(kv, b""))["events"]
        assert [row["bytes"] for row in rows if "count" not in row] == [300] * BULK_KEYS_MIN
        deleted, bad, _ = bulks = [row for row in rows if "count" in row]
        assert [row["count"] for row in bulks] == [606, BULK_KEYS_MIN, 601]
        assert await undo(bad) == {"reverted": 0, "undone": 5, "conflicts": 5, "leased": 0}
        assert await undo(deleted) == {"reverted": 606, "undone": 0, "conflicts": 0, "leased": 0}
        assert await undo(deleted) == {"reverted": 0, "undone": 606, "conflicts": 0, "leased": 0}
        await asyncio.sleep(1)
        before = [(item.key, item.value) async for item in kv.scan(prefix="")]
        assert len(before) == 607
        await kv.put_many({f"app/{number}": "worse" for number in range(590, 620)})
        await undo((await read_folded(kv, b""))["events"][0])
        assert [(item.key, item.value) async for item in kv.scan(prefix="")] == before
        for spans in ("", "9.2.3", "1.3.2"):
            with pytest.raises(InvalidRequest, match="is invalid"):
                await undo({**bad, "spans": spans})

    run_client(program)


def test_folded_history_does_not_join_puts_across_a_delete_of_their_keys():
    async def program(kv):
        await kv.put_many({f"app/{number}": "" for number in range(30)})
        await kv.delete_range(prefix="app/")
        await kv.put("app/new", "")
        single, *bulks = [one async for one in kv.folded_history(prefix="")]
        assert single.key == b"app/new"
        assert [(one.kind, one.key_count) for one in bulks] == [("delete", 30), ("put", 30)]

    run_client(program)


async def largest_change(kv, kind) -> ChangedKeys:
    rows = [row for row in (await read_folded(kv, b""))["events"] if row["kind"] == kind]
    row = max(rows, key=lambda row: row.get("count", 1))
    return await read_change(kv, b64decode(row["key_base64"]), row["spans"], row["signature"])


@pytest.mark.parametrize("partitions", [1, 4])
@pytest.mark.parametrize("by_range", [False, True])
@pytest.mark.parametrize("pattern", ["%s/", "app/%s/", "%s:"])
def test_undo_of_range_delete_does_not_restore_concurrent_deletes(pattern, by_range, partitions):
    config, tokens = pattern % "config", pattern % "token"

    async def program(kv):
        await kv.put_many({f"{config}{number}": "" for number in range(60)})
        await kv.put_many({f"{tokens}{user}/{n}": "" for user in range(4) for n in range(6)})
        for user in range(4):
            if user == 2:
                await kv.delete_range(prefix=config)
            if by_range:
                await kv.delete_range(prefix=f"{tokens}{user}/")
            else:
                for number in range(6):
                    await kv.delete(f"{tokens}{user}/{number}")
        await undo_change(kv, await largest_change(kv, "delete"))
        assert await kv.count(prefix=config) == 60
        assert await kv.count(prefix=tokens) == 0

    run_client(program, partitions=partitions)


@pytest.mark.parametrize(
    ("partitions", "folders", "size"),
    [(8, 1, 12), (8, 12, 1), (1, 2, 1000), (4, 9, 700)],
)
def test_range_delete_with_small_or_many_steps_is_one_change(partitions, folders, size):
    async def program(kv):
        await kv.put_many({f"app/{f}/{n}": "" for f in range(folders) for n in range(size)})
        await kv.delete_range(prefix="app/")
        assert len((await largest_change(kv, "delete")).keys) == folders * size

    run_client(program, partitions=partitions)


@pytest.mark.parametrize("partitions", [1, 4])
def test_undo_of_range_delete_does_not_restore_another_delete_in_its_folder(partitions):
    async def program(kv):
        await kv.put_many({f"app/z{number}": "" for number in range(200)})
        await kv.put_many({f"app/a{number}": "used" for number in range(20)})
        await kv.delete_range(prefix="app/a")
        await kv.delete_range(prefix="app/")
        change = await largest_change(kv, "delete")
        await undo_change(kv, change)
        restored = [item.key async for item in kv.scan(prefix="app/")]
        assert restored == [written.key for written in change.keys]
        assert await kv.count(prefix="app/a") == 0
        assert len(restored) == 200

    run_client(program, partitions=partitions)


def test_preview_of_a_series_lists_every_key_that_its_undo_writes():
    async def program(kv):
        keys = sorted([b"app/config/%d" % number for number in range(30)] + [b"app/token"])
        await kv.put_many(dict.fromkeys(keys, ""))
        for key in keys:
            await kv.delete(key)
        change = await largest_change(kv, "delete")
        listed = (await describe_change(kv, change, b"/", skipped=0))["keys_base64"]
        await undo_change(kv, change)
        assert list(map(b64decode, listed)) == keys
        assert [item.key async for item in kv.scan(prefix="")] == keys

    run_client(program)


def test_undo_of_bulk_delete_restores_keys_that_were_refreshed_meanwhile():
    async def program(kv):
        keys = [f"session/{number}" for number in range(20)]
        for key in keys:
            await kv.put(key, "", ttl=600)
        await kv.delete(keys[0])
        await kv.put(keys[-1], "refreshed", ttl=900)
        for key in keys[1:]:
            await kv.delete(key)
        result = await undo_change(kv, await largest_change(kv, "delete"))
        assert result == {"reverted": 20, "undone": 0, "conflicts": 0, "leased": 0}
        item = await kv.get(keys[-1])
        assert item.value == b"refreshed"
        assert (await kv.lease_info(item.lease)).remaining == pytest.approx(900, abs=2)

    run_client(program, partitions=1)


def test_undo_of_bulk_put_keeps_new_keys_with_a_ttl():
    async def program(kv):
        await kv.put_many({f"app/{number}": "" for number in range(20)})
        await kv.put("app/session", "", ttl=600)
        result = await undo_change(kv, await largest_change(kv, "put"))
        assert result == {"reverted": 20, "undone": 0, "conflicts": 0, "leased": 1}
        assert await kv.get("app/session")

    run_client(program)


def test_preview_of_bulk_change_counts_the_keys_of_every_folder():
    async def program(kv):
        keys = [f"app/config/{number}" for number in range(30)] + ["app/name", "app/token/a/1"]
        await kv.put_many(dict.fromkeys(keys, ""))
        folders = (await describe_change(kv, await largest_change(kv, "put"), b"/", skipped=0))[
            "folders"
        ]
        counts = {b64decode(folder["prefix_base64"]): folder["count"] for folder in folders}
        assert counts == {b"app/config/": 30, b"app/": 1, b"app/token/": 1}

    run_client(program)
