"""The keys in which a queue stores its jobs, and the changes between the states of a job.

Key                   Meaning
line/consumer/<id>    A consumer is waiting for a job.
line/held/<job>       A consumer is working on the job. This key is its claim, and names it.
line/job/<job>        The job is waiting or running.
line_delayed/<job>    The job is delayed. Stores its due time and its last failure.
later/<due>/<job>     Orders the delayed jobs by their due time.
failed/<job>          The job has reached `deliveries_max`. Stores its last failure.
payload/<job>         Stores the job's value.
deliveries/<job>      Stores the job's delivery count.

Every take reads the range `line/`, so delayed and failed jobs are stored elsewhere. The first two
kinds of keys are attached to the consumer's lease, and are deleted if the consumer dies.

Each job has a payload and one *state key*: `line/job/`, `line_delayed/` or `failed/`. The salvage
of a corrupt state can lose any key, so one key of a job does not imply that the others exist.

Ids and due times have 16 hexadecimal digits. A due time is in Unix milliseconds.
"""

from collections.abc import Iterable

from kvorum._operations import Delete, Operation, Put, RecipeKey, prefix_end
from kvorum_proto import command_pb2 as wire

DIGITS = 16
WATCHERS = 8
"""The number of waiting consumers that watch a queue for new and for due jobs.

Any further consumers sleep until they are near the front of the line, so that a job does not wake
all consumers.
"""


def digits_of(number: int) -> bytes:
    return b"%016x" % number


class Keys:
    def __init__(self, prefix: RecipeKey) -> None:
        self.lines = prefix + b"line/"
        self.consumer = self.lines + b"consumer/"
        self.held = self.lines + b"held/"
        self.job = self.lines + b"job/"
        self.delayed = prefix + b"line_delayed/"
        self.later = prefix + b"later/"
        self.failed = prefix + b"failed/"
        self.payload = prefix + b"payload/"
        self.deliveries = prefix + b"deliveries/"

    @property
    def unfinished(self) -> tuple[RecipeKey, RecipeKey]:
        """The range with one key for each waiting, running or delayed job."""
        # No key sorts between `line/job/` and `line_delayed/`, so one range covers both prefixes.
        return self.job, RecipeKey(prefix_end(self.delayed))

    @property
    def stored(self) -> tuple[RecipeKey, ...]:
        """The prefixes of the keys that end with a job's id and have no lease."""
        return self.payload, self.job, self.delayed, self.failed, self.deliveries

    def appends(self, value: bytes, due_ms: int | None) -> list[wire.Put]:
        """Return the puts that add a job, the payload first.

        The suffix that these sequential puts append becomes the job's id.
        """
        entries: list[tuple[bytes, bytes]] = [(self.payload, value)]
        if due_ms is None:
            entries.append((self.job, b""))
        else:
            due = digits_of(due_ms)
            entries += [(self.delayed, due), (self.later + due + b"/", b"")]
        return [wire.Put(key=prefix, value=stored, sequential=True) for prefix, stored in entries]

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
        """Return the keys of a running job, in the order in which to delete them."""
        # The claim is deleted last, so that watching consumers never see the job as free.
        return self.job + job, self.payload + job, self.deliveries + job, self.held + job


def match(lines: Iterable[bytes], consumer: bytes) -> tuple[list[bytes], list[bytes]]:
    """Return the free jobs that are left for `consumer`, and the consumers ahead of it.

    `lines` has the keys of the line. Each consumer ahead gets one of the oldest free jobs.

    >>> lines = b"consumer/3 consumer/5 consumer/7 held/1 job/1 job/2 job/4".split()
    >>> match(lines, b"consumer/5"), match(lines, b"consumer/7")
    (([b'4'], [b'consumer/3']), ([], [b'consumer/3', b'consumer/5']))
    """
    ahead = []
    held = set()
    jobs = []
    # "held" sorts before "job", so all claims are known when the jobs are reached.
    for key in sorted(lines):
        kind, _, token = key.rpartition(b"/")
        if kind.endswith(b"consumer"):
            if key < consumer:
                ahead.append(key)
        elif kind.endswith(b"held"):
            held.add(token)
        elif token not in held:
            jobs.append(token)
    return jobs[len(ahead) :], ahead
