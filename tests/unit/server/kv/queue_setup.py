"""Commands and keys of one queue."""

from kvorum_proto.command_pb2 import Submission
from kvorum_proto.wire.queue_keys import PAUSED, STEM, digits_of

QUEUE = STEM + b"{q}\x00"
PAUSE = Submission(put={"key": QUEUE + PAUSED})
RESUME = Submission(delete={"key": QUEUE + PAUSED})


def add(*values, queue=QUEUE, **options):
    return Submission(add_jobs={"queue": queue, "values": values, "options": options})


def claim(lease, queue=QUEUE, **fields):
    return Submission(claim={"queue": queue, "lease": lease, "ttl_ms": 5000, **fields})


def key(kind, job):
    return QUEUE + kind + digits_of(job)
