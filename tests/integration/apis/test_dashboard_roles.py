"""The dashboard shows and offers only what the user's roles permit."""

from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.integration.support.browser import chromium
from tests.integration.support.dashboard import (
    EDITING,
    PHONE,
    TIMEOUT_MS,
    click,
    confirm,
    follow,
    log_in,
    overflows,
    search,
)
from tests.kit.guarded import guarded_cluster

pytestmark = pytest.mark.timeout(180)


async def test_dashboard_shows_only_what_the_roles_permit(tmp_path: Path) -> None:
    expect.set_options(timeout=TIMEOUT_MS)
    async with chromium() as browser, guarded_cluster(tmp_path, 1, options=EDITING) as cluster:
        async with cluster.client() as root:
            await root.grant("team", capabilities=["status"])
            await root.put("team/a", "for the team")
        context = await browser.new_context(ignore_https_errors=True, viewport=PHONE)
        page = await context.new_page()
        await page.goto(f"https://{cluster.nodes[0].address}/")

        protocol = 'performance.getEntriesByType("navigation")[0].nextHopProtocol'
        assert await page.evaluate(protocol) == "h2"
        await expect(page.locator("#login")).to_be_visible()
        await expect(page.locator("main")).to_be_hidden()
        await log_in(page, "team", "a guess")
        await expect(page.locator("#refusal")).to_contain_text("no user of this name")
        await log_in(page, "team")
        await expect(page.locator(".node")).to_have_count(1)
        await expect(page.locator("#login")).to_be_hidden()
        await expect(page.locator("#transactions")).to_contain_text("none of your roles")
        await page.get_by_role("link", name="Keys").click()
        for prefix, shown in (("team/", "for the team"), ("other/", "none of your roles may read")):
            await page.locator("#prefix").fill(prefix)
            await page.keyboard.press("Enter")
            await expect(page.locator("main")).to_contain_text(shown)
        await expect(page.locator("#results")).to_be_empty()

        site = f"https://{cluster.nodes[0].address}/"
        async with cluster.client() as root, root.lock("team/l", owner="ann"), root.lock("other"):
            for view, shown in (
                ("locks", "team/l"),
                ("locks?name=team/l", "ann"),
                ("locks?name=other", "none of your roles may read the key 'other'"),
                ("key?key=other", "none of your roles may read the key 'other'"),
                ("key?key=team/a", "for the team"),
            ):
                await page.goto(f"{site}#/{view}")
                await expect(page.locator("#view")).to_contain_text(shown)
            await page.get_by_role("button", name="Edit").click()
            await page.get_by_label("Value").fill("edited")
            await page.get_by_role("button", name="Save").click()
            await expect(page.locator("#value")).to_have_text("edited")
            await page.get_by_role("button", name="Show history").click()
            await expect(page.locator("#history")).to_contain_text("for the team")
            await page.goto(f"{site}#/keys?prefix=team/")
            await page.get_by_role("button", name="New key").click()
            await page.get_by_label("Key", exact=True).fill("other")
            await expect(page.locator(".editor")).to_contain_text("roles may not write this key")
            await expect(page.get_by_role("button", name="Save")).to_be_disabled()
        assert not await overflows(page)
        await page.get_by_role("button", name="Log out").click()
        await confirm(page, "Log out")
        await expect(page.locator("#login")).to_be_visible()
        await expect(page.locator("main")).to_be_hidden()


@pytest.mark.rotated
async def test_restricted_user_sees_own_prefixes_and_no_forbidden_action(tmp_path: Path) -> None:
    expect.set_options(timeout=TIMEOUT_MS)
    async with (
        chromium() as browser,
        guarded_cluster(tmp_path, 1, options=EDITING) as cluster,
        cluster.client() as root,
    ):
        await root.grant("nothing", prefix="billing/", read=True)
        await root.grant("nothing", key="shared/motd", read=True)
        await root.put_many({f"billing/{number:02}": "" for number in range(30)})
        await root.delete_range(prefix="billing/")
        await root.put_many({"billing/rate": "1", "shared/motd": "", "shared/rate": ""})
        revision = (await root.put("billing/rate", "2")).revision
        site = f"https://{cluster.nodes[0].address}/"
        page = await browser.new_page(ignore_https_errors=True, base_url=site, viewport=PHONE)
        await page.goto(site)
        await expect(page.locator("#login")).to_be_visible()
        assert not await overflows(page)
        statuses: set[int] = set()
        await log_in(page, "nothing")
        await expect(page.locator("#viewer")).to_have_text("nothing")
        page.on("response", lambda response: statuses.add(response.status))
        names, buttons = page.locator(".keys td:first-child"), page.locator("#view button:visible")
        await expect(names).to_have_text(["billing/", "shared/"])
        await expect(page.locator(".limits")).to_contain_text("only billing/*, shared/motd")
        await expect(page.locator("header")).not_to_contain_text("Loading")
        tabs = page.locator("nav a:visible")
        await expect(tabs).to_have_text(["Keys", "Locks", "Elections", "Queues"])
        await expect(buttons).to_have_text(["Show"])
        await search(page, match="rate")
        await expect(names).to_have_text(["billing/rate"])
        await page.goto("#/keys?prefix=shared/")
        await expect(names).to_have_text(["motd"])

        for view, allowed in (
            (f"key?key=billing/rate&revision={revision}", ["Compare", "Show history"]),
            ("key?key=billing/rate", ["Show history"]),
            ("keys?prefix=billing/", ["Show", "Show recent changes"]),
        ):
            await page.goto(f"#/{view}")
            await expect(buttons).to_have_text(allowed)
            await expect(page.locator(".read-only")).to_contain_text("may not write")
            await expect(buttons).to_have_text(allowed)
        await click(page, "Show recent changes")
        await follow(page, "deleted 30 keys")
        await expect(page.locator("#change .read-only")).to_contain_text("may not write")
        await expect(buttons).to_have_count(0)
        assert 403 not in statuses

        await root.grant("nothing", prefix="billing/", read=True, write=True)
        await expect(buttons).to_have_text(["Undo this change"])

        for number in range(25):
            await root.grant("nothing", key=f"single/{number}", read=True)
        await page.goto("#/keys")
        await expect(page.locator(".limits a")).to_have_count(27)
