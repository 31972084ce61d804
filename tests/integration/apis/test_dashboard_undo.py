"""The dashboard compares versions, and undoes single writes and bulk changes."""

import asyncio
import re
from pathlib import Path

import pytest
from playwright.async_api import expect

from kvorum import Put
from tests.integration.support.dashboard import (
    EDITING,
    MARKUP,
    click,
    confirm,
    dashboard,
    follow,
)
from tests.kit.cluster import eventually

pytestmark = pytest.mark.timeout(180)


async def test_deleted_key_is_found_compared_and_restored(tmp_path: Path) -> None:
    async with dashboard(tmp_path, *EDITING) as (page, kv):
        undo, dialog = page.get_by_role("button", name="Undo"), page.get_by_role("dialog")
        restore, versions = dialog.get_by_role("button", name="Restore"), page.locator("#versions")
        first = await kv.put(MARKUP, "a\nb\nc")
        bad = await kv.put(MARKUP, "a\n<b>\nc\nd")
        await kv.delete(MARKUP)
        await page.goto("#/keys")
        await page.get_by_role("button", name="Show recent changes").click()
        latest = page.locator("#history tbody tr").first
        await expect(latest.locator("td")).to_contain_text([":", "anonymous", MARKUP, "deleted"])
        await latest.get_by_role("link").click()
        await expect(versions.locator("del")).to_have_text("- a - <b> - c - d")
        await undo.click()
        await expect(dialog.locator("ins")).to_have_text("+ a + <b> + c + d")
        await kv.put(MARKUP, "theirs")
        await restore.click()
        await expect(versions).to_contain_text("the key already exists")
        await undo.click()
        await expect(dialog.locator("del")).to_have_text("- theirs")
        await restore.click()
        await expect(versions).to_contain_text("Restored the key")
        assert (await kv.get(MARKUP)).value == b"a\n<b>\nc\nd"

        await page.goto(f"#/key?key={MARKUP}&revision={bad.revision}")
        await expect(versions.locator("ins")).to_have_text(["+ <b>", "+ d"])
        await page.goto(f"#/key?key={MARKUP}&revision={first.revision}")
        await expect(versions).to_contain_text("Creates the key")
        await page.get_by_label("with revision").fill(str(bad.revision))
        await page.get_by_role("button", name="Compare").click()
        await expect(versions.locator("ins")).to_have_text(["+ b"])
        await page.get_by_role("button", name="Restore this version").click()
        await restore.click()
        await expect(versions).to_contain_text("Restored the key")
        assert (await kv.get(MARKUP)).value == b"a\nb\nc"

        await kv.put("session", "plain")
        leased = await kv.put("session", "plain", ttl=600)
        await page.goto(f"#/key?key=session&revision={leased.revision}")
        await expect(versions).to_contain_text("Sets a TTL or lease of 10 min.")
        await undo.click()
        await restore.click()
        await expect(versions).to_contain_text("Restored the key")
        assert not (await kv.get("session")).lease

        await kv.put("token", "good", ttl=600)
        for edit in (
            lambda: kv.compare_and_set("token", "bad", expected="good", keep_ttl=True),
            lambda: kv.put("token", "bad"),
            lambda: kv.delete("token"),
        ):
            await page.goto(f"#/key?key=token&revision={(await edit()).revision}")
            await expect(versions.locator(".success")).to_have_count(0)
            await undo.click()
            await restore.click()
            await expect(versions).to_contain_text("Restored the key")
            item = await kv.get("token")
            assert item.value == b"good"
            assert 500 < (await kv.lease_info(item.lease, of_key="token")).remaining < 600

        await kv.put("claim", "", lease=await kv.grant_lease(600))
        await page.goto(f"#/key?key=claim&revision={(await kv.delete('claim')).revision}")
        await expect(versions.locator(".success")).to_have_count(0)
        await undo.click()
        await expect(dialog).to_contain_text("will not expire, because this version had a lease")
        await restore.click()
        await expect(versions).to_contain_text("Restored the key")
        assert not (await kv.get("claim")).lease


@pytest.mark.rotated
async def test_undo_restores_the_expiry_or_warns_before_the_confirmation(tmp_path: Path) -> None:
    async with dashboard(tmp_path, *EDITING) as (page, kv):
        versions, dialog = page.locator("#versions"), page.get_by_role("dialog")
        await kv.put("expiring", "value", ttl=2)
        for key, ttls, shown in (
            ("shortened", (7200, 900, 600), r"Sets a TTL or lease of 11\d min"),
            ("extended", (600, 900, 7200), r"Sets a TTL or lease of \d min"),
        ):
            _, second, _ = [await kv.put(key, "same", ttl=ttl) for ttl in ttls]
            await page.goto(f"#/key?key={key}&revision={second.revision}")
            await expect(page.locator(".breadcrumbs")).to_contain_text(key)
            await click(page, "Undo this write")
            await expect(dialog).to_contain_text(re.compile(shown))
            await confirm(page, "Restore")
            await expect(versions).to_contain_text("Already undone")
            lease = await kv.lease_info((await kv.get(key)).lease, of_key=key)
            assert ttls[0] - 100 < lease.remaining < ttls[0]

        async def has_expired() -> bool:
            return await kv.get("expiring") is None

        await eventually(has_expired, "the key has expired")
        (expiry,) = await kv.history("expiring", limit=1)
        await page.goto(f"#/key?key=expiring&revision={expiry.revision}")
        await click(page, "Undo this write")
        await expect(dialog).to_contain_text(re.compile("without a TTL.* has expired"))
        await confirm(page, "Restore")
        await expect(versions).to_contain_text("The key has the value that it had before")
        item = await kv.get("expiring")
        assert (item.value, item.lease) == (b"value", 0)

        for ttl in (7200, 900, 600):
            await kv.txn(then=[Put(f"{{app}}/{number}", "same", ttl=ttl) for number in range(30)])
        await page.goto("#/keys?prefix={app}/")
        await click(page, "Show recent changes")
        await page.get_by_role("link", name="changed 30 keys").nth(1).click()
        await expect(page.locator("#change")).to_contain_text("skips 30 keys with a later write")


@pytest.mark.rotated
async def test_undo_refreshes_the_history_and_warns_of_later_writes(tmp_path: Path) -> None:
    async with dashboard(tmp_path, *EDITING) as (page, kv):
        versions, dialog = page.locator("#versions"), page.get_by_role("dialog")
        await kv.put("k", "good")
        await page.goto(f"#/key?key=k&revision={(await kv.put('k', 'bad')).revision}")
        await click(page, "Show history")
        values = page.locator("#history td:last-child")
        await expect(values).to_have_text(["bad", "good"])
        await click(page, "Undo this write")
        await confirm(page, "Restore")
        await expect(values).to_have_text(["good", "bad", "good"])
        await expect(versions).to_contain_text("Already undone")
        await expect(versions.get_by_role("button")).to_have_text(["Compare"])

        first = await kv.delete("k")
        await kv.put("k", "recreated")
        second = await kv.delete("k")
        for deletion, value, warnings in ((first, "good", 1), (second, "recreated", 0)):
            await page.goto(f"#/key?key=k&revision={deletion.revision}")
            await expect(versions.locator("del")).to_have_text(f"- {value}")
            await click(page, "Undo this write")
            await expect(dialog.locator("ins")).to_have_text(f"+ {value}")
            await expect(dialog.get_by_text("written again later")).to_have_count(warnings)
            await confirm(page, "Cancel")


async def test_prefix_delete_is_one_row_and_is_undone_after_confirmation(tmp_path: Path) -> None:
    async with dashboard(tmp_path, *EDITING) as (page, kv):
        await kv.put_many({f"{{app}}/{number}": "old" for number in range(30)})
        await kv.delete_range(prefix="{app}/")
        await kv.put("{app}/7", "newer")
        await kv.put("{app}/8", "recreated")
        await kv.delete("{app}/8")
        await page.goto("#/keys")
        await page.get_by_role("button", name="Show recent changes").click()
        await page.get_by_role("link", name="deleted 30 keys").click()
        await expect(page.locator("#change .folders td")).to_have_text(["{app}/", "30 keys"])
        await expect(page.locator("#change del").first).to_have_text("old")
        await follow(page, "Next page")
        await expect(page.locator("#change .sample tbody tr")).to_have_count(10)
        other_tab = await page.context.new_page()
        await other_tab.goto(page.url)
        await click(other_tab, "Undo this change")
        for choice in ("Cancel", "Undo"):
            await page.get_by_role("button", name="Undo this change").click()
            assert await kv.get("{app}/0") is None
            await page.get_by_role("dialog").get_by_role("button", name=choice).click()
        await expect(page.locator(".success")).to_contain_text("Reverted 28 keys. Skipped 2 keys")
        values = [item.value async for item in kv.scan(prefix="{app}/")]
        assert sorted(values) == [b"newer"] + [b"old"] * 28
        await confirm(other_tab, "Undo")
        outcome = other_tab.locator(".success")
        await expect(outcome).to_contain_text(
            "No keys are left to revert. Already undone: 28 keys."
        )
        await page.reload()
        await expect(page.locator("#change")).to_contain_text("Already undone: 28 keys.")
        await expect(page.locator("#change button")).to_have_count(0)

        keys = [f"{{series}}/{number:02}" for number in range(25)]
        await kv.put_many(dict.fromkeys(keys, ""))
        await asyncio.gather(*map(kv.delete, keys))
        await page.goto("#/keys")
        await page.get_by_role("button", name="Show recent changes").click()
        await page.get_by_role("link", name="deleted 25 keys").click()
        await expect(page.locator("#change .series")).to_have_text(" ".join(keys))
