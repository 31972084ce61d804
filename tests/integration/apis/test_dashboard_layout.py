"""Every page of the dashboard is readable on a phone."""

from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from kvorum_server.api.dashboard.routes import FILES
from tests.integration.support.browser import chromium
from tests.integration.support.dashboard import (
    EDITING,
    PHONE,
    TIMEOUT_MS,
    click,
    dashboard,
    follow,
    overflows,
)
from tests.kit.cluster import running_cluster

pytestmark = pytest.mark.timeout(180)

TEXTS = ("#about", "#problems li", ".node dt", ".node dd", "nav a", ".u-legend th")
LONG = "services/" + "w" * 300
# The elements that extend beyond the screen, including those inside a box that scrolls sideways.
OFF_SCREEN = """[...document.body.querySelectorAll("*")]
  .filter(one => one.getBoundingClientRect().right > innerWidth && !one.closest(".uplot"))
  .map(one => one.outerHTML.slice(0, 100))"""
# The number of lines that the elements of a selector occupy.
LINES = """selector => new Set([...document.querySelectorAll(selector)]
  .flatMap(one => [...one.getClientRects()].map(box => box.top))).size"""


async def contrast(page: Page, selector: str) -> float:
    """Return the WCAG 2 contrast ratio between an element's text and its background."""
    return float(
        await page.evaluate(
            """selector => {
              const light = colour => {
                const parts = colour.match(/[\\d.]+/g).slice(0, 3).map(Number).map(part => {
                  const value = part / 255;
                  return value <= 0.03928 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4;
                });
                return 0.2126 * parts[0] + 0.7152 * parts[1] + 0.0722 * parts[2];
              };
              const text = document.querySelector(selector);
              let paper = text;
              while (getComputedStyle(paper).backgroundColor === "rgba(0, 0, 0, 0)")
                paper = paper.parentElement;
              const pair = [light(getComputedStyle(text).color),
                light(getComputedStyle(paper).backgroundColor)].sort((a, b) => b - a);
              return (pair[0] + 0.05) / (pair[1] + 0.05);
            }""",
            selector,
        )
    )


async def test_dashboard_is_readable_on_a_phone_in_light_and_dark_mode(tmp_path: Path) -> None:
    expect.set_options(timeout=TIMEOUT_MS)
    async with (
        chromium() as browser,
        running_cluster(tmp_path, 1, options=["--partitions", "16"]) as cluster,
    ):
        site = f"http://{cluster.nodes[0].address}"
        page = await browser.new_page()
        for path in FILES:
            response = await page.request.get(site + path)
            assert response.headers["content-security-policy"].startswith("default-src 'self'")
        for scheme in ("light", "dark"):
            page = await browser.new_page(viewport=PHONE, color_scheme=scheme)  # type: ignore[arg-type]
            await page.goto(f"{site}/#/keys?prefix=ready")
            await expect(page.locator("#results")).to_contain_text("yes")
            assert not await overflows(page)
            assert await contrast(page, "#results td") >= 4.5
            await page.get_by_role("link", name="Cluster").click()
            await expect(page.locator("#ring path")).to_have_count(16)
            assert not await overflows(page)
            assert await page.evaluate(LINES, "nav a") == 1
            assert await page.evaluate(LINES, "#tolerance time") == 1
            for selector in TEXTS:
                assert await contrast(page, selector) >= 4.5, f"{selector}, {scheme}"


async def expect_fit(page: Page) -> None:
    for width in (360, 390, 700, 1000):
        await page.set_viewport_size({"width": width, "height": 800})
        assert await page.evaluate(OFF_SCREEN) == [], f"{page.url} at {width} px"
        assert not await overflows(page), f"{page.url} at {width} px"


@pytest.mark.rotated
async def test_no_page_scrolls_sideways(tmp_path: Path) -> None:
    async with dashboard(tmp_path, *EDITING) as (page, kv):
        await kv.put_many({f"{{{LONG}}}/{number}": LONG for number in range(30)})
        await kv.delete_range(prefix=f"{{{LONG}}}/")
        lease = await kv.grant_lease(600, lease=(1 << 62) - 1)
        await kv.put(LONG, "first")
        revision = (await kv.put(LONG, LONG, lease=lease)).revision
        name = LONG[:200]
        queue = kv.queue(name, deliveries_max=1)
        await queue.put(LONG, group=name, key=name)
        with pytest.raises(KeyError):
            async with queue.take():
                raise KeyError(LONG)
        job = await queue.put(LONG, delay=3600)
        async with kv.lock(name, owner=LONG), kv.election(name).campaign(LONG):
            for view, content in (
                ("cluster", "#ring"),
                ("locks", ".contenders"),
                ("elections", ".contenders"),
                ("queues", ".jobs"),
                ("leases", ".leases"),
                (f"queues?name={name}", ".jobs"),
                (f"leases?lease={lease}", ".facts"),
                (f"queues?name={name}&token={job}", "#value"),
                ("keys?prefix=services/", ".keys"),
                (f"key?key={LONG}&revision={revision}", ".difference"),
            ):
                await page.goto(f"#/{view}")
                await expect(page.locator(content)).to_be_visible()
                await expect_fit(page)
        for button, content in (("Show history", ".history"), ("Undo this write", "dialog")):
            await click(page, button)
            await expect(page.locator(content)).to_be_visible()
            await expect_fit(page)
        await page.goto(f"#/key?key={LONG}")
        await click(page, "Edit")
        await page.get_by_label("Value").fill("a draft")
        await expect_fit(page)
        await page.goto("#/keys")
        await click(page, "New key")
        await click(page, "Show recent changes")
        await expect(page.locator(".history")).to_be_visible()
        await expect_fit(page)
        await follow(page, "deleted 30 keys")
        await expect(page.locator(".sample")).to_be_visible()
        await expect_fit(page)
