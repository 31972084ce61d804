"""Lists past changes for the dashboard, and undoes a bulk change."""

import asyncio
import re
from collections.abc import AsyncIterator
from copy import deepcopy
from dataclasses import dataclass
from itertools import count, islice
from typing import NamedTuple

from kvorum import AsyncClient, Event, InvalidRequest, Item
from kvorum._kv.timeline import Timeline, key_or_prefix
from kvorum._undo.history import Bulk, Change, Selection, as_event, folded, signature_of, writes
from kvorum._undo.plan import (
    BATCH_BYTES_MAX,
    BATCH_KEYS_MAX,
    ROW_OVERHEAD_BYTES,
    Row,
)
from kvorum._undo.revert import READ_KEYS_MAX
from kvorum_server.gateway.key_browser import PREVIEW_BYTES, READ_SECONDS, ROWS_MAX, encode, preview
from kvorum_server.gateway.overview import Json

SEARCH_SECONDS = 10.0
SAMPLE_KEYS = 20
UNDO_KEYS_MAX = 200_000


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
    """Like `read_history`, with one row per bulk change. The search ends after SEARCH_SECONDS."""
    changes = Selection(await _timeline(client, prefix)).changes()
    deadline, is_cut = asyncio.get_running_loop().time() + SEARCH_SECONDS, False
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
                if not (is_cut := limit.expired()):
                    raise
                return
            if len(value := change.item.value) > PREVIEW_BYTES:
                sizes[change.item.key, change.item.mod_revision] = len(value)
                change.item.value = value[:PREVIEW_BYTES]
            yield group, deepcopy(change)  # the original would keep its whole page in memory

    rows: list[Json] = []
    async for one in folded(previews()):
        if len(rows) == ROWS_MAX:
            return {"events": rows, "more": True, "cut": False}
        if isinstance(one, Bulk):
            spans = ",".join(f"{g}.{first}.{last}" for g, (first, last) in one.spans.items())
            bulk = {"count": len(one.keys), "spans": spans, "signature": one.signature}
            bulk |= {"kind": one.kind, "key_base64": encode(one.prefix)}
            rows.append({**_change(as_event(one.first)), **bulk})
        else:
            size = sizes.get((one.key, one.revision), len(one.value))
            rows.append({**_change(one), "bytes": size})
    return {"events": rows, "more": is_cut, "cut": is_cut}


class Written(NamedTuple):
    """A key, the revision before its change, and its mod revision afterwards (0 if deleted)."""

    key: bytes
    before: int
    after: int


@dataclass(frozen=True, slots=True)
class ChangedKeys:
    """The keys of a row of `read_folded`, in key order, and its oldest change."""

    client: AsyncClient
    keys: list[Written]
    first: Event

    @classmethod
    async def read(
        cls, client: AsyncClient, prefix: bytes, spans: str, signature: str
    ) -> "ChangedKeys":
        timeline = await _timeline(client, prefix)
        timeline.require("a bulk change")
        keys: dict[bytes, Written] = {}
        oldest = None
        async for group, write in writes(_changes_in(timeline, spans)):
            if signature_of(group, write) != signature:
                continue
            if oldest is None or write[0].time_us <= oldest.time_us:
                oldest = write[0]
            for item in (change.item for change in write):
                later = keys.get(item.key)
                after = later.after if later else item.version and item.mod_revision
                keys[item.key] = Written(item.key, item.mod_revision - 1, after)
            if len(keys) > UNDO_KEYS_MAX:
                raise InvalidRequest(f"more than {UNDO_KEYS_MAX} keys changed; use kvorum revert")
        if oldest is None:
            raise InvalidRequest("the history has no such change; open it from the recent changes")
        return cls(client, sorted(keys.values()), as_event(oldest))

    async def _get(self, key: bytes, revision: int) -> Item | None:
        return await self.client.get(key, revision=revision) if revision else None

    async def describe(self) -> Json:
        """Return the time, the author, and the old and new values of the first keys."""
        sample = []
        for key, *revisions in islice(self.keys, SAMPLE_KEYS):
            items = [await self._get(key, revision) for revision in revisions]
            values = [None if item is None else preview(item.value) for item in items]
            sample.append({"key_base64": encode(key), "values": values})
        counts = {"count": len(self.keys), "deleted": sum(not one.after for one in self.keys)}
        return {"first": _change(self.first), "sample": sample, **counts}

    async def undo(self) -> Json:
        """Revert the keys, except those that had a lease or were written again. Safe to retry."""
        handled = conflicts = 0
        async for rows in self._batches():
            conflicts += len(await self.client._write_batch(rows, False, None))
            handled += len(rows)
        leased = len(self.keys) - handled
        return {"reverted": handled - conflicts, "conflicts": conflicts, "leased": leased}

    async def _batches(self) -> AsyncIterator[list[Row]]:
        rows, total = list[Row](), 0
        for start in range(0, len(self.keys), READ_KEYS_MAX):
            step = self.keys[start : start + READ_KEYS_MAX]
            items = await asyncio.gather(*(self._get(one.key, one.before) for one in step))
            for (key, _, after), old in zip(step, items, strict=True):
                if old is not None and old.lease:
                    continue
                value = None if old is None else old.value
                size = 2 * len(key) + len(value or b"") + ROW_OVERHEAD_BYTES
                if rows and (len(rows) == BATCH_KEYS_MAX or total + size > BATCH_BYTES_MAX):
                    yield rows
                    rows, total = [], 0
                rows.append(("change", key, value, after))
                total += size
        yield rows


async def _changes_in(timeline: Timeline, spans: str) -> AsyncIterator[Change]:
    for span in spans.split(","):
        found = re.fullmatch(r"(\d{1,9})\.(\d{1,18})\.(\d{1,18})", span)
        group, first, last = map(int, found.groups()) if found else (0, 0, 0)
        if group not in timeline.groups or not 1 < first <= last:
            raise InvalidRequest(f"the span {span!r} is invalid; give PARTITION.FIRST.LAST")
        async for change in timeline.changes(group, after=first - 1, until=last, keys_only=True):
            yield group, change
