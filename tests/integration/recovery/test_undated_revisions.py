"""History and undo in a restored cluster, whose revisions have no time."""

import asyncio
import secrets
from datetime import UTC, datetime, timedelta

import pytest

from kvorum import Compacted, DeleteRange, DiskFull
from kvorum_cli.commands.delete import _delete_range
from kvorum_cli.commands.undo_hint import UndoHint
from kvorum_cli.internals.spanning import DELETED_KEYS_MAX
from tests.integration.support.restored import restored_cluster
from tests.kit.cluster import eventually


def keys(count):
    return {f"app/{number}": "undated" for number in range(count)}


async def test_history_since_time_is_rejected_only_if_undated_changes_may_follow_it(tmp_path):
    async with restored_cluster(tmp_path, keys(12)) as cluster, cluster.client() as kv:
        point = await kv.restore_point()
        for selection in ({"prefix": "app/"}, *({"key": key} for key in keys(12))):
            with pytest.raises(Compacted, match="before the retained history"):
                await kv.history(**selection, since=point - timedelta(hours=1))
            assert not await kv.history(**selection, since=point)


async def test_first_dated_write_is_reverted_at_the_time_that_the_error_names(tmp_path):
    async with restored_cluster(tmp_path, keys(12)) as cluster, cluster.client() as kv:
        await kv.count()  # waits for the leaders
        before = datetime.now(UTC)
        await kv.delete_range(prefix="app/")
        with pytest.raises(Compacted) as raised:
            await kv.revert(prefix="app/", to=before)
        oldest = str(raised.value).partition("oldest available time is ")[2].split()[0]
        await kv.revert(prefix="app/", to=oldest)
        assert {
            item.key.decode(): item.value.decode() async for item in kv.scan(prefix="app/")
        } == keys(12)


@pytest.mark.parametrize("count", [12, DELETED_KEYS_MAX + 1])
async def test_first_delete_over_the_quota_does_not_wait_for_space_and_has_a_valid_undo_hint(
    tmp_path, count
):
    items = keys(count) | {f"large/{number}": secrets.token_hex(400_000) for number in range(4)}
    options = ("--storage-quota-bytes", str(1 << 20))
    async with restored_cluster(tmp_path, items, options) as cluster, cluster.client() as kv:
        await kv.count()  # waits for the leaders

        async def is_over_quota():
            (node,) = (await kv.cluster_status()).nodes
            return any("quota" in alarm for alarm in node.alarms)

        await eventually(is_over_quota, "the node has measured its files")
        with pytest.raises(DiskFull):
            await kv.put("more", "", timeout=1)
        hint = UndoHint(b"app/")
        async with asyncio.timeout(kv._caller.timeout / 2):
            await _delete_range(kv, DeleteRange(prefix="app/"), None, hint)
        assert (await kv.revert(prefix="app/", to=hint.point, dry_run=True)).restored == count
