"""The time of a revert's target, and the warnings about a doubtful one, in simulated time."""

import asyncio

import pytest

from kvorum._transactions import revert_review, revert_target
from tests.simulator.scenarios.process_cluster import run_client


@pytest.mark.parametrize("level", [5, 0])
def test_preview_shows_time_of_revision_that_wrote_another_key(level):
    async def program(kv):
        for _ in range(3):
            await kv.put("other", "")
            await asyncio.sleep(3)
        for event in await kv.history("other"):
            plan = await kv.revert("key", to=event.revision, dry_run=True)
            time = "time unknown" if level else event.time.isoformat()
            assert plan.target == f"revision {event.revision} ({time})"

    run_client(program, partitions=1, level=level)


def test_target_inside_bulk_change_is_reported_with_its_start():
    async def program(kv):
        keys = [f"b/{number}" for number in range(revert_review.BULK_WRITES_MIN + 2)]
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
        await asyncio.sleep(revert_target.LOOKBACK_US / 1e6 + 1)
        (warning,) = (await kv.revert("k", to=wrong, dry_run=True)).warnings
        assert f"--before {wrong} undoes it" in warning
        assert (await kv.revert("k", before=wrong)).restored == 1
        assert not (await kv.revert("k", to=good, dry_run=True)).warnings

    run_client(program, partitions=1)
