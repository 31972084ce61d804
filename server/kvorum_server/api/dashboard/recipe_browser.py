"""Reads the state of locks, elections and queues from their internal keys, for the dashboard.

All reads use the viewer's permissions. A lock, election or queue requires permission to read its
name, and a listing omits the others. Any replica may respond, however stale (``max_staleness=0``).
"""

import asyncio
from contextlib import suppress
from dataclasses import asdict
from operator import itemgetter
from typing import get_args

from kvorum import AsyncClient, DeadlineExceeded, Item, JobInfo, QueueInfo, Unavailable
from kvorum_proto.wire.job_failure import RECORD_BYTES_MAX, encode_failure
from kvorum_proto.wire.queue_keys import digits_of
from kvorum_server.api.backend.sdk import (
    Inspection,
    JobState,
    Keys,
    LockAges,
    RecipeKey,
    contenders_of,
    prefix_end,
    recipe_prefix,
)
from kvorum_server.api.dashboard.key_browser import READ_SECONDS, SEARCH_SECONDS, encode, preview
from kvorum_server.api.dashboard.overview import Json
from kvorum_server.auth.subjects import subject_of

# Keep the kinds of each page in alphabetical order. Stored keys start with the kind, and pagination
# relies on key order.
KINDS = {
    "locks": ("lock", "read_write_lock", "semaphore"),
    "elections": ("election",),
    "queues": ("queue",),
}
"""The kinds of recipe that each dashboard page lists."""
NAMES_MAX = 20
SEARCH_STEP_NAMES = 200
AGE_SECONDS = 1.0
"""The timeout of one query for the age of a holder or waiter."""
ENTRIES_MAX = 10
"""The maximum number of clients or jobs that a listing of recipes shows for each. The readers and
the writers of a lock count separately, so that neither hides the other.
"""
PAGE_ENTRIES = 50
JOB_STATES: tuple[JobState, ...] = get_args(JobState)


async def list_recipes(
    client: AsyncClient, view: str, name: bytes, after: bytes, match: bytes = b""
) -> Json:
    """Return a page of the recipes that are in use. `view` is a key of KINDS. A non-empty `name`
    selects the recipes of that name, and `match` those whose name contains it.

    `after` is empty for the first page, and then the decoded ``next_base64`` of the previous one.
    The search ends after SEARCH_SECONDS, and then sets ``cut`` in the result.
    """
    deadline = asyncio.get_running_loop().time() + SEARCH_SECONDS
    ages = LockAges(client._recipes, AGE_SECONDS)
    found: list[tuple[RecipeKey, Json]] = []
    is_cut = False
    while len(found) <= NAMES_MAX and not is_cut:  # one extra recipe reveals a next page
        limit = SEARCH_STEP_NAMES if match else NAMES_MAX + 1
        if name:
            listed = [(kind, recipe_prefix(kind, name)) for kind in KINDS[view]]
        else:
            listed = await _prefixes(client, view, after, limit)
        chosen = [(kind, prefix) for kind, prefix in listed if match in _name_of(prefix)]
        step = chosen[: NAMES_MAX + 1]
        recipes = await asyncio.gather(*(_describe(client, ages, *one) for one in step))
        found += [
            (prefix, recipe)
            for (_, prefix), recipe in zip(step, recipes, strict=True)
            if recipe["count"] or recipe.get("paused")
        ]
        if len(step) < len(chosen):
            _, after = step[-1]
        elif len(listed) == limit:
            _, after = listed[-1]
        else:
            break
        is_cut = len(found) <= NAMES_MAX and asyncio.get_running_loop().time() >= deadline
    if len(found) > NAMES_MAX:
        after, _ = found[NAMES_MAX - 1]
    return {
        "recipes": [recipe for _, recipe in found[:NAMES_MAX]],
        "next_base64": encode(after) if is_cut or len(found) > NAMES_MAX else None,
        "cut": is_cut,
    }


async def _prefixes(
    client: AsyncClient, view: str, after: bytes, limit: int
) -> list[tuple[str, RecipeKey]]:
    """Return the kind and key prefix of the first `limit` recipes after the prefix `after`."""
    found: list[tuple[str, RecipeKey]] = []
    for kind in KINDS[view]:
        stem = RecipeKey(b"\x00%s\x00" % kind.encode())
        has_keys_after = after < stem or after.startswith(stem)
        if has_keys_after and len(found) < limit:
            level = client.list_level(
                stem,
                b"\x00",
                after=RecipeKey(after) if after > stem else None,
                limit=limit - len(found),
                keys_only=True,
                max_staleness=0,
                timeout=READ_SECONDS,
            )
            found += [(kind, RecipeKey(entry.key)) async for entry in level]
    return found


def _name_of(prefix: RecipeKey) -> bytes:
    return subject_of(prefix, b"")[0]


async def _describe(client: AsyncClient, ages: LockAges, kind: str, prefix: RecipeKey) -> Json:
    name = _name_of(prefix)
    if kind == "queue":
        state = await _queue(client, name, Keys(prefix))
    else:
        entries = await _contenders(client, ages, kind, prefix, ENTRIES_MAX)
        state = {"count": await _count(client, prefix, prefix_end(prefix)), "entries": entries}
    return {"kind": kind, "name_base64": encode(name), **state}


async def list_contenders(client: AsyncClient, kind: str, name: bytes, after: int) -> Json:
    """Return a page of the holders and waiters of `name` whose tokens are above `after`."""
    prefix = recipe_prefix(kind, name)
    ages = LockAges(client._recipes, AGE_SECONDS)
    limit = PAGE_ENTRIES + 1  # one reveals a next page
    entries = await _contenders(client, ages, kind, prefix, limit, after)
    ahead = 0  # the number of clients on the earlier pages
    for queue in _wait_queues(kind, prefix):
        ahead += await _count(client, queue, queue + digits_of(after + 1))
    return {
        "kind": kind,
        "name_base64": encode(name),
        "count": await _count(client, prefix, prefix_end(prefix)),
        "ahead": ahead,
        "entries": entries[:PAGE_ENTRIES],
        "next": _next_page(entries),
    }


def _next_page(entries: list[Json]) -> int | None:
    return entries[PAGE_ENTRIES - 1]["token"] if len(entries) > PAGE_ENTRIES else None


def _wait_queues(kind: str, prefix: RecipeKey) -> list[bytes]:
    return [prefix + b"read/", prefix + b"write/"] if kind == "read_write_lock" else [prefix]


async def _contenders(
    client: AsyncClient, ages: LockAges, kind: str, prefix: RecipeKey, limit: int, after: int = 0
) -> list[Json]:
    """Return the first `limit` clients of each wait queue whose tokens are above `after`."""
    items: list[Item] = []
    for queue in _wait_queues(kind, prefix):
        if after:  # the head of each queue decides which of the later clients hold the lock
            items += await _queued_items(client, queue, 1, after=0)
        items += await _queued_items(client, queue, limit, after)
    found = contenders_of({item.key: item for item in items}.values())
    contenders = {key: contender for key, contender in found.items() if contender.token > after}
    # Only a leader knows the ages. The rest of the listing must not depend on a quorum.
    with suppress(Unavailable, DeadlineExceeded):
        for key, contender in contenders.items():
            contenders[key] = await ages.dated(key, contender)
    return [
        {
            "token": contender.token,
            "mode": contender.mode,
            "lease": str(contender.lease),
            "state": contender.state,
            "age": contender.age,
            "is_older": contender.is_older,
            **preview(contender.owner),
        }
        for contender in contenders.values()
    ]


async def list_jobs(client: AsyncClient, name: bytes, state: JobState | None, after: int) -> Json:
    """Return the counts of the queue `name`, and a page of its jobs with ids above `after`."""
    keys = Keys(recipe_prefix("queue", name))
    inspection = Inspection(client._recipes, keys, READ_SECONDS, max_staleness=0)
    summary = await inspection.summary(name)
    entries = await _entries(inspection, state, PAGE_ENTRIES + 1, after)  # one reveals a next page
    return {
        "kind": "queue",
        "name_base64": encode(name),
        **_queue_state(summary, entries[:PAGE_ENTRIES]),
        "next": _next_page(entries),
    }


async def read_value(client: AsyncClient, kind: str, name: bytes, token: int) -> Json:
    """Return the whole value of a job, owner of a lock or value of a candidate, or None."""
    prefix = recipe_prefix(kind, name)
    if kind == "queue":
        inspection = Inspection(client._recipes, Keys(prefix), READ_SECONDS, max_staleness=0)
        values = [job.value for job in await inspection.describe([digits_of(token)])]
    else:
        keys = [RecipeKey(queue + digits_of(token)) for queue in _wait_queues(kind, prefix)]
        items = await client.get_many(keys, max_staleness=0, timeout=READ_SECONDS)
        values = [item.value for item in items.values() if item is not None]
    return {"value_base64": encode(values[0]) if values else None}


async def _queue(client: AsyncClient, name: bytes, keys: Keys) -> Json:
    """Return a queue's counts, and its oldest jobs in each state."""
    inspection = Inspection(client._recipes, keys, READ_SECONDS, max_staleness=0)
    summary = await inspection.summary(name)
    counts = {state: count for state in JOB_STATES if (count := getattr(summary.counts, state))}
    entries: list[Json] = []
    for state, count in counts.items():
        entries += await _entries(inspection, state, min(count, ENTRIES_MAX // len(counts)))
    # In the order of their ids, the rows of the page do not move when a job changes its state.
    return _queue_state(summary, sorted(entries, key=itemgetter("token")))


def _queue_state(summary: QueueInfo, entries: list[Json]) -> Json:
    return {
        **asdict(summary.counts),
        "count": sum(getattr(summary.counts, state) for state in JOB_STATES),
        "age": summary.age,
        "is_older": summary.is_older,
        "entries": entries,
    }


async def _entries(
    inspection: Inspection, state: JobState | None, limit: int, after: int = 0
) -> list[Json]:
    return [_entry(job) async for page in inspection.pages(state, limit, after) for job in page]


def _entry(job: JobInfo) -> Json:
    return {
        "token": job.id,
        "state": job.state,
        "lease": str(job.lease or ""),
        "deliveries": job.deliveries,
        "error": job.error,
        "is_error_cut": _is_error_cut(job),
        "due": job.due,
        "worker": job.worker,
        "failed_at": job.failed_at,
        "age": job.age,
        "is_older": job.is_older,
        "group_base64": encode(job.group or b""),
        "key_base64": encode(job.key or b""),
        **preview(job.value),
    }


def _is_error_cut(job: JobInfo) -> bool:
    """Return whether the failure record is full, which means that the error was truncated."""
    record = encode_failure((job.error or "").encode(), (job.worker or "").encode(), 0)
    return len(record) == RECORD_BYTES_MAX


async def _queued_items(client: AsyncClient, queue: bytes, limit: int, after: int) -> list[Item]:
    items = client.scan(
        start=RecipeKey(queue + digits_of(after + 1)),
        end=RecipeKey(prefix_end(queue)),
        limit=limit,
        max_staleness=0,
        timeout=READ_SECONDS,
    )
    return [item async for item in items]


async def _count(client: AsyncClient, start: bytes, end: bytes) -> int:
    return await client.count(
        start=RecipeKey(start), end=RecipeKey(end), max_staleness=0, timeout=READ_SECONDS
    )
