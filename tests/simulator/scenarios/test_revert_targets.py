"""The time of a revert's target, and the warnings about a doubtful one, in simulated time."""

import asyncio
import io
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from kvorum import (
    Compacted,
    DeleteRange,
    FutureRevision,
    InvalidRequest,
    SeveralPartitions,
)
from kvorum._io.transaction_ids import new_identity
from kvorum._operations import RESERVED, RecipeKey
from kvorum._transactions.coordinator import Coordinator
from kvorum._transactions.round import send_round
from kvorum._undo import review as revert_review
from kvorum._undo.history import BULK_KEYS_MIN
from kvorum_cli.commands.delete import _delete_range
from kvorum_cli.commands.importing import Spool, Writer
from kvorum_cli.commands.key_files import FileEntry
from kvorum_cli.commands.undo_hint import UndoHint
from kvorum_proto.command_pb2 import TransactionPart
from kvorum_proto.wire.rules import CLOCK_SKEW_US_MAX
from tests.simulator.scenarios.process_cluster import (
    QUIET_CONFIG,
    quiet_cluster,
    run_client,
    run_processes,
)


def test_preview_shows_time_of_revision_that_wrote_another_key():
    async def program(kv):
        for _ in range(3):
            await kv.put("other", "")
            await asyncio.sleep(3)
        for event in await kv.history("other"):
            plan = await kv.revert("key", to=event.revision, dry_run=True)
            assert plan.target == f"revision {event.revision} ({event.time.isoformat()})"

    run_client(program, partitions=1)


def test_target_inside_bulk_change_is_reported_with_its_start():
    async def program(kv):
        keys = [f"b/{number}" for number in range(BULK_KEYS_MIN + 2)]
        await kv.put_many(dict.fromkeys(["b/earlier", *keys], ""))
        await kv.delete("b/earlier")
        await asyncio.sleep(2)
        first, *_, inside, _ = [(await kv.delete(key)).revision for key in keys]
        (warning,) = (await kv.revert(prefix="b/", to=inside, dry_run=True)).warnings
        assert warning.endswith(f"keeps 11 of its writes; to undo them too, use --before {first}")
        plan = await kv.revert(prefix="b/", before=first, dry_run=True)
        assert (plan.restored, plan.warnings) == (len(keys), ())

    run_client(program, partitions=1)


def test_busy_counter_is_not_reported_as_bulk_change():
    async def program(kv):
        revisions = [(await kv.put("count", str(number))).revision for number in range(30)]
        assert not (await kv.revert("count", to=revisions[20], dry_run=True)).warnings

    run_client(program)


def test_target_that_is_the_mistake_is_reported_but_a_repeated_revert_is_not():
    async def program(kv):
        good, wrong = (await kv.put("k", "")).revision, (await kv.delete("k")).revision
        await asyncio.sleep(revert_review.LOOKBACK_US / 1e6 + 1)
        (warning,) = (await kv.revert("k", to=wrong, dry_run=True)).warnings
        assert f"--before {wrong} undoes it" in warning
        assert (await kv.revert("k", before=wrong)).restored == 1
        assert not (await kv.revert("k", to=good, dry_run=True)).warnings

    run_client(program, partitions=1)


def test_preview_finds_last_author_behind_many_later_changes(monkeypatch):
    monkeypatch.setattr(revert_review, "REVIEWED_KEYS_MAX", 5)
    monkeypatch.setattr(revert_review, "OTHER_CHANGES_MAX", 5)

    async def program(kv):
        good = (await kv.put("a/key", "")).revision
        await kv.put("a/key", "", ttl=70)
        await asyncio.sleep(80)
        await kv.put_many({f"a/{number}": "" for number in range(20)})
        plan = await kv.revert(prefix="a/", only="restore", to=good, dry_run=True)
        assert plan.authors == {b"a/key": "(expired)"}

    run_client(program, partitions=1)


def test_pattern_that_matches_no_key_is_reported_and_rejected_as_exclusion():
    async def program(kv):
        await kv.put_many({"a/count": "1", "a/same": ""})
        good = await kv.restore_point(prefix="a/")
        await kv.put("a/count", "2")
        with pytest.raises(InvalidRequest, match="excluded pattern 'count'"):
            await kv.revert(prefix="a/", exclude=["count", "a/same"], to=good)
        assert (await kv.get("a/count")).value == b"2"
        plan = await kv.revert(match=["a/*", "a/tpyo*"], to=good, dry_run=True)
        assert [warning.split("'")[1] for warning in plan.warnings] == ["a/tpyo*"]

    run_client(program)


def test_unix_time_as_revision_is_rejected_with_its_spelling():
    async def program(kv):
        with pytest.raises(SeveralPartitions, match="write @1772366400"):
            await kv.revert(prefix="a/", to=1772366400)
        with pytest.raises(FutureRevision, match="write @1772366400"):
            await kv.history("a", until=1772366400)

    run_client(program, partitions=2)


def test_undo_of_delete_restores_last_value_of_busy_key_or_warns():
    async def is_exact(kv, prefix, writes):
        async def count():
            for number in range(writes):
                await kv.put(f"{prefix}count", str(number))

        await kv.put_many({f"{prefix}{name}": "" for name in (*range(9), "count")})
        hint = UndoHint(prefix.encode())
        await asyncio.gather(count(), _delete_range(kv, DeleteRange(prefix=prefix), None, hint))
        events = await kv.history(f"{prefix}count")
        last = events[[event.kind for event in events].index("delete") + 1]
        await kv.revert(prefix=prefix, to=hint.point)
        assert await kv.count(prefix=prefix) == 10
        assert hint.is_inexact == ((await kv.get(last.key)).value != last.value)
        return not hint.is_inexact

    async def program(kv):
        outcomes = [await is_exact(kv, f"{writes}/", writes) for writes in range(12)]
        assert outcomes[:2] == [True, True]

    run_client(program, partitions=3)


@pytest.mark.parametrize(
    "key", [b"imported", b"k" * QUIET_CONFIG.key_bytes_max], ids=["short", "too long for a marker"]
)
def test_undo_hint_of_the_first_write_to_a_cluster_is_in_the_history(key):
    async def program(kv):
        spool = Spool(io.BytesIO())
        spool.add(1, FileEntry(key, b""))
        writer = Writer(spool, None)
        await writer.run(kv)
        assert (await kv.revert(prefix=key, to=writer.hint.point)).deleted == 1

    run_client(program)


@pytest.mark.parametrize("namespace", [None, "team"])
def test_restore_point_before_the_first_write_is_accepted_but_an_earlier_time_is_not(namespace):
    async def program(kv):
        point = await kv.restore_point()
        assert not (await kv.revert(everything=True, to=point)).writes
        assert not await kv.history(prefix="")
        assert not await kv.count(prefix=RecipeKey(RESERVED))
        await kv.put_many({f"a/{number}": "" for number in range(12)})
        for selection in ({"prefix": "a/"}, {"key": "a/0"}):
            with pytest.raises(Compacted):
                await kv.revert(**selection, to=point - timedelta(seconds=1))
        assert (await kv.revert(prefix="a/", to=point.isoformat())).deleted == 12

    run_client(program, namespace=namespace)


@pytest.mark.parametrize("protocol", ["2pc", "3pc"])
def test_time_after_a_commit_includes_the_transaction_but_before_excludes_it(protocol):
    async def program(process):
        async with process.client() as kv:
            await kv.put("other", "")
            for number in range(12):
                key = f"orders/{number}"
                async with kv.transaction(protocol=protocol) as transaction:
                    transaction.put(f"audit/{number}", "")
                    transaction.put(key, "")
                now = datetime.fromtimestamp(node.wall_offset + node.clock(), UTC)
                point = await kv.restore_point(prefix="orders/")
                (event,) = await kv.history(key)
                for keys in ({"prefix": "orders/"}, {"key": key}):
                    assert not (await kv.revert(**keys, to=now)).writes
                    assert not (await kv.revert(**keys, to=point)).writes
                    plan = await kv.revert(**keys, before=event.time, dry_run=True)
                    assert plan.deleted == 1
                    assert (await kv.revert(**keys, to=plan.time, dry_run=True)).deleted == 1

    with quiet_cluster(partitions=4) as setup:
        (node,) = setup.cluster.members
        setup.enter(program).start()


async def commit_steps(kv, value):
    """Write `value` (None deletes) to keys under "a/" in two groups, with the primary in a third.

    Yield after each prepare and after the commit.
    """
    keys = {(await kv.partition_of(f"a/{n}")).group: b"a/%d" % n for n in range(20)}
    parts = {group: TransactionPart() for group in (1, 2, 3)}
    parts[1].writes.add().delete.key = keys[1]  # the key is absent, so the history has no change
    for group in (2, 3):
        write = parts[group].writes.add()
        if value is None:
            write.delete.key = keys[group]
        else:
            write.put.key, write.put.value = keys[group], value
    identity = await new_identity(kv._caller, 1, asyncio.get_running_loop().time() + 60)
    coordinator = Coordinator(identity, parts)
    while messages := coordinator.messages():
        responses = {}
        for group, message in messages.items():
            responses |= await send_round(kv._caller, {group: message}, 5)
            yield
        coordinator.answered(responses)


def test_restore_point_ignores_locks_and_excludes_a_partly_prepared_transaction():
    async def program(process):
        async with process.client() as kv:
            points = []
            async for _ in commit_steps(kv, b""):
                points.append(await kv.restore_point(prefix="a/", timeout=1))
                await asyncio.sleep(CLOCK_SKEW_US_MAX / 1e6 + 1)
            plans = [await kv.revert(prefix="a/", to=point, dry_run=True) for point in points]
            assert [plan.deleted for plan in plans] == [2, 0, 0]

    config = replace(QUIET_CONFIG, transaction_patience_ms=30_000)
    run_processes(program, partitions=3, config=config)


def test_undo_hint_precedes_a_delete_whose_primary_changed_nothing():
    async def program(kv):
        hint = UndoHint(b"a/")
        for value in (b"", None):
            await hint.prepare(kv)
            async for _ in commit_steps(kv, value):
                pass
        await hint.advance_to_delete(kv)
        assert (await kv.revert(prefix="a/", to=hint.point)).restored == 2

    run_client(program, partitions=3)


def test_restore_point_before_the_first_write_of_a_partition_reverts_a_single_key():
    async def program(kv):
        await kv.put("other", "")
        point = await kv.restore_point()
        for key in map(str, range(12)):
            assert await kv.get(key, revision=point) is None
            await kv.put(key, "")
            assert (await kv.revert(key, to=point)).deleted == 1

    run_client(program)
