"""Check a store and a new base, and decide when a base is due and which objects expire."""

import hashlib
import io
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress

from kvorum._archive.errors import ArchiveError
from kvorum._archive.lookup import Index
from kvorum._archive.merge import replayed_items
from kvorum._archive.objects import Archive
from kvorum._archive.store import Damaged, Store, StoreFailed
from kvorum_cli.archiver.clocks import steady_time_us
from kvorum_proto.archive_pb2 import ArchiveBase, SegmentHeader
from kvorum_proto.wire.backup_file import ItemsBlock

DAY_US = 86_400_000_000
UPKEEP_SECONDS = 600
"""The longest pause between maintenance runs, and between attempts to save a base."""
DEFAULT_KEEP_US = 30 * DAY_US
IDLE_BASE_US = 7 * DAY_US
"""The time between the bases of an idle cluster. Such a cluster still gets segments, and a restore
reads all segments since the last base.
"""
OUTGROWN_BYTES_MIN = 256 << 20
"""A new base is also due when the segments since the current base are larger than that base, and
larger than this size.
"""


def check_store(store: Store) -> None:
    """Verify that `store` never overwrites a segment."""
    name = f".kvorum-{secrets.token_hex(8)}.probe"
    store.create(name, io.BytesIO(b"first"))
    is_overwritten = store.create(name, io.BytesIO(b"second"))
    with suppress(StoreFailed):  # the store may forbid deletes
        store.delete(name)
    if is_overwritten:
        raise ArchiveError(
            f"{store.location} ignores conditional writes (If-None-Match), so two followers could "
            "corrupt the archive; upgrade the store, or use a directory",
        )


def is_base_due(last: SegmentHeader, now_us: int, keep_us: int) -> bool:
    is_idle = list(last.base.revisions) == [bounds.through for bounds in last.groups]
    age_us_max = min(IDLE_BASE_US if is_idle else DAY_US, keep_us)
    is_old = abs(now_us - last.base.time_us) >= age_us_max  # the clock may have been set back
    return is_old or last.bytes_since_base > max(last.base.file.size_bytes, OUTGROWN_BYTES_MIN)


def inherited_keep_us(archive: Archive, last: SegmentHeader) -> int:
    """Return the retention without ``--keep``: the default, or the archive's if that is longer."""
    if last.keep_us:
        return max(_recorded_keep_us(archive, last), DEFAULT_KEEP_US)
    # Release 0.5 did not record the retention, so it is inferred from the oldest segment. Segments
    # expire together with their daily base, so an archive with the default retention may reach back
    # up to two days further than that retention.
    first = archive.first_readable(Index(archive).numbers)
    if first is None:
        return DEFAULT_KEEP_US
    whole_days_us = (last.time_us - first.header.time_us) // DAY_US * DAY_US
    return whole_days_us if whole_days_us >= DEFAULT_KEEP_US + 2 * DAY_US else DEFAULT_KEEP_US


def _recorded_keep_us(archive: Archive, last: SegmentHeader) -> int:
    # An archiver that can read no segment starts a run without `previous_run_end_us`, and records
    # the default retention. The previous run's retention applies once that run is readable again.
    may_be_guessed = last.keep_us == DEFAULT_KEEP_US and not last.previous_run_end_us
    if may_be_guessed and last.run_start > last.oldest_segment:
        before = archive.first_readable([last.run_start - 1])
        if before is not None:
            return _recorded_keep_us(archive, before.header)
    return last.keep_us


def replay_problem(
    archive: Archive, last: SegmentHeader, base: ArchiveBase, revisions: Sequence[int]
) -> str:
    """Return why the archive up to `last` does not reproduce the new `base`, or "" if it does."""
    with archive.base(base) as reader:
        saved = _digest(block.payload for block in reader.blocks() if isinstance(block, ItemsBlock))
    try:
        if _digest(replayed_items(archive, last, revisions)) == saved:
            return ""
    except Damaged as damage:
        return str(damage)
    return (
        f"{last.base.file.name} and its changes differ from {base.file.name}; run 'kvorum verify' "
        "and report this"
    )


def _digest(parts: Iterable[bytes]) -> bytes:
    digest = hashlib.blake2b()
    for part in parts:
        digest.update(part)
    return digest.digest()


def oldest_needed(archive: Archive, keep_us: int, numbers: list[int] | None = None) -> int:
    """Return the first segment that is needed to restore the last `keep_us` microseconds.

    Before earlier segments may expire, verify the base that replaces them.
    """
    index = Index(archive, numbers)
    archive = index.archive
    # With wall clocks, one wrong time could expire the whole archive, or nothing for years.
    cutoff_us = steady_time_us(index.newest) - keep_us
    kept = index.first(lambda header: steady_time_us(header) >= cutoff_us, index.numbers)
    if kept and _may_follow_gap(archive, kept):
        # The state before a gap may be the last one that precedes a mistake in that gap.
        before = archive.first_readable(n for n in reversed(index.numbers) if n < kept.number)
        kept = before.header if before else None
    if kept is None or kept.base.first_segment <= index.newest.oldest_segment:
        return index.newest.oldest_segment
    archive.verify_chain(kept)  # if this chain is damaged, a restore needs the earlier base
    return kept.base.first_segment


def _may_follow_gap(archive: Archive, header: SegmentHeader) -> bool:
    return header.since_us == header.time_us or not archive.first_readable([header.number - 1])
