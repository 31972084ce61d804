"""Reads and writes keys and leases for the dashboard.

Keys and values are sent as base64, and the browser formats them. Lease ids are sent as strings,
because JavaScript rounds large integers. Reads with ``max_staleness=0`` accept any replica, however
stale, so they work without a quorum.

Browsers and proxies resend a request whose response was lost, possibly to another node, so a write
can conflict with its own first attempt. A conflict therefore never claims that nothing was written,
and a delete succeeds if the key is already absent.
"""

import asyncio
import heapq
import re
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress

from kvorum import (
    AsyncClient,
    Conflict,
    DeadlineExceeded,
    Delete,
    InvalidRequest,
    Item,
    LeaseInfo,
    LevelEntry,
    Unavailable,
)
from kvorum_server.api.backend.sdk import glob_of, item_at, prefix_end, range_of
from kvorum_server.api.dashboard.expiry import expiry_of
from kvorum_server.api.dashboard.overview import Json
from kvorum_server.api.dashboard.viewer import Range, readable_ranges
from kvorum_server.auth.permissions import Permissions
from kvorum_server.types import TO_THE_END

READ_SECONDS = 2.0
"""The timeout of one read. It is short, so that the page stays usable without a quorum."""
PREVIEW_BYTES = 200
SEARCH_SECONDS = 10.0
"""The time after which a search returns what it has found."""
SEARCH_STEP_KEYS = 2000
PATTERN_BYTES_MAX = 256
ROWS_MAX = 100
"""The maximum number of versions, leases or keys of a lease in one response."""


def encode(data: bytes) -> str:
    return b64encode(data).decode()


def preview(value: bytes) -> Json:
    return {"preview_base64": encode(value[:PREVIEW_BYTES]), "bytes": len(value)}


async def list_keys(
    client: AsyncClient,
    permissions: Permissions,
    prefix: bytes,
    delimiter: bytes,
    after: bytes,
    limit: int,
) -> Json:
    """Return up to `limit` readable keys that start with `prefix` and sort after
    ``prefix + after``.

    A non-empty `delimiter` groups keys like directories. For example, with the prefix ``a/`` and
    the delimiter ``/``, the keys ``a/b/1`` and ``a/b/2`` are listed as the single entry ``a/b/``.
    """
    last = prefix + after if after else None
    ranges = readable_ranges(permissions, prefix)
    if delimiter and permissions.may_read(*range_of(None, None, prefix)):
        level = client.list_level(
            prefix, delimiter, after=last, limit=limit + 1, max_staleness=0, timeout=READ_SECONDS
        )
        entries = [entry async for entry in level]
    elif delimiter:
        entries = await _partial_level(client, ranges, prefix, delimiter, after, limit + 1)
    else:
        start = prefix if last is None else last + b"\x00"
        items = await _scan(client, ranges, start, limit + 1)
        entries = [LevelEntry(item.key, item) for item in items]
    return {"items": list(map(_row, entries[:limit])), "more": len(entries) > limit}


async def _partial_level(
    client: AsyncClient,
    ranges: list[Range],
    prefix: bytes,
    delimiter: bytes,
    after: bytes,
    limit: int,
) -> list[LevelEntry]:
    """List one level within `ranges`. `list_level` requires permission on the whole prefix."""
    entries: list[LevelEntry] = []
    while len(entries) < limit:
        if delimiter in after:
            start = prefix_end(prefix + after)
        elif after or entries:  # `after` is also empty after the key that equals `prefix`
            start = prefix + after + b"\x00"
        else:
            start = prefix
        if start == TO_THE_END or not (items := await _scan(client, ranges, start, 1)):
            break
        name, separator, _ = items[0].key.removeprefix(prefix).partition(delimiter)
        after = name + separator
        entries.append(LevelEntry(prefix + after, None if separator else items[0]))
    return entries


async def _scan(
    client: AsyncClient, ranges: list[Range], start: bytes, limit: int, *, keys_only: bool = False
) -> list[Item]:
    """Return the first `limit` items of `ranges` from the key `start` on."""
    items: list[Item] = []
    for first, end in ranges:
        if len(items) < limit and (end is None or start < end):
            scan = client.scan(
                start=max(start, first),
                end=end,
                limit=limit - len(items),
                keys_only=keys_only,
                max_staleness=0,
                timeout=READ_SECONDS,
            )
            items += [item async for item in scan]
    return items


async def find_keys(
    client: AsyncClient,
    permissions: Permissions,
    prefix: bytes,
    text: bytes,
    after: bytes,
    limit: int,
    *,
    wildcards: bool,
) -> Json:
    """Return a page like `list_keys`, of the keys that match `text`.

    The search ends after SEARCH_SECONDS, and then sets ``cut`` in the result. The next page starts
    after the key ``last_base64``.
    """
    stem, matches = _matcher(prefix, text, wildcards)
    ranges = readable_ranges(permissions, stem)
    deadline = asyncio.get_running_loop().time() + SEARCH_SECONDS
    start = prefix + after + b"\x00" if after else prefix
    found: list[bytes] = []
    last = b""
    is_cut = False
    while len(found) <= limit and not is_cut:  # one extra key reveals a next page
        scanned = await _scan(client, ranges, start, SEARCH_STEP_KEYS, keys_only=True)
        found += (item.key for item in scanned if matches(item.key))
        if len(scanned) < SEARCH_STEP_KEYS:
            break
        last = scanned[-1].key
        start = last + b"\x00"
        is_cut = len(found) <= limit and asyncio.get_running_loop().time() >= deadline
    items = await client.get_many(found[:limit], max_staleness=0, timeout=READ_SECONDS)
    is_full = len(found) > limit
    return {
        "items": [_row(LevelEntry(key, item)) for key, item in items.items() if item is not None],
        "more": is_full or is_cut,
        "cut": is_cut,
        "last_base64": encode(found[limit - 1] if is_full else last),
    }


def _matcher(
    prefix: bytes, text: bytes, wildcards: bool
) -> tuple[bytes, Callable[[bytes], object]]:
    """Return the prefix to search, and a test for a key.

    Without `wildcards`, `text` is any part of the name after `prefix`, or the start of a key.
    With them, `text` is a pattern for the whole name after `prefix`.
    """
    if not wildcards:
        has_prefix = text.startswith(prefix)
        return (
            prefix,
            lambda key: text in key[len(prefix) :] or (has_prefix and key.startswith(text)),
        )
    if len(text) > PATTERN_BYTES_MAX:
        raise InvalidRequest(f"the pattern is longer than {PATTERN_BYTES_MAX} bytes; shorten it")
    _, _, matches = glob_of(text, b"", TO_THE_END)
    stem = re.split(rb"[*?[]", text)[0]
    return prefix + stem, lambda key: matches(key.removeprefix(prefix))


def _row(entry: LevelEntry) -> Json:
    row: Json = {"key_base64": encode(entry.key), "is_prefix": entry.is_prefix}
    if (item := entry.item) is None:
        return row
    return {
        **row,
        **preview(item.value),
        "revision": item.mod_revision,
        "version": item.version,
        "lease": bool(item.lease),
    }


async def read_key(client: AsyncClient, key: bytes, revision: int, *, with_expiry: bool) -> Json:
    """Return `key` with its whole value and TTL, at `revision` or, if that is 0, as it is now.

    If no leader responds, read from any replica and set ``stale`` in the result. `with_expiry` adds
    the `Expiry` of a version that has a lease, which may require a search of the history.
    """
    is_stale = False
    try:
        item = await _version(client, key, revision)
    except Unavailable, DeadlineExceeded:
        is_stale = True
        item = await client.get(key, revision=revision, max_staleness=0, timeout=READ_SECONDS)
    if item is None:
        return {"item": None, "stale": is_stale}
    fields: Json = {
        "value_base64": encode(item.value),
        "revision": item.mod_revision,
        "create_revision": item.create_revision,
        "version": item.version,
        "lease": str(item.lease or ""),
        "ttl": await _ttl_of(client, item) if item.lease and not is_stale else None,
    }
    # Only a leader can report an expiry.
    if with_expiry and item.lease and not is_stale:
        fields["expiry"] = (await expiry_of(client, item, READ_SECONDS))._asdict()
    return {"item": fields, "stale": is_stale}


async def _version(client: AsyncClient, key: bytes, revision: int) -> Item | None:
    return await item_at(lambda at: client.get(key, revision=at, timeout=READ_SECONDS), revision)


async def _ttl_of(client: AsyncClient, item: Item) -> Json | None:
    with suppress(Unavailable, DeadlineExceeded):
        info = await client.lease_info(item.lease, of_key=item.key, timeout=READ_SECONDS)
        return None if info is None else _lease(info)
    return None


async def write_key(
    client: AsyncClient,
    key: bytes,
    value: bytes,
    revision: int,
    *,
    ttl: float | None = None,
    keep_ttl: bool = False,
) -> None:
    """Set `key` to `value` if the key was last written at `revision`. 0 requires an absent key.

    Otherwise raise Conflict.
    """
    # Only the mod revision of `expected` is compared.
    expected = Item(key, b"", 0, revision, 0) if revision else None
    with suppress(Conflict):
        await client.compare_and_set(key, value, expected=expected, ttl=ttl, keep_ttl=keep_ttl)
        return
    current = await client.get(key)
    if current is not None and current.value == value:
        # A browser resends a request whose response was lost. That looks like an equal write of
        # another client, which may be a second decrement or have another TTL.
        raise Conflict(
            "the key already has this value: this write may have been applied, or another client "
            "wrote the same value; check the key's history",
            None,
        )
    if not revision:
        raise Conflict("the key already exists; open it to review its current value", None)
    raise _changed_since(revision)


async def delete_key(client: AsyncClient, key: bytes, revision: int) -> None:
    """Delete `key` if it was last written at `revision`. Raise Conflict if it still exists."""
    result = await client.txn(when=[client.mod_revision(key) == revision], then=[Delete(key)])
    if not result.succeeded and await client.get(key) is not None:
        raise _changed_since(revision)


async def restore_expiring(client: AsyncClient, key: bytes, earlier: int, revision: int) -> None:
    """Like `write_key`, but write the version at the revision `earlier` with its remaining TTL."""
    version = await _version(client, key, earlier)
    if version is None or not version.lease:
        raise InvalidRequest(
            f"the key had no TTL or lease at revision {earlier}; omit expiring_version"
        )
    expiry = await expiry_of(client, version, READ_SECONDS)
    if expiry.obstacle:
        raise InvalidRequest(f"{expiry.obstacle}; try again to restore the value without a TTL")
    ttl = None if expiry.is_attached else expiry.remaining_seconds
    await write_key(client, key, version.value, revision, ttl=ttl, keep_ttl=expiry.is_attached)


def _changed_since(revision: int) -> Conflict:
    return Conflict(
        f"another write changed or deleted the key after revision {revision}; review the current "
        "value and try again",
        None,
    )


async def list_leases(client: AsyncClient, after: int | None) -> Json:
    """Return a page of the leases whose id is greater than `after`, or the first page for None."""
    later = await client.leases(after=after or 0, limit=ROWS_MAX + 1, timeout=READ_SECONDS)
    return {"leases": [_lease(info) for info in later[:ROWS_MAX]], "more": len(later) > ROWS_MAX}


async def read_lease(client: AsyncClient, lease: int, after: bytes) -> Json:
    """Return `lease` with a page of its keys that sort after `after`."""
    info = await client.lease_info(lease, timeout=READ_SECONDS)
    if info is None:
        return {"lease": None}
    keys = heapq.nsmallest(ROWS_MAX + 1, (key for key in info.keys if key > after))
    page = {"keys_base64": list(map(encode, keys[:ROWS_MAX])), "more": len(keys) > ROWS_MAX}
    return {"lease": {**_lease(info), **page}}


def _lease(info: LeaseInfo) -> Json:
    return {
        "id": str(info.id),
        "ttl_seconds": info.ttl,
        "remaining_seconds": info.remaining,
        "key_count": info.key_count,
    }
