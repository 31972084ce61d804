"""The follower's checks of a store, a new base and the objects that may expire."""

import hashlib
import io
import secrets
from collections.abc import Iterable, Sequence

from kvorum._archive.errors import ArchiveError
from kvorum._archive.lookup import Index
from kvorum._archive.merge import replayed_items
from kvorum._archive.objects import Archive
from kvorum._archive.store import Damaged, Store
from kvorum_proto.archive_pb2 import ArchiveBase, SegmentHeader
from kvorum_proto.wire.backup_file import ItemsBlock


def check_store(store: Store) -> None:
    """Verify that `store` never overwrites a segment."""
    name = f".kvorum-{secrets.token_hex(8)}.probe"
    store.create(name, io.BytesIO(b"first"))
    is_overwritten = store.create(name, io.BytesIO(b"second"))
    store.delete(name)
    if is_overwritten:
        raise ArchiveError(
            f"{store.location} ignores conditional writes (If-None-Match), so two followers could "
            "corrupt the archive; upgrade the store, or use a directory",
        )


def replay_problem(
    archive: Archive, last: SegmentHeader, base: ArchiveBase, revisions: Sequence[int]
) -> str:
    """Return why the archive up to `last` does not reproduce the new `base`, or "" if it does."""
    with archive.base(base) as reader:
        saved = _digest(one.payload for one in reader.blocks() if isinstance(one, ItemsBlock))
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
    """Return the first segment that the last `keep_us` need, after verifying its base."""
    index = Index(archive, numbers)

    # A segment expires only if the leaders' clocks and the follower's agree.
    def times(header: SegmentHeader) -> tuple[int, int]:
        return header.time_us, header.time_us - header.clock_offset_us

    cutoff_us = min(times(index.newest)) - keep_us
    kept = index.first(lambda header: max(times(header)) >= cutoff_us, index.numbers)
    if kept and kept.since_us > cutoff_us:
        # The state before a gap may be the last one that precedes a mistake in that gap.
        before = archive.first_readable(n for n in reversed(index.numbers) if n < kept.number)
        kept = before.header if before else None
    if kept is None or kept.base.first_segment <= index.newest.oldest_segment:
        return index.newest.oldest_segment
    archive.verify(kept.base)
    for segment in archive.chain(kept.base.first_segment, kept.number):
        for _ in archive.pages(segment):
            pass  # reading verifies them
    return kept.base.first_segment
