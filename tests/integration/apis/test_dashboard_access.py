"""The dashboard shows no data or draft after a logout, or after its access has been revoked."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from tests.integration.support.browser import chromium
from tests.integration.support.certificates import serial_of
from tests.integration.support.dashboard import EDITING, click, confirm, log_in
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS
from tests.kit.guarded import GuardedCluster, guarded_cluster

pytestmark = pytest.mark.timeout(180)

SECRET = "a secret value"


@contextlib.asynccontextmanager
async def two_tabs(
    directory: Path, *, has_certificate: bool = False
) -> AsyncIterator[tuple[GuardedCluster, list[Page]]]:
    """Yield a cluster, and two tabs that show the value and history of a key to ``team``."""
    expect.set_options(timeout=1000 * WAIT_TIMEOUT_SECONDS)
    async with chromium() as browser, guarded_cluster(directory, 1, options=EDITING) as cluster:
        async with cluster.client() as root:
            await root.put("team/a", SECRET)
        site = f"https://{cluster.nodes[0].address}"
        files = cluster.authority.user("team")
        certificate = {"origin": site, "certPath": files.certificate, "keyPath": files.key}
        context = await browser.new_context(
            ignore_https_errors=True, client_certificates=[certificate] * has_certificate
        )
        errors: list[str] = []
        context.on("weberror", lambda error: errors.append(str(error.error)))
        tabs = [await context.new_page(), await context.new_page()]
        for tab in tabs:
            await tab.goto(f"{site}/#/key?key=team/a")
        if not has_certificate:
            await log_in(tabs[0], "team")
        for tab in tabs:
            await expect(tab.locator("#value")).to_have_text(SECRET)
            await tab.get_by_role("button", name="Show history").click()
            await expect(tab.locator("#history")).to_contain_text(SECRET)
        yield cluster, tabs
        assert errors == []


async def expect_login_form(tabs: list[Page]) -> None:
    for tab in tabs:
        await expect(tab.locator("#login")).to_be_visible()
        await expect(tab.locator("#logout")).to_be_hidden()
        assert SECRET not in await tab.content()


@pytest.mark.rotated
async def test_logout_with_a_dead_node_ends_access_in_all_tabs(tmp_path: Path) -> None:
    async with two_tabs(tmp_path) as (cluster, tabs):
        cluster.nodes[0].kill()
        await tabs[0].click("#logout")
        await expect_login_form(tabs)
        cluster.start()
        async with cluster.client() as root:
            await root.get("ready")
        await tabs[0].reload()
        await expect_login_form(tabs)


@pytest.mark.rotated
async def test_draft_survives_an_expiry_but_not_a_logout_or_another_user(tmp_path: Path) -> None:
    async with two_tabs(tmp_path) as (_, tabs):
        first, second = tabs
        draft = f"{SECRET}, edited"

        async def type_draft() -> None:
            await click(first, "Edit")
            await first.get_by_label("Value").fill(draft)

        async def expire() -> None:
            await first.context.clear_cookies(name="kvorum-session")
            await expect_login_form(tabs)

        async def expect_no_draft(user: str) -> None:
            await log_in(second, user)
            await expect(first.get_by_role("button", name="Edit")).to_be_visible()
            await expect(first.locator("textarea, #drafts a")).to_have_count(0)

        await type_draft()
        await expire()
        await expect(first.locator("#kept")).to_be_visible()
        await log_in(first, "team")
        await expect(first.get_by_label("Value")).to_have_value(draft)
        assert await first.evaluate("localStorage.length + sessionStorage.length") == 0

        await expire()
        await expect_no_draft("root")

        await type_draft()
        await click(second, "Log out")
        await expect_login_form(tabs)
        await expect_no_draft("root")

        await type_draft()
        await click(first, "Log out")
        await confirm(first, "Log out")
        await expect_login_form(tabs)
        await expect_no_draft("root")


@pytest.mark.rotated
async def test_changed_password_ends_access_in_all_tabs(tmp_path: Path) -> None:
    async with two_tabs(tmp_path) as (cluster, tabs), cluster.client() as root:
        await root.set_password("team", "another")
        await expect_login_form(tabs)


async def test_revoked_permission_clears_the_value_and_history(tmp_path: Path) -> None:
    async with two_tabs(tmp_path) as (cluster, tabs), cluster.client() as root:
        await root.revoke("team", users=["team"])
        for tab in tabs:
            await expect(tab.locator("#status")).to_contain_text("none of your roles")
            assert SECRET not in await tab.content()


async def test_certificate_logs_in_its_user_until_it_is_revoked(tmp_path: Path) -> None:
    async with (
        two_tabs(tmp_path, has_certificate=True) as (cluster, tabs),
        cluster.client() as root,
    ):
        page = tabs[0]
        await expect(page.locator("#viewer")).to_have_text("team")
        await expect(page.locator("#login")).to_be_hidden()
        await expect(page.locator("#logout")).to_be_hidden()
        assert await page.context.cookies() == []
        await click(page, "Edit")
        await page.get_by_label("Value").fill("edited")
        await click(page, "Save")
        await expect(page.locator("#history td[data-label=author]")).to_have_text(["team", "root"])
        await page.evaluate("location.hash = '#/key?key=ready'")
        await expect(page.locator("#status")).to_contain_text("none of your roles")
        await root.revoke_certificate(serial_of(tmp_path / "certificates/user-team.pem"))
        await expect_login_form(tabs)


async def test_expired_token_ends_access_even_with_copied_cookies(tmp_path: Path) -> None:
    expect.set_options(timeout=1000 * WAIT_TIMEOUT_SECONDS)
    options = (*EDITING, "--token-lifetime-ms", "8000")
    async with chromium() as browser, guarded_cluster(tmp_path, 1, options=options) as cluster:
        async with cluster.client() as root:
            await root.put("team/a", SECRET)
        pages = [await browser.new_page(ignore_https_errors=True) for _ in range(2)]
        original, copy = pages
        for page in pages:
            await page.goto(f"https://{cluster.nodes[0].address}/#/key?key=team/a")
        await log_in(original, "team")
        await click(original, "Edit")
        await original.get_by_label("Value").fill("a draft")
        # The browser never deletes the copies, so only the node can end their access.
        cookies = [{**cookie, "expires": -1} for cookie in await original.context.cookies()]
        await copy.context.add_cookies(cookies)
        await expect(copy.locator("#value")).to_have_text(SECRET)

        await expect_login_form(pages)
        assert len(await copy.context.cookies()) == 2
        await log_in(original, "team")
        await expect(original.get_by_label("Value")).to_have_value("a draft")
