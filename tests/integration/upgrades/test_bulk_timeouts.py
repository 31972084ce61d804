"""Nodes and clients of two releases apply writes exactly once while a bulk load causes timeouts."""

import json
from collections import Counter
from pathlib import Path

import pytest

import kvorum
from tests.integration.support.leaders import PATIENT, lead_once
from tests.integration.support.released import RELEASES, check_replicas_agree, installed
from tests.integration.upgrades import bulk_load
from tests.integration.upgrades.bulk_load import SECTION_TXNS, SECTIONS, SESSION_WINDOW
from tests.integration.upgrades.load_process import LoadProcess, load_process
from tests.kit.cluster import Cluster

pytestmark = pytest.mark.timeout(300)


ALLOWED_COUNTS = {"confirmed": {1}, "no effect": {0}, "unknown": {0, 1}, "cancelled": {0, 1}}


async def run_bursts(loads: list[LoadProcess]) -> dict[str, str]:
    """Run a burst in all `loads` concurrently, and return the increments' outcomes by key."""
    outcomes: dict[str, str] = {}
    for load in loads:
        load.input.write(b"burst\n")
    for load in loads:
        own = json.loads(await load.line())
        assert {own[key] for key in own if key.endswith("/patient")} == {"confirmed"}
        assert {"no effect", "cancelled"} <= set(own.values()), "too few calls have timed out"
        outcomes |= own
    assert "unknown" in outcomes.values(), "no write has timed out after it was sent"
    return outcomes


@pytest.mark.rotated
@pytest.mark.parametrize("leaders", [(0, 1), (1, 0)], ids=["old leader first", "old leader last"])
async def test_mixed_releases_under_bulk_load_with_timeouts_apply_writes_exactly_once(
    leaders: tuple[int, int], tmp_path: Path
) -> None:
    old = installed(RELEASES[-1])
    cluster = Cluster(tmp_path, options=[*PATIENT, "--session-window", str(SESSION_WINDOW)])
    cluster.nodes[0].modules = old
    # The first leader has a follower of each release.
    cluster.nodes[2].modules = cluster.nodes[leaders[0]].modules
    outcomes: dict[str, str] = {}
    try:
        cluster.start()
        await cluster.ready()
        async with (
            cluster.client() as kv,
            load_process(bulk_load, old, cluster.endpoints, "old") as old_load,
            load_process(bulk_load, None, cluster.endpoints, "new") as new_load,
        ):
            versions = [RELEASES[-1].version, kvorum.__version__]
            assert [await old_load.line(), await new_load.line()] == versions
            for index in leaders:
                node = cluster.nodes[index]
                assert (await kv.status(node.address)).version == versions[index]
                await cluster.caught_up()
                await lead_once(cluster, node, group=1)
                outcomes |= await run_bursts([old_load, new_load])
                assert await cluster.leader() is node

            counts = Counter[str]()
            async for item in kv.scan(prefix="counter/"):
                counts[item.key.decode()] = int(item.value)
            assert not {
                key: (outcome, counts[key])
                for key, outcome in outcomes.items()
                if counts[key] not in ALLOWED_COUNTS[outcome]
            }
            txns = len(leaders) * SECTIONS * SECTION_TXNS
            assert [int(item.value) async for item in kv.scan(prefix="txns/")] == [txns, txns]
        await cluster.caught_up()
        await check_replicas_agree(cluster)
    finally:
        cluster.end()
