"""Run every example in the SDK's docstrings and in PAGES against a real cluster.

An example is the indented block after a line ``Example::`` in the docstring of a public class,
method or property. It runs as the body of a function in which ``kv`` is a client, and ``asyncio``
and all public names of ``kvorum`` are defined. It must import anything else. If it contains
``await`` or ``async``, ``kv`` is an AsyncClient; otherwise it is a Client.

Examples run one at a time, each in an empty key space and limited to EXAMPLE_SECONDS. An example
should assert the behavior that it shows.
"""

import asyncio
import inspect
import re
import socket
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum import AsyncClient, Client
from kvorum._cluster.backup import BackupMethods
from kvorum._cluster.members import MemberMethods
from kvorum._cluster.methods import ClusterMethods
from kvorum._cluster.users import UserMethods
from tests.kit.cluster import Cluster, reusable_cluster
from tests.kit.guarded import PASSWORD, GuardedCluster

EXAMPLE_SECONDS = 30.0

PAGES = (
    "README.md",
    "docs/guide/client.md",
    "docs/guide/coordination.md",
    "docs/guide/data-model.md",
    "docs/guide/locks.md",
    "docs/guide/queues.md",
    "docs/guide/transactions.md",
    "docs/guide/undo.md",
    "docs/guide/values.md",
    "docs/reference/errors.md",
)
"""Documents whose Python blocks run as examples, with the default endpoints replaced.

A block that follows an HTML comment is a walkthrough, which ``test_readme.py`` runs instead.
"""


def examples_of(documented: object) -> list[str]:
    """Return the code of each example in the docstring of `documented`."""
    text = f"{inspect.getdoc(documented) or ''}\n"
    blocks = re.findall(r"^Example::\n\n((?: {4}.*\n|\n)+)", text, re.MULTILINE)
    return [textwrap.dedent(block).strip() for block in blocks]


def all_examples() -> Iterator[tuple[str, str]]:
    """Yield the location and code of each example, skipping the blocking classes' duplicates."""
    seen: set[str] = set()
    for name in kvorum.__all__:
        public = getattr(kvorum, name)
        documented = {name: public}
        if inspect.isclass(public):
            members = {
                key: value
                for base in public.__mro__
                for key, value in vars(base).items()
                if key[0] != "_"
            }
            documented |= {f"{name}.{key}": value for key, value in members.items()}
        for qualname, value in documented.items():
            for code in examples_of(value):
                if code not in seen:
                    seen.add(code)
                    yield qualname, code
    for page in PAGES:
        text = (Path(__file__).parents[3] / page).read_text(encoding="utf-8")
        for number, code in enumerate(
            re.findall(r"(?<!-->\n)^```python\n(.*?)^```$", text, re.M | re.S), 1
        ):
            yield f"{page} {number}", code


EXAMPLES = list(all_examples())
ADMINISTRATION = {
    "fault_tolerance_of",
    "problems_of",
    "risks_of",
    "AsyncClient.leases",
    "AsyncClient.transactions",
    "NodeStatus.lags",
} | {
    f"AsyncClient.{name}"
    for mixin in (BackupMethods, ClusterMethods, MemberMethods, UserMethods)
    for name in vars(mixin)
}
"""The names of the methods that a user cannot call with access to only one namespace."""
NAMESPACED = [
    (qualname, code)
    for qualname, code in EXAMPLES
    if not re.search(r"Client\(|storage_from_string\(", code) and qualname not in ADMINISTRATION
]
"""The examples that use only `kv` and also work for a client with a namespace."""
NEED_TLS = [(qualname, code) for qualname, code in EXAMPLES if qualname.endswith("able_auth")]
PLAINTEXT = [example for example in EXAMPLES if example not in NEED_TLS]
NEW_NODE = "10.0.0.4:7400"
"""The address of the node that examples add. It is replaced by a port that the test owns."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Yield the cluster that all examples share. It has four partitions to test routing too."""
    options = ["--partitions", "4"]
    with reusable_cluster(tmp_path_factory.mktemp("examples"), options=options) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuardedCluster]:
    """Run one node with auth enabled."""
    options = ["--partitions", "4"]
    cluster = GuardedCluster(tmp_path_factory.mktemp("guarded"), 1, options=options)
    cluster.start()
    try:
        asyncio.run(cluster.ready())
        yield cluster
    finally:
        cluster.end()


def function_of(code: str, head: str) -> Any:
    """Compile an example into a function that takes ``kv``."""
    names: dict[str, Any] = {name: getattr(kvorum, name) for name in kvorum.__all__}
    names["asyncio"] = asyncio
    source = f"{head} example(kv):\n{textwrap.indent(code, '    ')}"
    exec(compile(source, "<example>", "exec"), names)
    return names["example"]


async def run_asynchronous(cluster: Cluster, code: str, options: Mapping[str, Any]) -> None:
    async with (
        AsyncClient(cluster.endpoints, **options) as kv,
        asyncio.timeout(EXAMPLE_SECONDS),
    ):
        await kv.delete_range(everything=True)
        await function_of(code, "async def")(kv)


def run_blocking(cluster: Cluster, code: str, options: Mapping[str, Any]) -> None:
    with Client(cluster.endpoints, **options) as kv:
        kv.delete_range(everything=True)
        function_of(code, "def")(kv)


async def run(cluster: Cluster, code: str, **options: Any) -> None:
    """Run an example with the asynchronous or the blocking client, as its code requires."""
    code = code.replace(kvorum.DEFAULT_ENDPOINTS, cluster.endpoints)
    if re.search(r"\b(await|async)\b", code):
        await run_asynchronous(cluster, code, options)
    else:
        await asyncio.to_thread(run_blocking, cluster, code, options)


@pytest.mark.parametrize("code", [pytest.param(code, id=name) for name, code in PLAINTEXT])
async def test_the_example_runs(cluster: Cluster, code: str) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        await run(cluster, code.replace(NEW_NODE, f"127.0.0.1:{unused.getsockname()[1]}"))
        if NEW_NODE in code:
            async with AsyncClient(cluster.endpoints) as kv:
                for node in (await kv.membership()).expected:
                    await kv.cancel_join(node.name)


def test_every_public_method_has_an_example() -> None:
    missing = [
        f"{name}.{key}"
        for name in kvorum.__all__
        if inspect.isclass(public := getattr(kvorum, name))
        for key, method in inspect.getmembers(public, inspect.isfunction)
        if key[0] != "_" and method.__module__.startswith("kvorum") and not examples_of(method)
    ]
    assert missing == []


@pytest.mark.parametrize("code", [pytest.param(code, id=name) for name, code in NAMESPACED])
async def test_example_runs_with_only_namespace_permissions(
    guarded: GuardedCluster, code: str
) -> None:
    await run(guarded, code, namespace="team", tls=guarded.ca, user="team", password=PASSWORD)


async def test_auth_examples_run_for_an_administrator(guarded: GuardedCluster) -> None:
    examples = dict(NEED_TLS)
    assert len(examples) == 2
    for qualname in ("AsyncClient.disable_auth", "AsyncClient.enable_auth"):
        await run(guarded, examples[qualname], tls=guarded.ca, user="root", password=PASSWORD)


def test_examples_are_found_in_both_forms() -> None:
    def documented() -> None:
        """A sample docstring with two examples, as input for the parser under test.

        Example::

            await kv.put("a", "1")

            kv.get("a")

        This sentence separates the examples and belongs to neither.

        Example::

            second()
        """

    assert examples_of(documented) == ['await kv.put("a", "1")\n\nkv.get("a")', "second()"]
    assert len(EXAMPLES) >= 5
