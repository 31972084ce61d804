"""Compare this revision with another one, on the workloads of the other benchmarks.

Each revision runs its own nodes and its own client library.

    git worktree add ../kvorum-main main
    KVORUM_COMPILE=required .venv/bin/pip install --target ../baseline '../kvorum-main[server]'
    make bench ARGS="revisions --baseline ../baseline --rounds 10"

Compile both revisions or neither. A ratio above 1 means that this revision is faster. --rows
selects a client: asyncio, go, or blocking, which needs a baseline of 0.5.0 or later.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from bench import etcd_api, library, ratios, recipes
from bench.ratios import Comparison, Row, Settings
from bench.systems import baseline_packages
from kvorum_server.compilation import is_compiled

CLIENTS = {
    "asyncio": library.against_revision,
    "blocking": recipes.against_revision,
    "go": etcd_api.against_revision,
}
"""The function that measures the rows of each client. A row's name ends with its client."""
ROWS = (
    *(replace(row, name=f"{row.name}-asyncio", setup="asyncio") for row in library.CLIENT_ROWS),
    *(replace(row, name=f"{row.name}-blocking", setup="blocking") for row in recipes.BASIC_ROWS),
    Row("permits-8", "permits", 8, "blocking"),
    Row("readers-8", "readers", 8, "blocking"),
    *etcd_api.GO_ROWS,
)


async def measure(
    directory: Path,
    rows: Sequence[Row],
    settings: Settings,
    baseline: Path,
    log: Callable[[str], None],
) -> list[Comparison]:
    """Compare this revision with the packages in the directory `baseline`."""
    is_baseline_compiled = any(baseline.glob("kvorum_server/*/*.so"))
    log(f"baseline: {baseline}, {'compiled' if is_baseline_compiled else 'interpreted'}")
    if is_baseline_compiled != is_compiled():
        log("warning: only one revision is compiled, which distorts the ratios")
    packages = baseline_packages(baseline, directory)
    comparisons = []
    for client, compare in CLIENTS.items():
        if selected := [row for row in rows if row.setup == client]:
            home = directory / client
            home.mkdir()
            comparisons += await compare(home, selected, settings, packages, log)
    return comparisons


def mean_lines(comparisons: Sequence[Comparison]) -> Iterator[str]:
    """Yield the geometric mean of each client's rows."""
    for client in CLIENTS:
        if rows := [one for one in comparisons if one.name.endswith(f"-{client}")]:
            yield f"Geometric mean of {len(rows)} {client} rows: {ratios.mean(rows)}"
