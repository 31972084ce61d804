"""The keys of one queue (see `kvorum_proto.wire.queue_keys`), for counts and listings."""

from kvorum._operations import RecipeKey, prefix_end
from kvorum_proto.wire import queue_keys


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
