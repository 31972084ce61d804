"""The keys that a request reads and writes, for deciding whether two requests conflict."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from kvorum_proto.command_pb2 import Operation, Submission, TransactionPart
from kvorum_proto.wire.fences import fences_in
from kvorum_proto.wire.queue_keys import HELD, LINE, PAYLOAD, digits_of, ordered_by, ordered_by_put
from kvorum_server.kv.commands.lock_table import (
    deleted_keys,
    is_in_range,
    key_of,
    shared_increments,
)
from kvorum_server.types import TO_THE_END

Span = tuple[bytes, bytes]
"""A key and a range end, as in commands. An empty range end means a single key."""


class KeySet(NamedTuple):
    keys: frozenset[bytes]
    ranges: frozenset[Span]

    def overlaps(self, other: KeySet) -> bool:
        """Return whether any key belongs to both sets.

        >>> [key_set([(b"a", b"c")]).overlaps(key_set([(key, b"")])) for key in (b"b", b"c")]
        [True, False]
        """
        return not self.keys.isdisjoint(other.keys) or self._covers(other) or other._covers(self)

    def _covers(self, other: KeySet) -> bool:
        """Return whether a range of this set contains a key or the start of a range of `other`."""
        return any(
            any(is_in_range(key, start, end) for key in other.keys)
            or any(is_in_range(first, start, end) for first, _ in other.ranges)
            for start, end in self.ranges
        )


def key_set(spans: Iterable[Span]) -> KeySet:
    unique = frozenset(spans)
    keys = frozenset(key for key, end in unique if not end)
    return KeySet(keys, frozenset(span for span in unique if span[1]))


class Footprint(NamedTuple):
    reads: KeySet
    writes: KeySet
    is_backup: bool = False
    """Whether the request is a backup's read lock on all keys."""
    increments: frozenset[bytes] = frozenset()
    """The keys in ``writes`` whose lock the request shares with other increments."""

    def conflicts_with(self, other: Footprint) -> bool:
        writes = self.writes
        if self.increments and other.increments:
            writes = KeySet(writes.keys - (self.increments & other.increments), writes.ranges)
        return (
            self.writes.overlaps(other.reads)
            or writes.overlaps(other.writes)
            or other.writes.overlaps(self.reads)
        )

    def size_bytes(self) -> int:
        return sum(
            sum(map(len, side.keys)) + sum(len(start) + len(end) for start, end in side.ranges)
            for side in (self.reads, self.writes)
        )


def footprint_of_range(start: bytes, range_end: bytes) -> Footprint:
    return Footprint(key_set([(start, range_end)]), key_set(()))


def footprint_of_part(part: TransactionPart) -> Footprint:
    reads = [(read.key, b"") for read in part.reads]
    reads += [(scan.key, scan.range_end) for scan in part.scans]
    if part.everything:
        reads.append((b"", TO_THE_END))
    # `part` may not have been validated yet. Skip invalid kinds of writes here; validation will
    # reject the transaction.
    writes = [(key_of(write), b"") for write in part.writes if _is_point_write(write)]
    for write in part.writes:
        writes += [(name, b"") for name in ordered_by_put(write.put)]
        if write.delete.finishes_job:
            writes += [(key, b"") for key in deleted_keys(write.delete)]
    return Footprint(key_set(reads), key_set(writes), part.everything, shared_increments(part))


def _is_point_write(write: Operation) -> bool:
    return write.WhichOneof("operation") in ("put", "delete", "increment")


PLAIN_WRITES = frozenset(
    {"put", "delete", "delete_range", "increment", "txn", "add_jobs", "end_job", "change_jobs"}
)
"""The commands that write keys without acquiring locks."""


def footprint_of_write(submission: Submission) -> Footprint:
    """Return the keys that one of the ``PLAIN_WRITES`` may use, in both branches of a txn."""
    accesses = list(_accesses(submission, submission.WhichOneof("command")))
    return Footprint(
        key_set(span for span, is_write in accesses if not is_write),
        key_set(span for span, is_write in accesses if is_write),
    )


def footprint_of_command(submission: Submission) -> Footprint | None:
    """Return the keys of a prepare, a decide or a plain write, and None for other commands."""
    arm = submission.WhichOneof("command")
    if arm in ("prepare", "decide"):
        footprint = footprint_of_part(getattr(submission, arm).part)
    elif arm in PLAIN_WRITES:
        footprint = footprint_of_write(submission)
    else:
        return None
    if not submission.fences:
        return footprint
    keys = footprint.reads.keys | {key for key, _ in fences_in(submission.fences)}
    return footprint._replace(reads=KeySet(keys, footprint.reads.ranges))


def _accesses(step: Submission | Operation, arm: str | None) -> Iterator[tuple[Span, bool]]:
    match arm:
        case "put" if step.put.sequential:
            # The range covers every hexadecimal suffix. It also covers the bare prefix, which
            # `footprint_of_part` uses for a sequential put in a transaction.
            yield (step.put.key, step.put.key + b"g"), True
        case "put":
            yield (step.put.key, b""), True
        case "add_jobs" if isinstance(step, Submission):
            for kind in (PAYLOAD, LINE):
                yield (step.add_jobs.queue + kind, step.add_jobs.queue + kind + b"g"), True
            for name in ordered_by(step.add_jobs.queue, step.add_jobs.options):
                yield (name, b""), True
        case "end_job" if isinstance(step, Submission):
            yield (step.end_job.queue + HELD + digits_of(step.end_job.job), b""), True
        case "change_jobs" if isinstance(step, Submission):
            change = step.change_jobs
            held = change.queue + HELD
            yield (held + digits_of(change.first), held + digits_of(change.last + 1)), True
        case "delete":
            yield (step.delete.key, b""), True
        case "increment":
            yield (step.increment.key, b""), True
        case "delete_range":
            yield (step.delete_range.key, step.delete_range.range_end), True
        case "txn":
            for compare in step.txn.compares:
                yield (compare.key, compare.range_end), False
            for branch in (step.txn.success, step.txn.failure):
                for operation in branch:
                    if operation.HasField("range"):
                        yield (operation.range.key, operation.range.range_end), False
                    else:
                        yield from _accesses(operation, operation.WhichOneof("operation"))
        case _:
            pass
