"""The dashboard in a browser, against real nodes that are sometimes killed."""

from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from kvorum_server.http.dashboard import FILES
from tests.integration.browser import chromium
from tests.kit.cluster import PATIENCE_SECONDS, running_cluster
from tests.kit.guarded import PASSWORD, guarded_cluster

pytestmark = pytest.mark.timeout(180)

PHONE = {"width": 360, "height": 740}
MARKUP = "user/<img src=x onerror=alert(1)>"
TEXTS = ("#about", "#problems li", ".node dt", ".node dd", "#found", "#keys td")
PATIENCE_MS = 1000 * PATIENCE_SECONDS


async def overflows(page: Page) -> bool:
    """Return whether the page needs horizontal scrolling."""
    return bool(
        await page.evaluate("document.documentElement.scrollWidth > document.body.clientWidth + 32")
    )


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


async def test_dashboard_shows_keys_and_node_failures(tmp_path: Path) -> None:
    expect.set_options(timeout=PATIENCE_MS)
    async with (
        chromium() as browser,
        running_cluster(tmp_path, options=["--partitions", "4"]) as cluster,
        cluster.client() as kv,
    ):
        first, second, third = cluster.nodes
        page = await browser.new_page()
        errors: list[str] = []
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("dialog", lambda dialog: errors.append(dialog.message))
        await page.goto(f"http://{first.address}/")
        await expect(page.locator(".node")).to_have_count(3)
        await expect(page.locator("#ring path")).to_have_count(4)
        await expect(page.locator("#transactions")).to_have_text("None.")

        await kv.put(MARKUP, "<b>text</b>")
        await page.locator("#prefix").focus()
        await page.keyboard.type("user/")
        await page.keyboard.press("Enter")
        keys = page.locator("#keys")
        await expect(keys).to_contain_text(MARKUP)
        await expect(keys).to_contain_text("<b>text</b>")
        await expect(page.locator("#found")).to_contain_text("appear automatically")
        await kv.put("user/new", "just written")
        await expect(keys).to_contain_text("just written")
        await kv.delete("user/new")
        await expect(keys).not_to_contain_text("user/new")

        third.kill()
        problems = page.locator("#problems")
        await expect(problems).to_contain_text("n3 does not answer")
        await expect(problems).to_contain_text("one more failure stops writes")
        second.kill()
        await expect(problems).to_contain_text("no quorum")
        await expect(problems).to_contain_text("only n1 responds; writes are unavailable")
        await expect(page.locator("#partitions")).to_contain_text("no leader")
        first.kill()
        await expect(problems).to_contain_text("which served this page, is not responding")
        assert errors == []


async def test_dashboard_is_readable_on_a_phone_in_light_and_dark_mode(tmp_path: Path) -> None:
    expect.set_options(timeout=PATIENCE_MS)
    async with (
        chromium() as browser,
        running_cluster(tmp_path, 1, options=["--partitions", "16"]) as cluster,
    ):
        site = f"http://{cluster.nodes[0].address}"
        page = await browser.new_page()
        for path in FILES:
            answer = await page.request.get(site + path)
            assert answer.headers["content-security-policy"].startswith("default-src 'self'")
        for scheme in ("light", "dark"):
            page = await browser.new_page(viewport=PHONE, color_scheme=scheme)  # type: ignore[arg-type]
            await page.goto(f"{site}/#ready")
            await expect(page.locator("#keys")).to_contain_text("yes")
            await expect(page.locator("#ring path")).to_have_count(16)
            assert not await overflows(page)
            for selector in TEXTS:
                assert await contrast(page, selector) >= 4.5, f"{selector}, {scheme}"


async def test_dashboard_shows_only_what_the_roles_permit(tmp_path: Path) -> None:
    expect.set_options(timeout=PATIENCE_MS)
    async with chromium() as browser, guarded_cluster(tmp_path, 1) as cluster:
        async with cluster.client() as root:
            await root.grant("team", capabilities=["status"])
            await root.put("team/a", "for the team")
        context = await browser.new_context(ignore_https_errors=True, viewport=PHONE)  # type: ignore[arg-type]
        page = await context.new_page()
        await page.goto(f"https://{cluster.nodes[0].address}/")

        async def log_in(password: str) -> None:
            await page.get_by_label("User").fill("team")
            await page.get_by_label("Password").fill(password)
            await page.keyboard.press("Enter")

        protocol = 'performance.getEntriesByType("navigation")[0].nextHopProtocol'
        assert await page.evaluate(protocol) == "h2"
        await expect(page.locator("#login")).to_be_visible()
        await expect(page.locator("main")).to_be_hidden()
        await log_in("a guess")
        await expect(page.locator("#refusal")).to_contain_text("no user of this name")
        await log_in(PASSWORD)
        await expect(page.locator(".node")).to_have_count(1)
        await expect(page.locator("#login")).to_be_hidden()
        for prefix, shown in (("team/", "for the team"), ("other/", "none of your roles may read")):
            await page.locator("#prefix").fill(prefix)
            await page.keyboard.press("Enter")
            await expect(page.locator("main")).to_contain_text(shown)
        await expect(page.locator("#keys")).to_be_empty()
        await expect(page.locator("#transactions")).to_contain_text("none of your roles")
        assert not await overflows(page)
        await page.get_by_role("button", name="Log out").click()
        await expect(page.locator("#login")).to_be_visible()
        await expect(page.locator("main")).to_be_hidden()
