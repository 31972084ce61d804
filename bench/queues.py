"""Measure jobs relative to another revision, behind a backlog, and in a pipeline of two queues.

The rows are:

    job, drain   add and finish jobs, or only finish them, relative to --baseline
    work         finish jobs with ``Queue.work``, relative to --baseline
    groups       the same with 16 groups, relative to --baseline
    keyed        add and finish jobs with a key, relative to --baseline
    clear        delete a backlog with ``Queue.clear``, relative to --baseline
    behind       work behind --keys jobs of a running group, relative to a tenth as many
    backlog      work behind --keys delayed and as many failed jobs, relative to an empty queue
    lookup       ``queue.job(id)`` behind --keys waiting jobs, relative to an empty queue
    pipeline     forward each job to another partition, relative to two queues in one partition
"""

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from pathlib import Path

from bench import ratios
from bench.ratios import Comparison, Row, Run, Settings
from bench.systems import baseline_packages, run_load, started_kvorum
from kvorum import AsyncClient, Delete, Put, Queue
from kvorum_proto.wire.queue_keys import digits_of

ROWS = (
    Row("job-1", "plain", 1, "baseline"),
    Row("job-8", "plain", 8, "baseline"),
    Row("drain-1", "drain", 1, "baseline"),
    Row("drain-8", "drain", 8, "baseline"),
    Row("work-1", "work", 1, "baseline"),
    Row("work-8", "work", 8, "baseline"),
    Row("groups-8", "groups", 8, "baseline"),
    Row("keyed-1", "keyed", 1, "baseline"),
    Row("keyed-8", "keyed", 8, "baseline"),
    Row("clear-1", "clear", 1, "baseline"),
    Row("behind-1", "plain", 1, "shorter group"),
    Row("backlog-1", "plain", 1, "empty queue"),
    Row("backlog-8", "plain", 8, "empty queue"),
    Row("lookup-1", "lookup", 1, "empty queue"),
    Row("pipeline-32", "pipeline", 32, "one partition"),
)
TIMEOUT_SECONDS = 120
FAILED_PER_TXN = 60


async def measure(
    directory: Path,
    rows: Sequence[Row],
    settings: Settings,
    baseline: Path | None,
    log: Callable[[str], None],
) -> list[Comparison]:
    """Run `rows`. The backlog has `settings.keys` delayed jobs, and as many failed ones. A
    lookup finds its job behind as many waiting ones.
    """
    comparisons = []
    async with contextlib.AsyncExitStack() as stack:
        system = await stack.enter_async_context(
            started_kvorum(directory / "current", partitions=4)
        )
        kv = await stack.enter_async_context(system.cluster.client(timeout=TIMEOUT_SECONDS))
        old = None
        if baseline is not None:
            packages = baseline_packages(baseline, directory)
            old = await stack.enter_async_context(
                started_kvorum(directory / "baseline", packages, partitions=4)
            )
        for row in rows:
            run = partial(run_load, "bench.queue_load", settings, row)
            sides: tuple[Run, Run]
            if row.setup == "baseline":
                if old is None:
                    log(f"skipping {row.name}: it needs --baseline")
                    continue
                sides = partial(run, system, row.operation), partial(run, old, row.operation)
            elif row.setup == "shorter group":
                for name, jobs in (
                    ("{a}longer", settings.keys),
                    ("{a}shorter", settings.keys // 10),
                ):
                    await kv.queue(name).put_many(["blocked"] * jobs, group="long")
                    await stack.enter_async_context(kv.queue(name, ttl=TIMEOUT_SECONDS).take())
                sides = partial(run, system, "{a}longer"), partial(run, system, "{a}shorter")
            elif row.operation == "lookup":
                if not await kv.queue("{a}long").size():
                    await kv.queue("{a}long").put_many(["waiting"] * settings.keys)
                sides = partial(run, system, "{a}long"), partial(run, system, "{a}empty")
            elif row.setup == "empty queue":
                await _fill(kv, kv.queue("{a}backlog"), settings.keys)
                sides = partial(run, system, "{a}backlog"), partial(run, system, "{a}empty")
            else:
                far = await _in_other_partition(kv, "{b}")
                sides = partial(run, system, "{b}1", far), partial(run, system, "{b}2", "{b}3")
            result = await ratios.compare(row.name, sides[0], row.setup, sides[1], settings.rounds)
            log(ratios.row(result))
            comparisons.append(result)
    return comparisons


async def _fill(kv: AsyncClient, queue: Queue, jobs: int) -> None:
    """Give `queue` as many delayed and as many failed `jobs`, unless it has them."""
    if await queue.size():
        return
    await queue.put_many(["delayed"] * jobs, delay=86_400)
    ids = await queue.put_many(["failed"] * jobs)
    # Delivering each job would take minutes, so their keys are moved directly.
    keys = queue._keys
    for first in range(0, jobs, FAILED_PER_TXN):
        batch = list(map(digits_of, ids[first : first + FAILED_PER_TXN]))
        deletes = [Delete(keys.job + job) for job in batch]
        await kv.txn(then=[*deletes, *(Put(keys.failed + job, b"error") for job in batch)])


async def _in_other_partition(kv: AsyncClient, tag: str) -> str:
    home = (await kv.partition_of(tag)).group
    names = (f"{{{number}}}" for number in count())
    while (await kv.partition_of(name := next(names))).group == home:
        pass
    return name
