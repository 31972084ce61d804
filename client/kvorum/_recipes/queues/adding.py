"""Add jobs to a queue, outside a transaction."""

from collections.abc import Iterator

from kvorum._core.results import Decoder
from kvorum._io.caller import Caller
from kvorum._kv.fenced_write import Command, write_each, write_key
from kvorum._kv.fencing import Fencing
from kvorum._types import Duration
from kvorum_proto.command_pb2 import CommandBatch, JobOptions
from kvorum_proto.wire.queue_keys import ADDED_JOBS_MAX

BATCH_BYTES_MAX = 256 << 10

_ADDED: Decoder[list[int]] = Decoder(
    "add_jobs", lambda result: list(result.add_jobs.jobs), request="put"
)


async def add_jobs(
    caller: Caller,
    queue: bytes,
    values: list[bytes],
    options: JobOptions,
    fencing: Fencing | None,
    timeout: Duration | None,
) -> list[int]:
    """Add a job for each of `values` to the queue with the key prefix `queue`. Return the ids."""
    table, timeout = await caller.connect("put", timeout)
    group = table.group_of(queue)

    def command_of(batch: list[bytes]) -> Command:
        commands = CommandBatch()
        command = commands.submissions.add().add_jobs
        command.queue = queue
        command.values.extend(batch)
        command.options.CopyFrom(options)
        return group, commands

    if len(values) == 1:
        return await write_key(caller, queue, command_of(values)[1], _ADDED, fencing, timeout)
    ids: list[int] = []
    # One batch at a time, so that a retry cannot reorder the jobs.
    for batch in _batches(values):
        (added,) = await write_each(
            caller, command_of, [batch], _ADDED, fencing, timeout, has_written=bool(ids)
        )
        ids += added
    return ids


def _batches(values: list[bytes]) -> Iterator[list[bytes]]:
    batch: list[bytes] = []
    size = 0
    for value in values:
        if batch and (len(batch) == ADDED_JOBS_MAX or size + len(value) > BATCH_BYTES_MAX):
            yield batch
            batch = []
            size = 0
        batch.append(value)
        size += len(value)
    if batch:
        yield batch
