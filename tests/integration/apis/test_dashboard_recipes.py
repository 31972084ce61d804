"""The dashboard's views of locks, elections, queues and leases."""

import asyncio
import contextlib
import os
import re
from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.integration.support.dashboard import (
    MARKUP,
    PHONE,
    dashboard,
    follow,
    overflows,
    search,
)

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
