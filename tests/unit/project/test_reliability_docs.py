"""The pages on reliability and testing name checks; here it is checked that they exist.

The former tells a sceptic which test, script or deliberate bug would notice which mistake. A name
that nothing has any more would be worse than none, so every one is looked up. The lists of
deliberate bugs in the latter are written by ``UPDATE_GOLDEN=1`` (``make fix``).
"""

import ast
import os
import re
from dataclasses import fields
from functools import cache
from pathlib import Path
from textwrap import wrap

import pytest

from tests.chaos.nemesis import DECK
from tests.simulator.cores.mutants import MUTANTS as CORE_MUTANTS
from tests.simulator.mutants.mutants import MUTANTS
from tests.simulator.options import Options

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs/develop/reliability.md"
TESTING = ROOT / "docs/develop/testing.md"
LISTS = {"mutants": MUTANTS, "core mutants": CORE_MUTANTS}
"""By the marks around them."""
WIDTH = 118


def section(page: Path, heading: str) -> str:
    """A section of a page, up to the next one of its level."""
    _, found, rest = page.read_text(encoding="utf-8").partition(f"\n## {heading}\n")
    assert found, f"{page.name} has no section {heading}"
    return rest.split("\n## ")[0]


@cache
def functions(path: Path) -> frozenset[str]:
    """The tests of a module."""
    tree = ast.parse(path.read_text(encoding="utf-8"))
    return frozenset(
        node.name
        for node in ast.walk(tree)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    )


def test_every_test_that_is_named_exists() -> None:
    named = re.findall(r"`([\w/]+/test_\w+\.py)::(\w+)`", PAGE.read_text(encoding="utf-8"))
    assert len(named) > 40
    for module, function in named:
        assert function in functions(ROOT / "tests" / module), f"{module} has no {function}"


def test_every_script_that_is_named_exists() -> None:
    named = re.findall(r"`(\w+\.txt)`", section(PAGE, "Bugs that others shipped"))
    assert len(named) > 20
    for name in named:
        assert (ROOT / "tests/scripts/consensus" / name).exists(), name


def test_every_deliberate_bug_that_is_named_exists() -> None:
    text = PAGE.read_text(encoding="utf-8") + TESTING.read_text(encoding="utf-8")
    named = set(re.findall(r"bug `(\w+)`", text))
    assert len(named) > 20
    assert named <= {mutant.name for mutant in (*MUTANTS, *CORE_MUTANTS)}


def test_every_fault_has_its_row() -> None:
    text = section(TESTING, "Faults")
    struck = [option.name for option in fields(Options) if option.name.endswith("_every")]
    missing = [name for name in [*struck, *(card.name for card in DECK)] if f"`{name}`" not in text]
    assert not missing


@pytest.mark.parametrize("mark", LISTS)
def test_the_lists_of_deliberate_bugs_are_complete(mark: str) -> None:
    text = TESTING.read_text(encoding="utf-8")
    found = re.search(
        rf"(<!-- {mark.capitalize()}: .*?-->\n)(.*?)(<!-- End of the {mark}. -->)", text, re.DOTALL
    )
    assert found is not None, f"the marks around the {mark} are gone"
    lines = [
        line
        for one in LISTS[mark]
        for line in wrap(f"- `{one.name}`: {one.mistake}", WIDTH, subsequent_indent="  ")
    ]
    expected = text[: found.start(2)] + "\n".join(["", *lines, "", ""]) + text[found.end(2) :]
    if os.environ.get("UPDATE_GOLDEN") == "1":
        TESTING.write_text(expected, encoding="utf-8")
    assert TESTING.read_text(encoding="utf-8") == expected, "run `make fix`"
