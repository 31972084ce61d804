"""Lists past changes for the dashboard, and undoes a bulk change."""

import asyncio
import re
from collections.abc import AsyncIterator
from copy import deepcopy
from dataclasses import replace
from itertools import count
from typing import NamedTuple

from kvorum import AsyncClient, Event, InvalidRequest, Item
from kvorum_server.api.backend.sdk import (
    INT64_MAX,
    Bulk,
    Change,
    RemovedTtls,
    Selection,
    Span,
    Timeline,
    as_event,
    folded,
    key_or_prefix,
)
from kvorum_server.api.dashboard.changed_keys import ChangedKeys, Written
from kvorum_server.api.dashboard.key_browser import (
    PREVIEW_BYTES,
    READ_SECONDS,
    ROWS_MAX,
    SEARCH_SECONDS,
    encode,
    preview,
)
from kvorum_server.api.dashboard.overview import Json

SAMPLE_KEYS = 20
FOLDERS_MAX = 1000
COMPARED_KEYS_MAX = 64
"""The number of keys that are read concurrently. It is low, because the values may be large."""


async def read_history(client: AsyncClient, key: bytes | None, prefix: bytes | None) -> Json:
    """Return the latest changes of `key` or `prefix`, newest first, and whether there are more."""
    events = await client.history(key, prefix=prefix, limit=ROWS_MAX + 1, timeout=READ_SECONDS)
    return {"events": list(map(_change, events[:ROWS_MAX])), "more": len(events) > ROWS_MAX}


def _change(event: Event) -> Json:
    return {
        "revision": event.revision,
        "kind": event.kind,
        "key_base64": encode(event.key),
        "time": None if event.time is None else event.time.isoformat(timespec="milliseconds"),
        "user": event.user,
        "expired": event.expired,
        **preview(event.value),
    }


async def _timeline(client: AsyncClient, prefix: bytes) -> Timeline:
    return await Timeline.of(client._caller, *key_or_prefix(None, prefix), READ_SECONDS, "history")


async def read_folded(client: AsyncClient, prefix: bytes) -> Json:
    """Like `read_history`, with one row per bulk change. The search ends after SEARCH_SECONDS, and
    then sets ``cut`` in the result.
    """
    changes = Selection(await _timeline(client, prefix)).changes()
    deadline = asyncio.get_running_loop().time() + SEARCH_SECONDS
    is_cut = False
    # The full sizes of the values that were truncated to a preview, by key and revision.
    sizes: dict[tuple[bytes, int], int] = {}

    async def previews() -> AsyncIterator[Change]:
        nonlocal is_cut
        for number in count():
            if number % ROWS_MAX == 0:
                await asyncio.sleep(0)  # a whole page would stall the node
            try:
                async with asyncio.timeout_at(deadline) as limit:
                    group, change = await anext(changes)
            except StopAsyncIteration:
                return
            except TimeoutError:
                is_cut = limit.expired()
                if not is_cut:
                    raise
                return
            if len(value := change.item.value) > PREVIEW_BYTES:
                sizes[change.item.key, change.item.mod_revision] = len(value)
                change.item.value = value[:PREVIEW_BYTES]
            yield group, deepcopy(change)  # the original would keep its whole page in memory

    rows: list[Json] = []
    async for entry in folded(previews()):
        if len(rows) == ROWS_MAX:
            return {"events": rows, "more": True, "cut": False}
        if isinstance(entry, Bulk):
            spans = ",".join(
                f"{group}.{first}.{last}" for group, first, last in entry.spans.values()
            )
            bulk = {"count": len(entry.keys), "spans": spans, "signature": entry.signature}
            bulk |= {"kind": entry.kind, "key_base64": encode(entry.prefix)}
            rows.append({**_change(as_event(entry.first)), **bulk})
        else:
            size = sizes.get((entry.key, entry.revision), len(entry.value))
            rows.append({**_change(entry), "bytes": size})
    return {"events": rows, "more": is_cut, "cut": is_cut}


async def read_change(
    client: AsyncClient, prefix: bytes, spans: str, signature: str
) -> ChangedKeys:
    """Return the keys of the bulk change that `read_folded` listed with `spans` and `signature`."""
    timeline = await _timeline(client, prefix)
    parsed = (_parse_span(span, timeline) for span in spans.split(","))
    return await ChangedKeys.read(timeline, parsed, signature)


def _parse_span(text: str, timeline: Timeline) -> Span:
    if found := re.fullmatch(r"(\d{1,9})\.(\d{1,18})\.(\d{1,18})", text):
        span = Span(*map(int, found.groups()))
        # The first write to a partition has revision 2.
        if span.group in timeline.groups and 1 < span.first <= span.last:
            return span
    raise InvalidRequest(f"the span {text!r} is invalid; give PARTITION.FIRST.LAST")


async def describe_change(
    client: AsyncClient, change: ChangedKeys, delimiter: bytes, skipped: int
) -> Json:
    """Return the time, the author, the folders, and the old and new values of a page of keys, which
    follows the first `skipped` keys.

    For a series of separate writes, also return every key, because some may be unrelated.
    """
    sample = []
    end = skipped + SAMPLE_KEYS
    for written in change.keys[skipped:end]:
        items = [
            await change.item(written, revision) for revision in (written.before, written.after)
        ]
        values = [None if item is None else preview(item.value) for item in items]
        sample.append({"key_base64": encode(written.key), "values": values})
    folders = change.folders(delimiter).most_common(FOLDERS_MAX)
    progress = await _progress(client, change)
    return {
        "undone": progress.undone,
        "conflicts": progress.conflicts,
        "first": _change(as_event(change.first)),
        "sample": sample,
        "next": end if end < len(change.keys) else None,
        "count": len(change.keys),
        "deleted": sum(not written.after for written in change.keys),
        "folders": [{"prefix_base64": encode(name), "count": keys} for name, keys in folders],
        "keys_base64": [encode(written.key) for written in change.keys]
        if change.is_series
        else None,
    }


async def undo_change(client: AsyncClient, change: ChangedKeys) -> Json:
    """Revert the keys, except those that were written again and those skipped for having a lease.
    Safe to retry.
    """
    progress = await _progress(client, change)
    plan = await replace(change, keys=progress.pending).plan()
    await client.apply_revert(plan, skip_conflicts=True)
    return {
        "reverted": plan.writes - len(plan.conflicts),
        "undone": progress.undone,
        "conflicts": progress.conflicts + len(plan.conflicts),
        "leased": plan.skipped,
    }


class Progress(NamedTuple):
    """The keys of a bulk change, by what has happened to them since."""

    pending: list[Written]
    """The keys without a later write."""
    undone: int
    """The number of keys that a later write has returned to their earlier value."""
    conflicts: int


async def _progress(client: AsyncClient, change: ChangedKeys) -> Progress:
    # The current items would not reveal that a deleted key was recreated and deleted again.
    revisions = {written.key: written.after or written.before + 1 for written in change.keys}
    rewritten = set()
    await change.timeline.now()  # waits until every partition has applied a committed undo
    for group in {written.group for written in change.keys}:
        start = min(written.before for written in change.keys if written.group == group)
        async for event in change.timeline.changes(group, after=start, keys_only=True):
            if event.item.mod_revision > revisions.get(event.item.key, INT64_MAX):
                rewritten.add(event.item.key)
    later = [written for written in change.keys if written.key in rewritten]
    ttls = change.removed_ttls()
    undone = 0
    for start in range(0, len(later), COMPARED_KEYS_MAX):
        batch = later[start : start + COMPARED_KEYS_MAX]
        current = await client.get_many([written.key for written in batch], timeout=READ_SECONDS)
        earlier = await asyncio.gather(*(change.item(written, written.before) for written in batch))
        for written, item in zip(batch, earlier, strict=True):
            undone += await _is_restored(item, current[written.key], ttls)
    pending = [written for written in change.keys if written.key not in rewritten]
    return Progress(pending, undone, len(later) - undone)


async def _is_restored(earlier: Item | None, current: Item | None, ttls: RemovedTtls) -> bool:
    if earlier is None or current is None:
        return earlier is current
    # An undo restores a TTL as a new lease, so the lease ids are not compared.
    is_alike = earlier.value == current.value and bool(earlier.lease) == bool(current.lease)
    return is_alike and not await ttls.is_shortened(earlier, current)
