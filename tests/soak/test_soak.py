"""A short soak run that performs every operation on real nodes.

It checks only correctness, because it is too short to measure growth in memory or disk usage.
"""

from pathlib import Path

import pytest

from tests.kit import programs
from tests.soak.evidence import APIS, Evidence
from tests.soak.run import SCHEDULE, soak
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
