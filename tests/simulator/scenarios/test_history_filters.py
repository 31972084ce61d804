"""The filters of `history`, and the folding and undoing of bulk changes, on a simulated node."""

import asyncio
from datetime import timedelta

import pytest

from kvorum import InvalidRequest, SeveralPartitions
from kvorum._undo.history import BULK_KEYS_MIN
from kvorum._undo.history_methods import HistoryMethods
from kvorum_server.gateway.history_browser import ChangedKeys, read_folded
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


def test_history_since_compacted_revision_lists_the_retained_changes():
    async def program(kv):
        revisions = [(await kv.put("key", "")).revision for _ in range(6)]
        await kv.compact(revisions[2])
        events = await kv.history("key", since=revisions[1], until=revisions[4])
        assert [one.revision for one in events] == [revisions[4], revisions[3]]

    run_client(program, partitions=1)


def test_bulk_changes_amid_other_writes_are_folded_and_undone_alone():
    async def program(kv):
        async def undo(row):
            return await (await ChangedKeys.read(kv, b"", row["spans"], row["signature"])).undo()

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
        assert await undo(bad) == {"reverted": 5, "conflicts": 5, "leased": 0}
        for _ in range(2):
            assert await undo(deleted) == {"reverted": 605, "conflicts": 0, "leased": 1}
        await asyncio.sleep(1)
        before = [(item.key, item.value) async for item in kv.scan(prefix="")]
        assert len(before) == 606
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
