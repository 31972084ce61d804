"""The dashboard's editor writes what was typed, and does not lose it."""

import re
from pathlib import Path

import pytest
from playwright.async_api import Route, expect

from tests.integration.support.dashboard import EDITING, MARKUP, click, confirm, dashboard, follow

pytestmark = pytest.mark.timeout(180)


async def test_editor_writes_only_the_revision_that_it_showed(tmp_path: Path) -> None:
    async with dashboard(tmp_path, *EDITING) as (page, kv):
        value = page.get_by_label("Value")
        await kv.put("k", "old")
        await page.goto("#/key?key=k")
        await click(page, "Show history")
        await click(page, "Edit")
        await kv.put("k", b"theirs\r\n\xff")
        await expect(page.locator("#value")).to_contain_text("theirs")
        await expect(page.locator("#history")).to_contain_text("theirs")
        await click(page, "Save")
        await expect(page.locator(".editor")).to_contain_text("another write changed")
        await click(page, "Cancel")
        await click(page, "Edit")
        await value.press("Control+End")
        await page.keyboard.type("mine")
        await click(page, "Save")
        await expect(page.locator("#value")).to_contain_text("mine")
        assert [item.value async for item in kv.scan(prefix="k")] == [b"theirs\r\n\xffmine"]
        await click(page, "Edit")
        await kv.put("k", "latest")
        await click(page, "Delete")
        await confirm(page, "Delete")
        await click(page, "Review and delete")
        await expect(page.locator("dialog del")).to_have_text("- latest")
        await confirm(page, "Delete")
        await expect(page.locator("#results")).to_have_text("This key does not exist.")


@pytest.mark.rotated
async def test_draft_survives_other_views_and_conflicts(tmp_path: Path) -> None:
    async with dashboard(tmp_path, *EDITING) as (page, kv):
        value, drafts = page.get_by_label("Value"), page.locator("#drafts a")
        await kv.put(MARKUP, "old")
        await page.goto(f"#/key?key={MARKUP}")
        await click(page, "Edit")
        await value.fill("mine")
        await follow(page, "Keys")
        await click(page, "New key")
        await page.get_by_label("Key", exact=True).fill("ready")
        await value.fill("second")
        await click(page, "Save")
        await expect(page.locator(".editor")).to_contain_text("already exists")
        await follow(page, "Locks")
        await expect(drafts).to_have_text([MARKUP, "a new key"])

        async with page.expect_event("dialog") as opened:
            await page.evaluate("setTimeout(() => location.reload())")
        await (await opened.value).dismiss()

        await follow(page, "a new key")
        await expect(page.get_by_label("Key", exact=True)).to_have_value("ready")
        await click(page, "Cancel")
        await confirm(page, "Cancel")
        await expect(value).to_have_value("second")
        await click(page, "Cancel")
        await confirm(page, "Discard")

        await kv.put(MARKUP, "theirs")
        await drafts.click()
        await click(page, "Save")
        await click(page, "Review and overwrite")
        await expect(page.locator("dialog :is(del, ins)")).to_have_text(["- theirs", "+ mine"])
        await kv.delete(MARKUP)
        await confirm(page, "Overwrite")
        await expect(page.locator("#results")).to_have_text("This key does not exist.")
        await expect(value).to_be_enabled()
        await click(page, "Review and overwrite")
        await expect(page.get_by_role("dialog")).to_contain_text("was deleted")
        await confirm(page, "Overwrite")
        await expect(page.locator("#value")).to_have_text("mine")
        await follow(page, "Locks")
        await expect(page.locator("#results")).to_contain_text("No locks")
        await expect(drafts).to_have_count(0)


@pytest.mark.rotated
async def test_new_key_has_the_name_as_typed_unless_escapes_are_chosen(tmp_path: Path) -> None:
    async with dashboard(tmp_path, *EDITING) as (page, kv):
        name, save = page.get_by_label("Key", exact=True), page.get_by_role("button", name="Save")
        await page.goto("#/keys?prefix=cfg/")
        await click(page, "New key")
        await page.get_by_label("Value").fill("a\\tb")
        await save.click()
        await expect(page.get_by_role("dialog")).to_contain_text("would be cfg/")
        await confirm(page, "Cancel")
        await name.fill("cfg/C:\\new\\table")
        await save.click()
        await expect(page.locator(".breadcrumbs")).to_contain_text("C:\\new\\table")

        await follow(page, "cfg/")
        await click(page, "New key")
        await name.fill("cfg/\\q")
        await page.get_by_label("Escapes in the name").check()
        await expect(save).to_be_disabled()
        await name.fill("cfg/\\xff\\n")
        await save.click()
        await expect(page.locator(".breadcrumbs .escape")).to_have_text("\\xff\\n")
        stored = {item.key: item.value async for item in kv.scan(prefix="cfg/")}
        assert stored == {b"cfg/C:\\new\\table": b"a\\tb", b"cfg/\xff\n": b""}


async def test_equal_write_of_another_client_is_not_reported_as_saved(tmp_path: Path) -> None:
    async with dashboard(tmp_path, *EDITING) as (page, kv):
        await kv.put("stock", "10")
        await page.goto("#/key?key=stock")
        await click(page, "Edit")
        await page.get_by_label("Value").fill("9")
        await kv.increment("stock", -1)
        await click(page, "Save")
        await expect(page.locator(".editor")).to_contain_text("another client wrote the same value")


async def test_write_whose_response_is_lost_is_not_reported_as_rejected(tmp_path: Path) -> None:
    async def send_twice(route: Route) -> None:
        """Act like a browser whose connection was closed before the response to a write."""
        if route.request.method != "GET":
            assert (await route.fetch()).ok
        await route.continue_()

    async def lose_response(route: Route) -> None:
        await route.fetch()
        await route.fulfill(status=502, body="Bad Gateway")

    async with dashboard(tmp_path, *EDITING) as (page, kv):
        value, outcome = page.get_by_label("Value"), page.locator(".success")
        await page.route(re.compile(r"api/(key|change)\?"), send_twice)
        await page.goto("#/keys")
        await click(page, "New key")
        await page.get_by_label("Key", exact=True).fill("k")
        await value.fill("created")
        await click(page, "Save")
        await expect(page.locator(".editor")).to_contain_text("may have been applied")
        assert (await kv.get("k")).value == b"created"

        await kv.put("leased", "first", ttl=600)
        await page.goto("#/key?key=leased")
        await click(page, "Edit")
        await value.fill("edited")
        await click(page, "Save")
        await expect(page.locator(".editor")).to_contain_text("may have been applied")
        await expect(page.locator("#value")).to_have_text("edited")
        await click(page, "Cancel")
        await confirm(page, "Discard")
        await click(page, "Edit")
        await click(page, "Delete")
        await confirm(page, "Delete")
        await expect(page.locator(".editor fieldset")).to_have_count(0)
        (deletion,) = await kv.history("leased", limit=1)
        await page.goto(f"#/key?key=leased&revision={deletion.revision}")
        await click(page, "Undo this write")
        await confirm(page, "Restore")
        await expect(page.locator("#versions")).to_contain_text("may have been applied")
        versions = [event.value for event in await kv.history("leased")]
        assert versions == [b"edited", b"", b"edited", b"first"]

        await kv.put_many({f"{{app}}/{number}": "" for number in range(30)})
        await kv.delete_range(prefix="{app}/")
        await page.goto("#/keys")
        await click(page, "Show recent changes")
        await follow(page, "deleted 30 keys")
        await click(page, "Undo this change")
        await confirm(page, "Undo")
        await expect(outcome).to_contain_text("No keys are left to revert. Already undone: 30")

        await page.goto("#/key?key=k")
        await click(page, "Edit")
        await page.route(re.compile(r"api/key\?.*revision=[1-9]"), lose_response)
        await click(page, "Save")
        await expect(page.locator(".editor")).to_contain_text("may or may not have been applied")
