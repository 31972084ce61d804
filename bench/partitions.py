"""Measure what four partitions cost transactions and scans.

The rows are:

    merchant-N   payments to one merchant in partition N, relative to many merchants
    two-hot      the same with two shared keys in different partitions
    stock        the same with one shared key whose increment has a minimum
    readers-N    transfers beside N clients that scan the accounts in a loop, relative to --baseline
    scan         a scan of ten keys on an idle cluster, relative to --baseline
    untagged-N   N concurrent transfers, relative to one partition
"""

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from pathlib import Path

from bench import ratios
from bench.ratios import Comparison, Row, Settings
from bench.systems import baseline_packages, run_load, started_kvorum

ROWS = (
    *(Row(f"merchant-{group}", "pay", 8, "many merchants") for group in range(1, 5)),
    Row("two-hot", "pay", 8, "many merchants"),
    Row("stock", "sell", 8, "many merchants"),
    Row("readers-1", "transfer", 8, "baseline"),
    Row("readers-4", "transfer", 8, "baseline"),
    Row("scan", "scan", 1, "baseline"),
    Row("untagged-1", "transfer", 1, "one partition"),
    Row("untagged-8", "transfer", 8, "one partition"),
)
SHARED_GROUPS = {"two-hot": (2, 3), "stock": (3,)}


async def measure(
    directory: Path,
    rows: Sequence[Row],
    settings: Settings,
    baseline: Path | None,
    log: Callable[[str], None],
) -> list[Comparison]:
    """Run `rows`."""
    comparisons = []
    async with contextlib.AsyncExitStack() as stack:
        start = stack.enter_async_context
        system = await start(started_kvorum(directory / "current", partitions=4))
        others = {"many merchants": system}
        if any(row.setup == "one partition" for row in rows):
            others["one partition"] = await start(started_kvorum(directory / "one", partitions=1))
        if baseline is not None:
            packages = baseline_packages(baseline, directory)
            others["baseline"] = await start(
                started_kvorum(directory / "old", packages, partitions=4)
            )
        shops: dict[int, str] = {}
        async with system.cluster.client() as kv:
            keys = (f"shop/{number}" for number in count())
            while len(shops) < 4:
                key = next(keys)
                shops[(await kv.partition_of(key)).group] = key
        for row in rows:
            if row.setup not in others:
                log(f"skipping {row.name}: it needs --baseline")
                continue
            number = row.name.rpartition("-")[2]
            own = other = [number if row.name.startswith("readers") else "0"]
            if row.setup == "many merchants":
                own = [shops[group] for group in SHARED_GROUPS.get(row.name) or [int(number)]]
                other = [key + "/{}" for key in own]
            run = partial(run_load, "bench.partition_load", settings, row)
            sides = partial(run, system, *own), partial(run, others[row.setup], *other)
            result = await ratios.compare(row.name, sides[0], row.setup, sides[1], settings.rounds)
            log(ratios.row(result))
            comparisons.append(result)
    return comparisons
