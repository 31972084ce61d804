"""Opens the dashboard of a real node in a browser, and operates its controls."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from playwright.async_api import Page, ViewportSize, expect

from kvorum import AsyncClient
from tests.integration.support.browser import chromium
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, running_cluster
from tests.kit.guarded import PASSWORD

PHONE = ViewportSize(width=360, height=740)
MARKUP = "user/<img src=x onerror=alert(1)>"
EDITING = ("--dashboard-editing", "on")
TIMEOUT_MS = 1000 * WAIT_TIMEOUT_SECONDS


@contextlib.asynccontextmanager
async def dashboard(directory: Path, *options: str) -> AsyncIterator[tuple[Page, AsyncClient]]:
    """Yield the dashboard of a new node and a client. Fail on script errors and CSP violations."""
    expect.set_options(timeout=TIMEOUT_MS)
    async with (
        chromium() as browser,
        running_cluster(directory, 1, options=["--partitions", "2", *options]) as cluster,
        cluster.client() as kv,
    ):
        site = f"http://{cluster.nodes[0].address}/"
        page = await (await browser.new_context(base_url=site)).new_page()
        errors: list[str] = []
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda line: errors.extend([line.text] * ("Policy" in line.text)))
        page.on("request", lambda sent: errors.extend([sent.url] * (site not in sent.url)))
        yield page, kv
        assert errors == []


async def click(page: Page, name: str) -> None:
    await page.get_by_role("button", name=name, exact=True).click()


async def confirm(page: Page, name: str) -> None:
    await page.get_by_role("dialog").get_by_role("button", name=name, exact=True).click()


async def follow(page: Page, name: str) -> None:
    await page.get_by_role("link", name=name, exact=True).click()


async def search(page: Page, **fields: str) -> None:
    """Submit the search form, and wait until the next view has replaced it."""
    for name, text in fields.items():
        await page.fill(f"#{name}", text)
    form = await page.locator(".search").element_handle()
    await click(page, "Show")
    await form.wait_for_element_state("hidden")


async def log_in(page: Page, user: str, password: str = PASSWORD) -> None:
    await page.fill("#user", user)
    await page.fill("#password", password)
    await page.press("#password", "Enter")


async def overflows(page: Page) -> bool:
    """Return whether the page needs horizontal scrolling."""
    return bool(await page.evaluate("document.documentElement.scrollWidth > window.innerWidth"))
