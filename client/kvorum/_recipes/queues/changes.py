"""Remove or retry the jobs of a queue, in steps, while its producers and consumers keep running."""

from kvorum._core.results import Decoder
from kvorum._errors import KvorumError
from kvorum._io.caller import Caller, mark_partial
from kvorum._kv.fences.fenced_write import write_key
from kvorum._kv.fences.fencing import Fencing
from kvorum._kv.levels import require_level
from kvorum._types import Duration
from kvorum_proto.command_pb2 import ChangeJobs, ChangeJobsResult, CommandBatch, Submission
from kvorum_proto.levels import JOB_COMMANDS_LEVEL

_CHANGED: Decoder[ChangeJobsResult] = Decoder(
    "change_jobs", lambda result: result.change_jobs, request="change of jobs"
)


async def change_jobs(
    caller: Caller, command: ChangeJobs, fencing: Fencing | None, timeout: Duration | None
) -> int:
    """Repeat `command` until it has covered its range, and return the number of changed jobs."""
    action = "removing or retrying jobs"
    await require_level(caller, JOB_COMMANDS_LEVEL, action, command.queue, timeout)
    changed = 0
    while command.last > 0:
        batch = CommandBatch(submissions=[Submission(change_jobs=command)])
        try:
            result = await write_key(caller, command.queue, batch, _CHANGED, fencing, timeout)
        except KvorumError as error:
            if changed:
                mark_partial(error)
            raise
        changed += result.changed
        command.first, command.last = result.first, result.last
    return changed
