"""The dashboard's views of locks, elections, queues and leases."""

import asyncio
import contextlib
import os
import re
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.async_api import expect

from kvorum import AsyncClient
from kvorum._operations import RecipeKey
from tests.integration.support.dashboard import (
    MARKUP,
    PHONE,
    dashboard,
    follow,
    overflows,
    search,
)
from tests.kit.cluster import eventually

pytestmark = pytest.mark.timeout(180)


async def test_dashboard_shows_recipes_leases_and_charts(tmp_path: Path) -> None:
    async with dashboard(tmp_path, "--partitions", "1") as (page, kv):
        results = page.locator("#results")
        async with kv.lock("nightly", owner="ann"):
            waiter = asyncio.create_task(kv.lock("nightly", owner="bob").acquire())
            await page.goto("#/locks")
            await expect(results.locator("td + td")).to_contain_text(
                ["holding", "ann", "waiting", "bob"]
            )
            waiter.cancel()
            await asyncio.wait([waiter])
        async with kv.election("scheduler").campaign("10.0.0.1"):
            await page.goto("#/elections")
            await expect(results.locator("td + td")).to_contain_text(["leader", "10.0.0.1"])
        await kv.queue("mail").put_many(["one", "two"])
        async with kv.queue("mail").take():
            await page.goto("#/queues")
            await expect(results).to_contain_text("2 jobs: 1 waiting, 1 running")
            await expect(results).to_contain_text(re.compile(r"running for \d+ s"))
            await expect(results).to_contain_text(f"process {os.getpid()}")
            await expect(results.locator(".active, .failed")).to_have_count(0)
        await kv.queue("mail").put("three", delay=3600)
        with pytest.raises(KeyError):
            async with kv.queue("mail", deliveries_max=1).take():
                raise KeyError("<b>")
        await expect(results).to_contain_text("2 jobs: 1 delayed, 1 failed")
        await expect(results.locator(".failed")).to_have_text("failed")
        await expect(results).to_contain_text(re.compile(r"delayed until \d{4}-"))
        await expect(results).to_contain_text(re.compile(r":\d\d on .*, process \d+"))
        await expect(results).to_contain_text("KeyError: '<b>'")
        lease = await kv.grant_lease(600, lease=(1 << 53) + 1)
        await kv.put("leased", "", lease=lease)
        await page.goto("#/leases")
        await page.get_by_role("link", name=str(lease)).click()
        await expect(results.get_by_role("link")).to_have_text("leased")
        await follow(page, "All leases")
        await expect(results).to_contain_text(str(lease))

        await page.goto("#/cluster")
        chart = page.locator("figure").first
        await expect(chart.locator(".u-value").nth(1)).to_contain_text("/s")
        await chart.locator(".u-over").hover()
        await expect(chart.locator(".u-cursor-x:not(.u-off)")).to_be_attached()
        await expect(page.locator("#partitions tbody tr")).to_have_count(1)
        await expect(page.locator("#ring")).to_have_count(0)


async def test_queue_view_pages_through_all_jobs_and_filters_by_state(tmp_path: Path) -> None:
    async with dashboard(tmp_path) as (page, kv):
        queue = kv.queue(MARKUP, deliveries_max=1)
        ids = [await queue.put("first", group=f"<b>{n}", key=b"<i>\xff%d" % n) for n in range(7)]
        for number in range(7):
            with pytest.raises(KeyError):
                async with queue.take():
                    raise KeyError(f"<u>{number}")
        ids += await queue.put_many(["second"] * 60, group="<b>0")
        ids += await queue.put_many(["plain"] * 33)
        await queue.pause()
        await kv.queue("empty").pause()
        results, rows = page.locator("#results"), page.locator(".jobs td:first-child")
        await page.set_viewport_size(PHONE)
        await page.goto("#/queues")
        await expect(results.locator(".paused")).to_have_count(2)
        await expect(results).to_contain_text("paused · 7 halted groups")
        await expect(results).to_contain_text("100 jobs: 33 waiting, 60 blocked, 7 failed")
        await page.get_by_role("link", name="and 91 more").click()
        await expect(rows).to_have_text([str(job) for job in sorted(ids)[:50]])
        await page.get_by_role("link", name="Next page").click()
        await expect(rows).to_have_text([str(job) for job in sorted(ids)[50:]])
        await expect(page.get_by_role("link", name="Next page")).to_have_count(0)
        await follow(page, "Previous page")
        await expect(rows.first).to_have_text(str(min(ids)))
        await page.get_by_role("link", name="7 failed").click()
        await expect(rows).to_have_count(7)
        await expect(results.locator("tr").last.locator("td + td")).to_contain_text(
            ["halts its group", "1", "<b>6", "<i>\\xff6", "first", "KeyError: '<u>6'"]
        )
        assert not await overflows(page)
        await page.get_by_role("link", name="60 blocked").click()
        await page.get_by_role("link", name="Next page").click()
        await expect(rows).to_have_text([str(job) for job in ids[57:67]])
        await follow(page, "All queues")
        await search(page, match="mpt")
        await expect(page.locator(".recipe h3")).to_have_text(["empty"])
        for query, error in (("state=lost", "state is 'lost'"), ("after=-1", "after is '-1'")):
            await page.goto(f"#/queues?name=empty&{query}")
            await expect(page.locator("#status")).to_contain_text(error)


@pytest.mark.rotated
async def test_locks_have_ages_and_are_found_by_a_part_of_the_name(tmp_path: Path) -> None:
    async with dashboard(tmp_path) as (page, kv), contextlib.AsyncExitStack() as held:
        for name in ("nightly", *(f"job {number:02}" for number in range(20))):
            await held.enter_async_context(kv.lock(name))
        names = page.locator(".recipe h3")
        await page.goto("#/locks")
        await follow(page, "Next page")
        await expect(names).to_have_text(["nightly"])
        await follow(page, "Previous page")
        await expect(names).to_have_count(20)
        await search(page, match="job")
        await expect(names).to_have_count(20)
        await expect(page.locator(".pager a")).to_have_count(0)
        await search(page, match="ight")
        await expect(names).to_have_text(["nightly"])
        await expect(page.locator("td[data-label=age]")).to_have_text(re.compile(r"^\d+ s$"))


@pytest.mark.rotated
async def test_all_clients_of_a_lock_and_all_keys_of_a_lease_can_be_reached(tmp_path: Path) -> None:
    async with dashboard(tmp_path) as (page, kv), contextlib.AsyncExitStack() as held:
        states = page.locator("td[data-label=state]")
        shared = kv.read_write_lock(MARKUP)
        pool = kv.semaphore("pool", permits=52)
        for lock in [shared.read() for _ in range(51)] + [pool.permit() for _ in range(52)]:
            await held.enter_async_context(lock)
        await page.goto("#/locks")
        # A client that waits for its own lock would warn of a deadlock.
        other = await held.enter_async_context(AsyncClient(urlsplit(page.url).netloc))
        blocked = other.read_write_lock(MARKUP, owner="<b>" * 100)
        for count, lock in enumerate((blocked.write(), blocked.read()), 52):

            async def has_queued(count: int = count) -> bool:
                return await kv.count(prefix=RecipeKey(b"\x00read_write_lock\x00")) == count

            waiter = asyncio.create_task(lock.acquire())
            held.push_async_callback(asyncio.wait, [waiter])
            held.callback(waiter.cancel)
            await eventually(has_queued, "the client is in the lock's queue")

        await page.reload()
        await expect(states.filter(has_text="waiting (write)")).to_have_count(1)
        await page.locator(".recipe", has_text=MARKUP).get_by_text("and 42 more").click()
        await expect(states).to_have_count(50)
        await follow(page, "Next page")
        await expect(states).to_have_text(
            [
                f"{state} · lease"
                for state in ("holding (read)", "waiting (write)", "waiting (read)")
            ]
        )
        await page.get_by_role("link", name="Show the whole value").last.click()
        await expect(page.locator("#value")).to_have_text("<b>" * 100)

        await follow(page, "All locks")
        await page.locator(".recipe", has_text="pool").get_by_text("and 42 more").click()
        await follow(page, "Next page")
        await expect(states).to_have_text([f"holding if permits ≥ {n} · lease" for n in (51, 52)])
        await page.goto("#/locks?name=pool&kind=queue")
        await expect(page.locator("#status")).to_contain_text("kind is 'queue'")

        lease = await kv.grant_lease(600)
        await asyncio.gather(*(kv.put(f"k{number:03}", "", lease=lease) for number in range(102)))
        await page.goto(f"#/leases?lease={lease}")
        await follow(page, "Next page")
        await expect(page.locator("#results td")).to_have_text(["k100", "k101"])


@pytest.mark.rotated
async def test_long_job_stays_readable_while_the_queue_changes(tmp_path: Path) -> None:
    async with dashboard(tmp_path) as (page, kv):
        queue, value = kv.queue("mail", deliveries_max=1), "<b>text</b> " * 100 + "end"
        await queue.put_many(["earlier", "short error", value])
        async with queue.take():
            for message in ("short", "line\n" * 300):
                with pytest.raises(ValueError, match=message[:4]):
                    async with queue.take():
                        raise ValueError(message)
            await page.goto("#/queues")
            await expect(page.locator(".jobs tbody tr")).to_have_count(3)
            await expect(page.locator("tr", has_text="truncated")).to_contain_text("line")
            error = page.locator(".error", has_text="line")
            await error.select_text()
            await error.focus()
            await error.evaluate("box => { box.scrollTop = 100; }")
        # The first job is finished, so the rows of the others move up.
        await expect(page.locator(".jobs tbody tr")).to_have_count(2)
        await expect(error).to_be_focused()
        assert await error.evaluate("box => box.scrollTop") == 100
        assert "line\nline" in await page.evaluate("getSelection().toString()")

        await follow(page, "Show the whole value")
        await expect(page.locator("#value")).to_have_text(value)
        await page.goto("#/queues?name=mail&token=1")
        await expect(page.locator("#results")).to_have_text("This job is no longer in the queue.")
