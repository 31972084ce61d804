"""Check that the tests, scripts, mutants and faults named in the test documentation exist.

``UPDATE_GOLDEN=1`` (``make fix``) regenerates the lists in ``tests/simulator/mutants/README.md``.
"""

import ast
import os
import re
from dataclasses import fields
from functools import cache
from pathlib import Path
from textwrap import wrap

import pytest

from tests.chaos.nemesis import FAULT_KINDS
from tests.simulator.cores.mutants import MUTANTS as CORE_MUTANTS
from tests.simulator.mutants.mutants import MUTANTS
from tests.simulator.options import Options

ROOT = Path(__file__).resolve().parents[3]
KNOWN_BUGS = ROOT / "tests/README.md"
MUTANT_LISTS = ROOT / "tests/simulator/mutants/README.md"
TESTING = ROOT / "docs/develop/testing.md"
LISTS = {"mutants": MUTANTS, "core mutants": CORE_MUTANTS}
"""The lists of mutants (injected bugs) that ``tests/simulator/mutants/README.md`` must contain.
Each key is the list's name in that file, and each value holds its mutants.
"""
WIDTH = 118


def section(page: Path, heading: str) -> str:
    """Return the text of the second-level section `heading`."""
    _, found, rest = page.read_text(encoding="utf-8").partition(f"\n## {heading}\n")
    assert found, f"{page.name} has no section {heading}"
    return rest.split("\n## ")[0]


@cache
def functions(path: Path) -> frozenset[str]:
    """Return the names of the functions in a module."""
    tree = ast.parse(path.read_text(encoding="utf-8"))
    return frozenset(
        node.name
        for node in ast.walk(tree)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    )


def test_documented_tests_exist() -> None:
    named = re.findall(r"`([\w/]+/test_\w+\.py)::(\w+)`", KNOWN_BUGS.read_text(encoding="utf-8"))
    assert len(named) > 40
    for module, function in named:
        assert function in functions(ROOT / "tests" / module), f"{module} has no {function}"


def test_documented_scripts_exist() -> None:
    named = re.findall(r"`(\w+\.txt)`", section(KNOWN_BUGS, "Known bugs of other systems"))
    assert len(named) > 20
    for name in named:
        assert (ROOT / "tests/scripts/consensus" / name).exists(), name


def test_documented_mutants_exist() -> None:
    text = KNOWN_BUGS.read_text(encoding="utf-8") + TESTING.read_text(encoding="utf-8")
    named = set(re.findall(r"mutant\s+`(\w+)`", text))
    assert len(named) > 20
    assert named <= {mutant.name for mutant in (*MUTANTS, *CORE_MUTANTS)}


def test_every_fault_is_documented() -> None:
    text = section(TESTING, "Fault coverage")
    periodic = [option.name for option in fields(Options) if option.name.endswith("_every")]
    missing = [
        name
        for name in [*periodic, *(kind.name for kind in FAULT_KINDS)]
        if f"`{name}`" not in text
    ]
    assert not missing


@pytest.mark.parametrize("marker", LISTS)
def test_the_lists_of_mutants_are_complete(marker: str) -> None:
    text = MUTANT_LISTS.read_text(encoding="utf-8")
    found = re.search(
        rf"(<!-- {marker.capitalize()}: .*?-->\n)(.*?)(<!-- End of the {marker}. -->)",
        text,
        re.DOTALL,
    )
    assert found is not None, f"the comments that delimit the {marker} are missing"
    lines = [
        line
        for one in LISTS[marker]
        for line in wrap(f"- `{one.name}`: {one.description}", WIDTH, subsequent_indent="  ")
    ]
    expected = text[: found.start(2)] + "\n".join(["", *lines, "", ""]) + text[found.end(2) :]
    if os.environ.get("UPDATE_GOLDEN") == "1":
        MUTANT_LISTS.write_text(expected, encoding="utf-8")
    assert MUTANT_LISTS.read_text(encoding="utf-8") == expected, "run `make fix`"
