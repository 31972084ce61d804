"""A short soak run that performs every operation on real nodes.

It checks only correctness, because it is too short to measure growth in memory or disk usage.
"""

import asyncio
from pathlib import Path

import pytest

from kvorum import TLS
from tests.kit import programs
from tests.kit.cluster import eventually, running_cluster
from tests.soak.evidence import APIS, Evidence, Recorder
from tests.soak.fleet import Fleet
from tests.soak.run import SCHEDULE, soak
from tests.soak.size import SIZES
from tests.soak.verdict import MEASURED, REMAINING_SESSIONS, verdict_of


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.rotated
async def test_short_run_completes_its_schedule_without_findings(tmp_path: Path) -> None:
    programs.require("etcdctl")
    await soak(tmp_path, seconds=13, size="small")
    evidence = Evidence.read(tmp_path)
    assert verdict_of(evidence).findings == []
    assert sum(note.kind == "disruption" for note in evidence.notes) == len(SCHEDULE)
    assert {APIS[record.client] for record in evidence.history if record.outcome} == set(APIS)
    metrics = {REMAINING_SESSIONS, "Python blocks", *(metric for _, metric in MEASURED)}
    assert {sample.metric for sample in evidence.samples} >= metrics


@pytest.mark.slow
async def test_lost_lock_is_a_finding(tmp_path: Path) -> None:
    async def is_held() -> bool:
        return bool(await kv.locks("job"))

    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        with Recorder(tmp_path) as recorder:
            fleet = Fleet(SIZES["small"], cluster.endpoints, TLS(), recorder)
            holding = asyncio.create_task(fleet._hold(kv, "job"))
            await eventually(is_held, "the lock is held")
            (holder,) = await kv.locks("job")
            await kv.break_lock("job", holder.token)
            await eventually(is_held, "the holder has acquired the lock again")
            fleet._stopping.set()
            await holding
    findings = verdict_of(Evidence.read(tmp_path)).findings
    (finding,) = (text for text in findings if "locks" in text)
    assert "expired or was revoked" in finding
