"""Tests that the compiled modules avoid constructs whose meaning mypyc changes."""

import ast
import re
from pathlib import Path

import pytest

from tools.build.build_core import CLIENT_MODULES, SERVER_MODULES

pytestmark = pytest.mark.interpreted

ROOT = Path(__file__).resolve().parents[3]
MODULES = [f"client/{one}" for one in CLIENT_MODULES] + [f"server/{one}" for one in SERVER_MODULES]


def functions_of(source: str) -> list[ast.FunctionDef]:
    return [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef)]


def test_compiled_functions_have_no_union_assignments() -> None:
    """mypyc treats such an assignment as a type alias and silently omits it."""
    aliases = [
        f"{module}:{node.lineno}"
        for module in MODULES
        for function in functions_of((ROOT / module).read_text(encoding="utf-8"))
        for node in ast.walk(function)
        if isinstance(node, ast.Assign)
        and re.fullmatch(r"[A-Z][a-z]\w*( \| \w+)+", ast.unparse(node.value))
    ]
    assert not aliases


def test_compiled_generator_expressions_do_not_rely_on_laziness() -> None:
    """mypyc turns them into lists, so a scan would read all rows to return the first."""
    consumers = {"all", "any", "next", "sum", "min", "max", "sorted", "join", "extend", "update"}
    consumers |= {"tuple", "frozenset", "OrderedDict", "fromkeys"}
    kept = []
    for module in MODULES:
        nodes = list(ast.walk(ast.parse((ROOT / module).read_text(encoding="utf-8"))))
        consumed = {node.value for node in nodes if isinstance(node, ast.Starred)} | {
            argument
            for node in nodes
            if isinstance(node, ast.Call) and ast.unparse(node.func).split(".")[-1] in consumers
            for argument in node.args
        }
        generators = {node for node in nodes if isinstance(node, ast.GeneratorExp)}
        kept += [f"{module}:{node.lineno}" for node in generators - consumed]
    assert not kept


def test_compiled_modules_have_no_slice_that_can_end_before_its_start():
    """Compiled code raises SystemError for `data[2:-2]` if `data` has fewer than four bytes."""
    found = [
        f"{module}:{node.lineno}"
        for module in MODULES
        for node in ast.walk(ast.parse((ROOT / module).read_text(encoding="utf-8")))
        if isinstance(node, ast.Slice) and node.lower and isinstance(node.upper, ast.UnaryOp)
        if ast.unparse(node) != "PREFIX_BYTES:-REVISION.size"  # each history row has both parts
    ]
    assert not found, "use two slices instead"
