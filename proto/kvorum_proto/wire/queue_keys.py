"""The keys in which a queue stores its jobs, under the queue's prefix.

Key                   Meaning
line/job/<job>        The job is waiting or running.
line/held/<job>       The claim of the consumer that runs the job, on that consumer's lease.
line_delayed/<job>    The job is delayed or blocked. Stores its due time and its last failure.
later/<due>/<job>     Orders the delayed jobs by their due time.
failed/<job>          The job has reached `deliveries_max`. Stores its last failure.
payload/<job>         Stores the job's value.
deliveries/<job>      Stores the job's delivery count.
options/<job>         Stores a `StoredJob`, if the job has a group or a key, or has returned.
group/<size><g><job>  The job belongs to the group g.
halted/<job>          The job has failed, and so halts its group.
key/<k>               Stores the id of the last job with the key k.
seen/<k>              The key k is remembered. Stores the id of its job, and has a TTL.
paused                No job can be claimed.

Each job has a payload and one *state key*: `line/job/`, `line_delayed/` or `failed/`. The salvage
of a corrupt state can lose any key, so one key of a job does not imply that the others exist.

A job is *blocked* behind the first of its group, or behind the running job with its key. It has the
due time `NEVER` and no key under `later/`, so no claim reads it.

Ids and due times have 16 hexadecimal digits. A due time is in Unix milliseconds.
"""

from typing import Final

from kvorum_proto.command_pb2 import JobOptions, Put

STEM: Final = b"\x00queue\x00"
"""The start of every queue's prefix, which ends with the next zero byte."""
DIGITS: Final = 16
NEVER: Final = b"f" * DIGITS

LINE: Final = b"line/job/"
HELD: Final = b"line/held/"
DELAYED: Final = b"line_delayed/"
LATER: Final = b"later/"
FAILED: Final = b"failed/"
PAYLOAD: Final = b"payload/"
DELIVERIES: Final = b"deliveries/"
OPTIONS: Final = b"options/"
GROUP: Final = b"group/"
HALTED: Final = b"halted/"
KEY: Final = b"key/"
SEEN: Final = b"seen/"
PAUSED: Final = b"paused"

NAME_BYTES_MAX: Final = 1024
"""The limit on the size of a job's group, and on that of its key."""
ADDED_JOBS_MAX: Final = 256
"""The limit on the jobs of one `AddJobs` command."""
CHANGED_JOBS_MAX: Final = 256
"""The number of jobs that one `ChangeJobs` command examines."""


def digits_of(number: int) -> bytes:
    return b"%016x" % number


def queue_of(key: bytes) -> bytes:
    """Return the prefix of the queue that `key` belongs to, or b"" for any other key.

    >>> queue_of(b"\\x00queue\\x00{mail}\\x00paused"), queue_of(b"mail")
    (b'\\x00queue\\x00{mail}\\x00', b'')
    """
    return key[: key.find(b"\x00", len(STEM)) + 1] if key.startswith(STEM) else b""


def job_put(queue: bytes, value: bytes, options: JobOptions) -> Put:
    """Return the write with which a transaction adds a job."""
    return Put(key=queue + PAYLOAD, value=value, sequential=True, job=options)


def ordered_by(queue: bytes, options: JobOptions) -> list[bytes]:
    """Return a name for each of the group and the key in whose order a new job must stay."""
    names = [members_of(queue, options.group)] if options.group else []
    return [*names, queue + KEY + options.key] if options.key else names


def ordered_by_put(put: Put) -> list[bytes]:
    """Like `ordered_by`, for any put of a transaction."""
    return ordered_by(queue_of(put.key), put.job) if put.sequential else []


def later_key(due: bytes, job: bytes) -> bytes:
    """Return the key under ``later/``, without the queue's prefix."""
    return LATER + due + b"/" + job


def members_of(queue: bytes, group: bytes) -> bytes:
    """Return the prefix of the keys that list the jobs of `group`."""
    return queue + GROUP + b"%04x" % len(group) + group


def kind_of(key: bytes, queue: bytes) -> bytes:
    """Return the part of `key` between the prefix `queue` and a job's id.

    >>> kind_of(b"q/failed/" + digits_of(7), b"q/"), kind_of(b"q/paused", b"q/")
    (b'failed/', b'')
    """
    return key[len(queue) :][:-DIGITS]
