"""Report the progress of continuous backup, so that the nodes can show the archive's lag."""

from dataclasses import replace

from kvorum._core.results import DONE
from kvorum._core.routing import CATALOG_GROUP
from kvorum._io.caller import Caller
from kvorum_proto.command_pb2 import CommandBatch, RecordArchive, Submission


async def record_archive(caller: Caller, time_us: int, interval_seconds: float) -> None:
    """Report that the archive is complete up to `time_us` on the cluster's wall clock, and that the
    next report is due in `interval_seconds`. A `time_us` of 0 means that there is no archive.
    """
    await caller.table("record_archive", None)
    record = RecordArchive(time_us=time_us, interval_seconds=interval_seconds)
    batch = CommandBatch(submissions=[Submission(record_archive=record)])
    route = caller.dispatcher.route(CATALOG_GROUP)
    done = replace(DONE, request="record_archive")
    await caller.finish(caller.start_idempotent(route, batch, done, None))
