"""The dashboard's view of the cluster, against real nodes that are sometimes killed."""

import re
from pathlib import Path

import pytest
from playwright.async_api import expect

from kvorum._operations import RecipeKey
from tests.integration.support.browser import chromium
from tests.integration.support.dashboard import MARKUP, TIMEOUT_MS
from tests.kit.cluster import running_cluster

pytestmark = pytest.mark.timeout(180)


async def test_dashboard_shows_keys_and_node_failures(tmp_path: Path) -> None:
    expect.set_options(timeout=TIMEOUT_MS)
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
        await page.get_by_role("link", name="Keys").click()
        await page.locator("#prefix").focus()
        await page.keyboard.type("user/")
        await page.keyboard.press("Enter")
        keys = page.locator("#results")
        await expect(keys).to_contain_text(MARKUP.removeprefix("user/"))
        await expect(keys).to_contain_text("<b>text</b>")
        await kv.put("user/new", "just written")
        await expect(keys).to_contain_text("just written")
        await kv.delete("user/new")
        await expect(keys).not_to_contain_text("just written")
        await page.get_by_role("link", name="Cluster").click()

        await expect(page.locator("#tolerance")).to_contain_text("tolerates 1 more node failure.")
        await expect(page.locator("#tolerance")).to_contain_text(re.compile(r"back to \d+ \w+ 20"))
        await kv.put(RecipeKey(b"\x00lock\x00{stuck}\x00%016x" % 2), "a holder that never releases")
        third.kill()
        await expect(page.locator("#tolerance")).to_contain_text("failure can stop writes")
        problems = page.locator("#problems")
        await expect(problems).to_contain_text("n3 does not answer")
        await expect(problems).to_contain_text("one more failure stops writes")
        await expect(problems).to_contain_text("member replace n3")
        await expect(page.locator("#partitions")).to_contain_text("n3 (down)")
        second.kill()
        await expect(problems).to_contain_text("no quorum")
        await expect(problems).to_contain_text("only n1 responds; writes are unavailable")
        await expect(page.locator("#partitions")).to_contain_text("no leader")
        await expect(problems).not_to_contain_text("replace")
        await expect(page.locator(".node.failing .state").first).to_have_text("no quorum")
        await page.goto(f"http://{first.address}/#/keys?prefix=user/")
        await keys.get_by_role("link").click()
        await expect(page.locator("#value")).to_have_text("<b>text</b>")
        await expect(keys).to_contain_text("may be out of date")
        await page.get_by_role("link", name="Locks").click()
        await expect(keys.locator("td[data-label=age]")).to_have_text("unknown")
        first.kill()
        await expect(problems).to_contain_text("which served this page, is not responding")
        assert errors == []


@pytest.mark.parametrize("body", ['{"nodes": [', "{}"], ids=["cut", "unexpected"])
async def test_polling_continues_after_an_unusable_response(tmp_path: Path, body: str) -> None:
    expect.set_options(timeout=TIMEOUT_MS)
    async with chromium() as browser, running_cluster(tmp_path) as cluster:
        page = await browser.new_page()
        await page.goto(f"http://{cluster.nodes[0].address}/")
        await expect(page.locator(".node")).to_have_count(3)
        await page.route("**/api/cluster*", lambda route: route.fulfill(body=body))
        await expect(page.locator("#age")).to_contain_text("last updated")
        await page.unroute("**/api/cluster*")
        cluster.nodes[2].kill()
        await expect(page.locator("#problems")).to_contain_text("n3 does not answer")
