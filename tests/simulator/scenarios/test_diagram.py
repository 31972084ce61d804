"""Test that the diagrams in ``docs/reference/consensus.md`` match simulated runs."""

import os
import re
from pathlib import Path

import pytest

from tests.simulator.scenarios.diagram import CASES, PROTOCOLS

PAGE = Path(__file__).parents[3] / "docs/reference/consensus.md"
SAME_IN_BOTH = ("a put", "a leader cut off")
"""The cases that the page draws only for Raft."""
DRAWN = [
    (case, protocol)
    for case in CASES
    for protocol in PROTOCOLS
    if protocol == "raft" or case not in SAME_IN_BOTH
]


def without_terms(lines: list[str]) -> list[str]:
    """Remove the terms, the log end in a Multi-Paxos vote, and the padding of the arrows."""
    terms = r"(@|for |in |yes, |vote, )\d+(, has \d+)?"
    return [re.sub("-+", "-", re.sub(terms, r"\1", line)) for line in lines]


@pytest.mark.parametrize("case", SAME_IN_BOTH)
def test_both_protocols_exchange_the_same_messages(case: str) -> None:
    assert without_terms(CASES[case]("paxos")) == without_terms(CASES[case]("raft"))


@pytest.mark.parametrize(("case", "protocol"), DRAWN)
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
