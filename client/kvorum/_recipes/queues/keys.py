"""The keys of one queue (see `kvorum_proto.wire.queue_keys`), and the changes of a job's state."""

from kvorum._operations import Delete, Operation, Put, RecipeKey, prefix_end
from kvorum_proto.wire import queue_keys
from kvorum_proto.wire.queue_keys import digits_of


class Keys:
    def __init__(self, prefix: RecipeKey) -> None:
        self.prefix = prefix
        self.held = prefix + queue_keys.HELD
        self.job = prefix + queue_keys.LINE
        self.delayed = prefix + queue_keys.DELAYED
        self.later = prefix + queue_keys.LATER
        self.failed = prefix + queue_keys.FAILED
        self.payload = prefix + queue_keys.PAYLOAD
        self.deliveries = prefix + queue_keys.DELIVERIES
        self.options = prefix + queue_keys.OPTIONS
        self.members = prefix + queue_keys.GROUP
        self.halted = prefix + queue_keys.HALTED
        self.paused = prefix + queue_keys.PAUSED

    @property
    def unfinished(self) -> tuple[RecipeKey, RecipeKey]:
        """The range with one key for each waiting, running, delayed or blocked job."""
        # No key sorts between `line/job/` and `line_delayed/`, so one range covers both prefixes.
        return self.job, RecipeKey(prefix_end(self.delayed))

    @property
    def stored(self) -> tuple[RecipeKey, ...]:
        """The prefixes of the keys that end with a job's id and have no lease."""
        return self.payload, self.job, self.delayed, self.failed, self.deliveries

    def later_key(self, job: bytes, due: bytes) -> RecipeKey:
        return self.later + due + b"/" + job

    def delay(self, job: bytes, due_ms: int, failure: bytes) -> list[Operation]:
        due = digits_of(due_ms)
        return [
            Delete(self.job + job),
            Put(self.delayed + job, due + failure),
            Put(self.later_key(job, due), b""),
        ]

    def promote(self, job: bytes, due: bytes) -> list[Operation]:
        return [
            Delete(self.later_key(job, due)),
            Delete(self.delayed + job),
            Put(self.job + job, b""),
        ]

    def fail(self, job: bytes, failure: bytes) -> list[Operation]:
        return [Delete(self.job + job), Put(self.failed + job, failure)]

    def revive(self, job: bytes) -> list[Operation]:
        return [Delete(self.failed + job), Delete(self.deliveries + job), Put(self.job + job, b"")]

    def of_running(self, job: bytes) -> tuple[RecipeKey, ...]:
        """Return the keys of a running job."""
        return self.job + job, self.payload + job, self.deliveries + job, self.held + job
