"""Running nodes find corrupt log segments, and replace them before the next restart."""

import asyncio

import pytest

from kvorum_server.offline.verify import verify
from tests.kit.cluster import eventually, running_cluster

KEYS = [f"key {number}" for number in range(100)]


def flip(node, marker):
    """Flip a bit of `marker` in the log of `node`, and return the segment's path."""
    for segment in node.data.glob("log/*.wal"):
        if (offset := segment.read_bytes().find(marker)) >= 0:
            with segment.open("r+b") as file:
                file.seek(offset)
                file.write(bytes([marker[0] ^ 1]))
            return segment
    raise AssertionError(f"the log of {node.name} lacks {marker!r}")


@pytest.mark.parametrize("position", [0, len(KEYS) - 1], ids=["old segment", "current segment"])
async def test_all_nodes_restart_after_a_bit_has_flipped_in_each_log(tmp_path, position):
    async with (
        running_cluster(tmp_path, options=["--segment-bytes", "32KiB"]) as cluster,
        cluster.client() as kv,
    ):
        for key in KEYS:
            await kv.put(key, f"value of {key}:".ljust(1000))
        await cluster.caught_up()
        corrupt = [flip(node, f"value of {KEYS[position]}:".encode()) for node in cluster.nodes]
        writes = 0

        async def is_replaced():
            nonlocal writes
            await kv.increment("writes")
            writes += 1
            return not any(segment.exists() for segment in corrupt)

        await asyncio.gather(kv.compare_states(), eventually(is_replaced, "the segments are gone"))
        for node in cluster.nodes:
            node.kill()
            assert "log damaged" in node.log
            assert verify(node.data, lambda *_: None).is_clean
        cluster.start()
        assert await kv.count(prefix="key ") == len(KEYS)
        assert (await kv.get("writes")).value == b"%d" % writes
