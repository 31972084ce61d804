"""Tests that the source transformation before mypyc compilation preserves behavior."""

import ast
import copy
import dataclasses
import re
from pathlib import Path
from typing import Any

import pytest

from kvorum_server.native_value import NativeValue
from tools.build.build_core import MODULES, with_constructors

pytestmark = pytest.mark.interpreted

SERVER = Path(__file__).resolve().parents[3] / "server/kvorum_server"

SOURCE = '''\
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Place:
    """Of a log."""

    index: int
    term: int = 1
    """Of its leader."""


@dataclass(frozen=True, slots=True)
class Round:
    boot: int
    counter: int


@dataclass(slots=True)
class Queue:
    places: list[Place] = field(default_factory=list)
    first: Place = field(default_factory=lambda: Place(7))
'''


def defined_by(source: str) -> dict[str, Any]:
    names: dict[str, Any] = {}
    exec(source, names)
    return names


@pytest.mark.parametrize("is_native", [False, True])
def test_values_behave_the_same_in_both_forms(is_native: bool) -> None:
    names = defined_by(with_constructors(SOURCE) if is_native else SOURCE)
    place, queue = names["Place"], names["Queue"]
    assert issubclass(place, NativeValue) == issubclass(queue, NativeValue) == is_native
    assert place(3) == place(term=1, index=3) != place(3, 2)
    assert place(3, 1) != names["Round"](3, 1)
    assert len({place(3), place(3, 1), place(4)}) == 2
    assert dataclasses.replace(place(3), term=5) == place(3, 5)
    assert dataclasses.astuple(place(3)) == (3, 1)
    assert place.__match_args__ == ("index", "term")
    assert queue().places is not queue().places
    assert repr(copy.deepcopy(queue([place(1)]))) == (
        "Queue(places=[Place(index=1, term=1)], first=Place(index=7, term=1))"
    )


@pytest.mark.parametrize(
    "source",
    [
        "@dataclass(order=True)\nclass A:\n    a: int\n",
        "@dataclass(slots=True)\nclass A(B):\n    a: int\n",
        "@dataclass(slots=True)\nclass A:\n    a: int = field(compare=False)\n",
        "@dataclass(slots=True)\nclass A:\n    a: ClassVar[int] = 1\n",
        "@dataclass(slots=True)\nclass A:\n    def __post_init__(self): ...\n",
    ],
)
def test_dataclass_with_extra_behavior_is_not_transformed(source: str) -> None:
    assert with_constructors(source).rstrip() == source.rstrip()


def functions_of(source: str) -> list[ast.FunctionDef]:
    return [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef)]


def test_transformation_preserves_function_line_numbers() -> None:
    for module in MODULES:
        source = (SERVER / f"{module}.py").read_text(encoding="utf-8")
        before, after = (
            {(one.name, one.lineno) for one in functions_of(text)}
            for text in (source, with_constructors(source))
        )
        assert before <= after, module


def test_compiled_functions_have_no_union_assignments() -> None:
    """mypyc treats such an assignment as a type alias and silently omits it."""
    aliases = [
        f"{module}.py:{node.lineno}"
        for module in MODULES
        for function in functions_of((SERVER / f"{module}.py").read_text(encoding="utf-8"))
        for node in ast.walk(function)
        if isinstance(node, ast.Assign)
        and re.fullmatch(r"[A-Z][a-z]\w*( \| \w+)+", ast.unparse(node.value))
    ]
    assert not aliases


def test_compiled_generator_expressions_do_not_rely_on_laziness() -> None:
    """mypyc turns them into lists, so a scan would read all rows to return the first."""
    consumers = {"all", "any", "next", "sum", "min", "max", "sorted", "join", "extend", "update"}
    consumers |= {"tuple", "frozenset", "OrderedDict"}
    kept = []
    for module in MODULES:
        nodes = list(ast.walk(ast.parse((SERVER / f"{module}.py").read_text(encoding="utf-8"))))
        consumed = {node.value for node in nodes if isinstance(node, ast.Starred)} | {
            argument
            for node in nodes
            if isinstance(node, ast.Call) and ast.unparse(node.func).split(".")[-1] in consumers
            for argument in node.args
        }
        generators = {node for node in nodes if isinstance(node, ast.GeneratorExp)}
        kept += [f"{module}.py:{node.lineno}" for node in generators - consumed]
    assert not kept
