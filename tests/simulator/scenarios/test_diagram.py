"""Test that the diagrams in ``docs/reference/consensus.md`` match simulated runs."""

import os
import re
from pathlib import Path

import pytest

from tests.simulator.scenarios.diagram import CASES, PROTOCOLS

PAGE = Path(__file__).parents[3] / "docs/reference/consensus.md"


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("case", CASES)
def test_documented_diagram_matches_simulation(case: str, protocol: str) -> None:
    drawn = "".join(f"{line}\n" for line in CASES[case](protocol))
    page = PAGE.read_text(encoding="utf-8")
    pattern = re.compile(rf"(<!-- drawn: {case}, {protocol} -->\n```text\n)(.*?)(```)", re.DOTALL)
    found = pattern.search(page)
    assert found, f"{PAGE.name} has no place for {case} by {protocol}"
    if os.environ.get("UPDATE_GOLDEN"):
        PAGE.write_text(page[: found.start(2)] + drawn + page[found.end(2) :], encoding="utf-8")
    else:
        assert found[2] == drawn
