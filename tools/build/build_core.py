"""Compile the server's core modules with mypyc, in a copy of the sources (the working directory).

``hatch_build.py`` runs this script when it builds a wheel. ``MODULES`` lists the modules on the
request path; add one only if the speedup justifies the compile time.

mypyc leaves dataclass constructors interpreted, and each turn creates dozens of instances. The
script therefore first rewrites plain dataclasses with explicit constructors;
``kvorum_server/native_value.py`` provides the other dataclass methods. Line numbers are preserved,
so tracebacks match the real sources.
"""

import ast
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

MODULES = (
    *("events", "native_value", "state_machine", "types"),
    *("node/log_writer", "node/node_core", "node/slow_requests", "node/tick_clock"),
    *("http/instruments", "peers/codec", "clients/load_shedding", "peers/peer_frames"),
    *(
        "multigroup/access",
        "multigroup/checkpoints",
        "multigroup/cluster_view",
        "multigroup/group_requests",
        "multigroup/replica_manager",
    ),
    *(
        "multigroup/membership",
        "multigroup/replica_registry",
        "multigroup/tick_skipper",
        "multigroup/watch_manager",
        "multigroup/writes",
    ),
    *("replica/base", "replica/batching", "replica/outbox", "replica/reads", "replica/replica"),
    *("replica/requests", "replica/snapshot_transfers", "replica/state_check", "replica/timing"),
    *("consensus/core", "consensus/candidate", "consensus/follower", "consensus/leader"),
    *("consensus/ready", "consensus/health", "consensus/log", "consensus/paxos"),
    *("consensus/progress", "consensus/quorum", "consensus/reads"),
    *("kv/admission", "kv/cache", "kv/changes", "kv/compaction", "kv/decisions", "kv/history"),
    *("kv/intents", "kv/lease", "kv/locks", "kv/machine", "kv/mvcc", "kv/operations"),
    *("kv/put_answers", "kv/queries", "kv/request_ids", "kv/scan", "kv/session"),
    *("kv/owners", "kv/transaction", "kv/txn"),
    *("storage/gaps", "storage/log_state", "storage/overlay", "storage/record", "storage/rows"),
    *("storage/segment", "storage/wal"),
    *("transport/http2/budgets", "transport/http2/call", "transport/http2/connection"),
    *("transport/http2/messages", "transport/http2/outbox", "transport/http2/router"),
    *("gateway/direct_calls", "gateway/limits", "gateway/local_reads", "gateway/requests"),
)

# The sources are type-checked elsewhere. The rewritten classes no longer pass as dataclasses.
MYPY_OPTIONS = (
    "--ignore-missing-imports",
    *("--disable-error-code", "misc", "--disable-error-code", "type-var"),
)
COMPILERS_MAX = 8
"""The maximum number of parallel compilers; each uses a few hundred megabytes."""

PLAIN_DECORATORS = {"dataclass(slots=True)", "dataclass(frozen=True, slots=True)"}
IMPORTS = "from typing import Final; from kvorum_server.native_value import NativeValue"


def with_constructors(source: str) -> str:
    """Return `source` with explicit constructors for plain dataclasses, keeping line numbers."""
    lines = [*source.split("\n"), ""]
    for node in ast.parse(source).body:
        if isinstance(node, ast.ClassDef) and _is_plain_dataclass(node):
            _write_out(node, lines)
    return "\n".join(lines)


def _is_plain_dataclass(node: ast.ClassDef) -> bool:
    """Return whether the class is a dataclass with only simple one-line fields and methods."""
    decorators = " ".join(map(ast.unparse, node.decorator_list))
    methods = {one.name for one in node.body if isinstance(one, ast.FunctionDef)}
    return (
        decorators in PLAIN_DECORATORS
        and not node.bases
        and "__post_init__" not in methods
        and all(
            field.lineno == field.end_lineno
            and _options(field).keys() <= {"default_factory"}
            and not ast.unparse(field.annotation).startswith(("ClassVar", "InitVar", "KW_ONLY"))
            for field in _fields(node)
        )
    )


def _fields(node: ast.ClassDef) -> list[ast.AnnAssign]:
    return [one for one in node.body if isinstance(one, ast.AnnAssign)]


def _options(field: ast.AnnAssign) -> dict[str | None, ast.expr]:
    """Return the keyword arguments of the field's ``field(...)`` call."""
    if isinstance(field.value, ast.Call) and ast.unparse(field.value.func) == "field":
        return {keyword.arg: keyword.value for keyword in field.value.keywords}
    return {}


def _write_out(node: ast.ClassDef, lines: list[str]) -> None:
    """Rewrite one class in `lines`, reusing its decorator line and the two blank lines after it."""
    names, parameters, steps = [], ["self"], []
    for field in _fields(node):
        name, kind = ast.unparse(field.target), ast.unparse(field.annotation)
        names.append(name)
        lines[field.lineno - 1] = f"    {name}: {kind}"
        if factory := _options(field).get("default_factory"):
            parameters.append(f"{name}: {kind} | None = None")
            steps.append(f"self.{name} = {_call(factory)} if {name} is None else {name}")
        else:
            parameters.append(ast.unparse(field))
            steps.append(f"self.{name} = {name}")
    end = node.end_lineno
    assert end is not None
    assert lines[end : end + 2] == ["", ""], f"two empty lines follow {node.name}"
    lines[node.decorator_list[0].lineno - 1] = IMPORTS
    lines[node.lineno - 1] = f"class {node.name}(NativeValue):"
    lines[end] = f"    __match_args__: Final = {tuple(names)}"
    body = "; ".join(steps) or "pass"
    lines[end + 1] = f"    def __init__({', '.join(parameters)}) -> None: {body}"


def _call(factory: ast.expr) -> str:
    if isinstance(factory, ast.Lambda):
        return f"({ast.unparse(factory.body)})"
    return f"{ast.unparse(factory)}()"


def main() -> None:
    """Compile the modules in place."""
    from mypyc.build import mypycify
    from setuptools import setup
    from setuptools.command.build_ext import build_ext

    class InParallel(build_ext):
        """Compiles an extension's files in parallel, which setuptools does not do."""

        def build_extensions(self) -> None:
            compile_files = self.compiler.compile

            def compile_each(files: list[str], **options: Any) -> list[str]:
                return list(pool.map(lambda file: compile_files([file], **options)[0], files))

            self.compiler.compile = compile_each
            with ThreadPoolExecutor(min(COMPILERS_MAX, os.cpu_count() or 1)) as pool:
                super().build_extensions()

    paths = [Path(f"kvorum_server/{module}.py") for module in MODULES]
    for path in paths:
        path.write_text(with_constructors(path.read_text(encoding="utf-8")), encoding="utf-8")
    # Compiled code spends most of its time in CPython, so -O2 would only slow down the build.
    extensions = mypycify(
        [*MYPY_OPTIONS, *map(str, paths)], opt_level="1", debug_level="0", multi_file=True
    )
    for extension in extensions:
        extension.extra_compile_args = [*extension.extra_compile_args, "-fvisibility=hidden"]
    setup(
        ext_modules=extensions,
        packages=[],
        cmdclass={"build_ext": InParallel},
        script_args=["build_ext", "--inplace"],
    )


if __name__ == "__main__":
    main()
