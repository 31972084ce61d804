"""Add jobs to a queue, outside a transaction."""

from collections.abc import Iterator, Sequence

from kvorum._core.results import Decoder
from kvorum._io.caller import Caller
from kvorum._kv.fences.fenced_write import Command, write_each, write_key
from kvorum._kv.fences.fencing import Fencing
from kvorum._kv.new_jobs import require_keys_level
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
    keys: Sequence[bytes] = (),
) -> list[int]:
    """Add a job for each of `values` to the queue with the key prefix `queue`. Return the ids."""
    table, timeout = await caller.connect("put", timeout)
    group = table.group_of(queue)
    if keys or options.key:
        await require_keys_level(caller, queue, timeout)

    def command_of(batch: slice) -> Command:
        commands = CommandBatch()
        command = commands.submissions.add().add_jobs
        command.queue = queue
        command.values.extend(values[batch])
        if keys:
            command.keys.extend(keys[batch])
        command.options.CopyFrom(options)
        return group, commands

    if len(values) == 1:
        return await write_key(caller, queue, command_of(slice(1))[1], _ADDED, fencing, timeout)
    ids: list[int] = []
    # One batch at a time, so that a retry cannot reorder the jobs.
    for batch in _batches(values, keys):
        (added,) = await write_each(
            caller, command_of, [batch], _ADDED, fencing, timeout, has_written=bool(ids)
        )
        ids += added
    return ids


def _batches(values: list[bytes], keys: Sequence[bytes]) -> Iterator[slice]:
    start = size = 0
    for at, value in enumerate(values):
        job_bytes = len(value) + (len(keys[at]) if keys else 0)
        if at > start and (at - start == ADDED_JOBS_MAX or size + job_bytes > BATCH_BYTES_MAX):
            yield slice(start, at)
            start, size = at, 0
        size += job_bytes
    if values:
        yield slice(start, len(values))
