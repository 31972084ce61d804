"""A client process that runs the workload in its own namespace and records the results.

``python -m tests.chaos.clients ENDPOINTS FILE FIRST WORKERS SEED`` runs WORKERS workers, numbered
from FIRST, that share one ``AsyncClient`` like the tasks of a service. Every operation is recorded
in FILE. UnknownOutcome is recorded as unknown. Any other SDK error means that nothing was applied,
which the checker verifies. The process prints its progress several times per second. At the end of
standard input, it records the operations in flight and exits.
"""

import asyncio
import contextlib
import json
import random
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TextIO

import kvorum
from tests.chaos.records import Record
from tests.chaos.workload import Workload, is_compare_and_set
from tests.simulator.checks.operations import (
    Decided,
    Delete,
    Deleted,
    Found,
    Get,
    Increment,
    Incremented,
    Item,
    Operation,
    Outcome,
    Part,
    Put,
    Scan,
    Transaction,
    Written,
)

TIMEOUT_SECONDS = 4.0
PAUSE_SECONDS = (0.01, 0.05)
REPORT_SECONDS = 0.1


@dataclass(slots=True)
class Progress:
    """The operation counts of a client process.

    ``written_at_ns`` and ``read_at_ns`` are the start times of the latest successful write and
    read.
    """

    acknowledged: int = 0
    unknown: int = 0
    failed: int = 0
    written_at_ns: int = 0
    read_at_ns: int = 0

    def count(self, record: Record) -> None:
        """Count one operation."""
        if record.unknown:
            self.unknown += 1
        elif record.error:
            self.failed += 1
        else:
            self.acknowledged += 1
            if isinstance(record.operation, Get | Scan):
                self.read_at_ns = max(self.read_at_ns, record.begin_ns)
            else:
                self.written_at_ns = max(self.written_at_ns, record.begin_ns)

    def line(self) -> str:
        """Return the counts as a line of JSON."""
        return json.dumps(asdict(self))


# --- Model operations through the SDK ---


async def perform(kv: kvorum.AsyncClient, operation: Operation) -> Outcome:
    """Run `operation` and return its outcome, with 0 for unreported revisions."""
    match operation:
        case Put(key, value):
            return Written((await kv.put(key, value)).revision)
        case Delete(key):
            done = await kv.delete(key)
            return Deleted(done.revision, int(done.deleted))
        case Increment(key, by):
            return Incremented(0, await kv.increment(key, by))
        case Get(key):
            found = await kv.get(key)
            return Found(0, () if found is None else (_item(found),))
        case Scan(start, end):
            return Found(0, tuple([_item(item) async for item in kv.scan(start=start, end=end)]))
        case Transaction() if is_compare_and_set(operation):
            return await _compare_and_set(kv, operation)
        case Transaction():
            return await _transaction(kv, operation)
        case _:
            raise ValueError(f"the workload does not generate {operation}")


async def _compare_and_set(kv: kvorum.AsyncClient, operation: Transaction) -> Outcome:
    ((key, expected),) = operation.expected
    (put,) = operation.success
    assert isinstance(put, Put)
    assert not isinstance(expected, int), "the workload compares only values"
    try:
        done = await kv.compare_and_set(key, put.value, expected=expected)
    except kvorum.Conflict as conflict:
        items = () if conflict.current is None else (_item(conflict.current),)
        return Decided(0, False, (Found(0, items),))
    return Decided(done.revision, True, (Written(0),))


async def _transaction(kv: kvorum.AsyncClient, operation: Transaction) -> Outcome:
    when = [
        kv.version(key) == 0 if value is None else kv.value(key) == value
        for key, value in operation.expected
    ]
    done = await kv.txn(
        when=when,
        then=[_part(part) for part in operation.success],
        otherwise=[_part(part) for part in operation.failure],
    )
    return Decided(done.revision, done.succeeded, tuple(map(_part_outcome, done.results)))


def _part(part: Part) -> kvorum.Operation:
    match part:
        case Put(key, value):
            return kvorum.Put(key=key, value=value)
        case Delete(key):
            return kvorum.Delete(key=key)
        case Scan(start, end):
            return kvorum.Scan(start=start, end=end)
        case _:
            raise ValueError(f"the workload does not generate {part} in a transaction")


def _part_outcome(result: kvorum.OperationResult) -> Outcome:
    match result:
        case kvorum.PutResult():
            return Written(0)
        case kvorum.DeleteResult():
            return Deleted(0, int(result.deleted))
        case kvorum.ScanResult():
            return Found(0, tuple(map(_item, result.items)))
        case _:
            raise ValueError(f"the result {result} does not match the requested operation")


def _item(item: kvorum.Item) -> Item:
    return Item(item.key, item.value, item.create_revision, item.mod_revision, item.version)


# --- Workers ---


async def work(
    kv: kvorum.AsyncClient,
    workload: Workload,
    file: TextIO,
    progress: Progress,
    stop: asyncio.Event,
) -> None:
    """Run operations one at a time until `stop` is set."""
    while not stop.is_set():
        operation = workload.choose(time.monotonic_ns())
        record = await attempt(kv, workload.client, operation)
        workload.learn(record.outcome)
        progress.count(record)
        file.write(record.line())
        pause_seconds = workload.generator.uniform(*PAUSE_SECONDS)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), pause_seconds)


async def attempt(kv: kvorum.AsyncClient, client: int, operation: Operation) -> Record:
    """Run `operation` and return its record."""
    begin = time.monotonic_ns()
    try:
        outcome = await perform(kv, operation)
    except kvorum.KvorumError as error:
        unknown = isinstance(error, kvorum.UnknownOutcome)
        text = f"{type(error).__name__}: {error}"
        return Record(client, begin, time.monotonic_ns(), operation, None, text, unknown)
    return Record(client, begin, time.monotonic_ns(), operation, outcome)


async def serve(endpoints: str, path: Path, first: int, workers: int, seed: int) -> None:
    """Run the workers until standard input is closed."""
    stop, progress = asyncio.Event(), Progress()
    async with kvorum.AsyncClient(endpoints, timeout=TIMEOUT_SECONDS) as kv:
        with path.open("w") as file:
            async with asyncio.TaskGroup() as group:
                for number in range(first, first + workers):
                    workload = Workload(number, random.Random(f"{seed}/{number}"))
                    group.create_task(work(kv, workload, file, progress, stop))
                await _report_until_end_of_input(progress)
                stop.set()
            print(progress.line(), flush=True)


async def _report_until_end_of_input(progress: Progress) -> None:
    ended = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    while not ended.done():
        print(progress.line(), flush=True)
        await asyncio.wait({ended}, timeout=REPORT_SECONDS)


if __name__ == "__main__":
    endpoints, file_name, *numbers = sys.argv[1:]
    asyncio.run(serve(endpoints, Path(file_name), *map(int, numbers)))
