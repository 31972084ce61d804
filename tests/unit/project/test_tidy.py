"""Automated checks of the project's source code conventions.

Each rule is a function that takes one parsed file, or all of them, and yields violations. A
violation states the location, the problem and the fix. The tests run every rule over the project,
and also over an example violation to prove that the rule can fail.

Checks that other tools perform are not repeated here: formatting, style and complexity (ruff),
types (mypy) and import layering (import-linter).
"""

import ast
import gc
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PRODUCT = ("client", "server", "cli", "proto")

ENTRY_POINTS = {
    "conftest",
    "kvorum",
    "kvorum.__main__",
    "kvorum.limits",
    "kvorum.testing.django",
    "kvorum_cli.main",
    "kvorum_server.__main__",
}
"""Modules imported or run externally: by users, pytest or console scripts."""

MAY_SKIP = {
    "tests/chaos/permission.py",
    "tests/deploy/tools.py",
    "tests/etcd/python_clients.py",
    "tests/integration/support/browser.py",
    "tests/integration/support/dig.py",
    "tests/integration/support/grpc_clients.py",
    "tests/integration/support/http2_proxy.py",
    "tests/integration/support/node_js.py",
    "tests/integration/support/released.py",
    "tests/integration/cli/test_bench.py",
    "tests/kit/programs.py",
}
"""The files that may skip a test. Each has one reason: network namespaces are not permitted;
Chromium, curl, `dig`, grpcurl, nghttpx, Traefik, Node.js, Prometheus, systemd, `kubectl`, etcd,
a client of etcd or a load generator is missing; or the clone lacks the previous release.
"""

ALLOWED_IMPORTERS: dict[str, tuple[str, ...]] = {
    "aiohttp": (
        "kvorum_server.api.dashboard.routes",
        "kvorum_server.api.etcd.json_exchange",
        "kvorum_server.api.etcd.json_gateway",
        "kvorum_server.api.http",
        "kvorum_server.api.rest",
        "kvorum_server.node.http_server",
    ),
    "click": ("kvorum_cli",),
    "cryptography": ("kvorum_cli.certificates", "kvorum_server.node.certificates"),
    "django": ("kvorum.testing.django",),
    "dns": ("kvorum_proto.net.lookup", "kvorum_server.discovery"),
    "google_crc32c": ("kvorum_server.storage", "kvorum_server.replica.snapshot_stream"),
    "grpc": ("kvorum_proto.wire.grpc_stream", "kvorum_cli.mirror.etcd_connection"),
    "grpc_health": ("kvorum_server.api.native.health_service",),
    "grpc_reflection": ("kvorum_server.api.native.reflection_service",),
    "dotenv": ("kvorum_cli.commands.env_files",),
    "ngh2": ("kvorum_server.transport.http2.engine",),
    "obstore": ("kvorum._archive.s3_store",),
    "prometheus_client": ("kvorum_server.monitoring.metrics",),
    "pytest": ("kvorum_pytest",),
    "rich": ("kvorum_cli",),
    "rocksdict": (
        "kvorum_server.storage.cursor",
        "kvorum_server.storage.manual_compaction",
        "kvorum_server.storage.rocksdb",
        "kvorum_server.storage.space_guard",
    ),
    "structlog": ("kvorum_server.node.logs",),
    "tomlkit": ("kvorum_server.offline.install.files",),
    "uvloop": ("kvorum_server.__main__", "kvorum_cli.commands.load"),
}
"""The only modules that may import each dependency, so that it stays easy to replace."""


Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Source:
    """One Python file of the project; ``path`` is relative to the root."""

    path: Path
    text: str
    tree: ast.Module = field(repr=False)

    @classmethod
    def of(cls, path: str | Path, text: str) -> Source:
        return cls(Path(path), text, ast.parse(text, str(path)))

    @property
    def is_product(self) -> bool:
        return self.path.parts[0] in PRODUCT

    @property
    def is_test(self) -> bool:
        return self.path.parts[0] in ("tests", "bench")

    @cached_property
    def lines(self) -> list[str]:
        return self.text.splitlines()

    @cached_property
    def nodes(self) -> list[ast.AST]:
        """All AST nodes, cached because every rule iterates over them."""
        return list(ast.walk(self.tree))

    @property
    def functions(self) -> list[Function]:
        return [node for node in self.nodes if isinstance(node, Function)]

    @property
    def module(self) -> str:
        parts = self.path.with_suffix("").parts[1 if self.is_product else 0 :]
        return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)

    @property
    def package(self) -> str:
        return self.module if self.path.name == "__init__.py" else self.module.rpartition(".")[0]

    def imports(self) -> set[str]:
        """Return the imported modules; ``from a import b`` gives both ``a`` and ``a.b``."""
        names: set[str] = set()
        for node in self.nodes:
            if isinstance(node, ast.Import):
                names |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                base = node.module or ""
                if node.level:
                    above = self.package.split(".")[: 1 - node.level or None]
                    base = ".".join([*above, base] if base else above)
                names |= {base} | {f"{base}.{alias.name}" for alias in node.names}
        return names

    def at(self, node: ast.AST | int, violation: str) -> str:
        line = node if isinstance(node, int) else getattr(node, "lineno", 1)
        return f"{self.path}:{line}: {violation}"


Rule = Callable[[Source], Iterator[str]]


def dotted(node: ast.AST) -> str:
    """Return the source of a name or attribute, such as ``time.sleep``, or else ""."""
    return ast.unparse(node) if isinstance(node, ast.Name | ast.Attribute) else ""


# --- Per-file rules ---


def no_todo_comments(source: Source) -> Iterator[str]:
    for number, line in enumerate(source.lines, 1):
        if re.search(r"\b(TO" + r"DO|FIX" + r"ME|XX" + r"X)\b", line):
            yield source.at(
                number, "marker of unfinished work: finish it, or explain the limitation"
            )


def module_has_docstring(source: Source) -> Iterator[str]:
    if source.tree.body and not ast.get_docstring(source.tree):
        yield source.at(1, "missing module docstring")


def exceptions_are_named(source: Source) -> Iterator[str]:
    for node in source.nodes:
        if not isinstance(node, ast.ExceptHandler):
            continue
        caught = dotted(node.type) if node.type else "everything"
        continues = not isinstance(node.body[-1], ast.Raise)
        comment = source.lines[node.lineno - 1].partition("#")[2]
        reason = re.sub(r"noqa: BLE001[ -]*", "", comment).strip()
        if caught in {"everything", "Exception", "BaseException"} and continues and not reason:
            yield source.at(
                node,
                f"catches {caught} and continues: catch specific exceptions, re-raise, or explain "
                "in a comment on this line how the failure is handled",
            )


def nothing_sleeps(source: Source) -> Iterator[str]:
    if source.path.parts[0] == "bench":
        return  # benchmarks assert nothing and may sleep to pace the load
    if source.module == "kvorum_server.offline.install.service":
        return  # it polls another process, and has no event loop
    for node in source.nodes:
        if isinstance(node, ast.Call) and dotted(node.func) in {"time.sleep", "sleep"}:
            yield source.at(node, "sleeps: wait for the event itself, with a deadline")


def library_uses_its_task_helpers(source: Source) -> Iterator[str]:
    # The last two run the application's function, so its task factory applies.
    exempt = ("_io.tasks", "locks.leader_job", "queues.worker")
    if source.path.parts[0] != "client" or source.module.endswith(exempt):
        return
    for node in source.nodes:
        if dotted(node).endswith((".create_task", ".ensure_future", "asyncio.shield")):
            yield source.at(node, "use start_task or shielded of kvorum._io.tasks")


def nothing_is_a_stub(source: Source) -> Iterator[str]:
    contracts = [
        node
        for node in source.nodes
        if isinstance(node, ast.ClassDef) and any("Protocol" in ast.unparse(b) for b in node.bases)
    ]
    abstract_ids = {id(function) for contract in contracts for function in ast.walk(contract)}
    for function in source.functions:
        rest = function.body[1:] if ast.get_docstring(function) else function.body
        overloaded = any(dotted(d).endswith("overload") for d in function.decorator_list)
        if (
            id(function) not in abstract_ids
            and not overloaded
            and rest
            and all(map(is_placeholder, rest))
        ):
            yield source.at(
                function,
                f"{function.name} is a stub: implement it, or explain in a docstring why it is "
                "empty",
            )


def is_placeholder(statement: ast.stmt) -> bool:
    match statement:
        case ast.Pass() | ast.Expr(value=ast.Constant()):
            return True
        case ast.Raise(exc=ast.Name(id=name) | ast.Call(func=ast.Name(id=name))):
            return name == "NotImplementedError"
    return False


def nothing_is_mocked(source: Source) -> Iterator[str]:
    for name in sorted(source.imports()):
        if source.is_test and name.split(".")[-1] in {"mock", "pytest_mock", "Mock", "patch"}:
            yield source.at(1, f"imports {name}: use a production interface instead of a mock")


def no_test_is_skipped(source: Source) -> Iterator[str]:
    if not source.is_test or source.path.as_posix() in MAY_SKIP:
        return
    for node in source.nodes:
        name = dotted(node).removeprefix("pytest.").removeprefix("mark.")
        if isinstance(node, ast.Attribute) and name in {"skip", "xfail", "importorskip"}:
            yield source.at(node, "skipped test: make it run or remove it")


def no_test_module_is_imported(source: Source) -> Iterator[str]:
    for name in sorted(source.imports()):
        if name.startswith("tests.") and name.rpartition(".")[2].startswith("test_"):
            yield source.at(1, f"imports {name}: move the shared code to a support module")


def only_tests_of_bench_import_it(source: Source) -> Iterator[str]:
    """The benchmarks use the harnesses of the tests, and not the reverse."""
    is_allowed = source.path.parts[0] == "bench" or source.path.name.startswith("test_bench")
    if not is_allowed and any(is_within(name, "bench") for name in source.imports()):
        yield source.at(1, "imports bench: move the shared code to tests/kit")


def dependencies_are_confined(source: Source) -> Iterator[str]:
    for dependency in sorted(
        {name.partition(".")[0] for name in source.imports()} & set(ALLOWED_IMPORTERS)
    ):
        allowed = ALLOWED_IMPORTERS[dependency]
        if source.is_product and not any(
            is_within(source.module, importer) for importer in allowed
        ):
            yield source.at(1, f"imports {dependency}, allowed only in {', '.join(allowed)}")


def is_within(module: str, package: str) -> bool:
    return f"{module}.".startswith(f"{package}.")


# --- Project-wide rules ---


def every_module_is_alive(sources: Sequence[Source]) -> Iterator[str]:
    imported: set[str] = set()
    for source in sources:
        if source.is_product:
            texts = (n.value for n in source.nodes if isinstance(n, ast.Constant))
            imported |= (source.imports() | {t for t in texts if isinstance(t, str)}) - {
                source.module
            }
    packages = {name.rpartition(".")[0] for name in imported}
    used = imported | packages | ENTRY_POINTS
    for source in sources:
        alive = source.module in used
        if source.is_product and source.path.name != "__init__.py" and not alive:
            yield source.at(1, f"{source.module} is never imported: delete it or use it")


FILE_RULES: tuple[Rule, ...] = (
    no_todo_comments,
    module_has_docstring,
    exceptions_are_named,
    nothing_sleeps,
    library_uses_its_task_helpers,
    nothing_is_a_stub,
    nothing_is_mocked,
    no_test_is_skipped,
    no_test_module_is_imported,
    only_tests_of_bench_import_it,
    dependencies_are_confined,
)


@pytest.fixture(scope="module")
def project() -> tuple[Source, ...]:
    gc.disable()  # collections would repeatedly scan all ASTs without freeing anything
    paths = (
        path for top in (*PRODUCT, "tests", "bench") for path in sorted((ROOT / top).rglob("*.py"))
    )
    try:
        return tuple(
            Source.of(path.relative_to(ROOT), path.read_text(encoding="utf-8"))
            for path in paths
            if not path.name.endswith(("_pb2.py", "_pb2_grpc.py"))
        )
    finally:
        gc.enable()


@pytest.mark.parametrize("rule", FILE_RULES, ids=lambda rule: rule.__name__)
def test_every_file_follows_rule(rule: Rule, project: tuple[Source, ...]) -> None:
    violations = [violation for source in project for violation in rule(source)]
    assert not violations, "\n".join(["", *violations])


def test_every_module_is_imported(project: tuple[Source, ...]) -> None:
    violations = list(every_module_is_alive(project))
    assert not violations, "\n".join(["", *violations])


VIOLATIONS: tuple[tuple[Rule, str, str], ...] = (
    (no_todo_comments, "server/kvorum_server/x.py", "# TO" + "DO: everything"),
    (only_tests_of_bench_import_it, "tests/x.py", "from bench.load import Job"),
    (module_has_docstring, "tests/x.py", "x = 1"),
    (exceptions_are_named, "cli/kvorum_cli/x.py", "try: f()\nexcept Exception: g()"),
    (exceptions_are_named, "cli/kvorum_cli/x.py", "try: f()\nexcept: g()"),
    (library_uses_its_task_helpers, "client/kvorum/x.py", "asyncio.create_task(f())"),
    (nothing_sleeps, "tests/x.py", "time.sleep(1)"),
    (nothing_is_a_stub, "client/kvorum/x.py", "def f():\n    pass"),
    (nothing_is_a_stub, "client/kvorum/x.py", "def f():\n    raise NotImplementedError('later')"),
    (nothing_is_mocked, "tests/x.py", "from unittest.mock import patch"),
    (no_test_is_skipped, "tests/x.py", "@pytest.mark.skip\ndef test_x(): assert x"),
    (no_test_module_is_imported, "tests/x.py", "from tests.unit.test_y import helper"),
    (no_test_module_is_imported, "tests/unit/x.py", "from . import test_y"),
    (
        dependencies_are_confined,
        "server/kvorum_server/multigroup/replica_manager.py",
        "import grpc",
    ),
)


@pytest.mark.parametrize(
    ("rule", "path", "text"), VIOLATIONS, ids=lambda value: getattr(value, "__name__", None)
)
def test_file_rule_detects_violation(rule: Rule, path: str, text: str) -> None:
    assert list(rule(Source.of(path, text)))


def test_every_file_rule_has_violation_example() -> None:
    assert {rule for rule, _, _ in VIOLATIONS} == set(FILE_RULES)


def test_unused_module_is_detected() -> None:
    alone = Source.of("server/kvorum_server/alone.py", "def f(): return 1")
    user = Source.of("server/kvorum_server/__main__.py", "from kvorum_server import used")
    used = Source.of("server/kvorum_server/used.py", "def f(): return 1")
    assert [text.split(":")[0] for text in every_module_is_alive([alone, user, used])] == [
        "server/kvorum_server/alone.py"
    ]


def test_relative_imports_are_resolved() -> None:
    source = Source.of("server/kvorum_server/kv/x.py", "from . import y\nfrom ..types import Z")
    assert {"kvorum_server.kv.y", "kvorum_server.types"} <= source.imports()
