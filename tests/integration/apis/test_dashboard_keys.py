"""The dashboard lists and finds keys, and shows their names and values."""

from pathlib import Path

import pytest
from playwright.async_api import expect

from kvorum_cli.views.output import escape
from tests.integration.support.dashboard import EDITING, click, dashboard, follow, overflows, search

pytestmark = pytest.mark.timeout(180)

HOSTILE_KEYS = (
    b"<img src=x onerror=alert(1)>",
    b"\xff",
    b"\\xff",
    b"a b",
    b"a  b",
    b"a b ",
    b"a\nb",
    b"a\x00\x1b[2J",
    b"\xed\xa0\x80\xc3",
    "a\u00a0b".encode(),
    "\ufeffa\u200b".encode(),
    "photo\u202egnp.exe".encode(),
    "\u05e9\u05dc\u05d5\u05dd 1 \U0001f600".encode(),
    b"%41+&#?=",
    b"w" * 8000,
)
FAMILY = "\U0001f468\u200d\U0001f469\u200d\U0001f467"
SCOTLAND = "\U0001f3f4\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f"


async def test_key_browser_pages_escapes_and_shows_whole_values(tmp_path: Path) -> None:
    async with dashboard(tmp_path) as (page, kv):
        await kv.put_many({b"odd/" + key: key for key in HOSTILE_KEYS})
        await kv.put_many({f"many/{index:02}/x": "" for index in range(60)})
        names = page.locator(".keys td:first-child")
        await page.goto("#/keys")
        await expect(names).to_have_text(["many/", "odd/", "ready"])
        await expect(page.get_by_role("button", name="New key")).to_be_hidden()
        await expect(page.locator(".read-only")).to_contain_text("--dashboard-editing on")
        await page.get_by_role("link", name="many/").click()
        await expect(names).to_have_count(50)
        await page.get_by_role("link", name="Next page").click()
        await expect(names).to_have_text([f"{index}/" for index in range(50, 60)])
        await page.goto("#/keys?prefix=many/&delimiter=")
        await page.get_by_role("link", name="Next page").click()
        await expect(names).to_have_text([f"{index}/x" for index in range(50, 60)])

        await page.goto("#/keys?prefix=odd/")
        await expect(names).to_have_count(len(HOSTILE_KEYS))
        plain = {key: key.decode() for key in (b"\\xff", "a\u00a0b".encode())}
        listed = [plain.get(key, escape(key)) for key in sorted(HOSTILE_KEYS)]
        assert await names.all_text_contents() == listed
        lookalikes = names.filter(has_text="\\xff")
        assert [await one.locator(".escape").count() for one in await lookalikes.all()] == [0, 1]
        box = await page.locator(".keys th").nth(1).bounding_box()
        assert box is not None
        assert box["width"] > 400, "a long key leaves room for the values"
        assert not await overflows(page)
        for index, key in enumerate(sorted(HOSTILE_KEYS)):
            await names.nth(index).get_by_role("link").dispatch_event("click")
            await expect(page.locator("#value")).to_be_visible()
            shown = "a\nb" if key == b"a\nb" else listed[index]
            assert await page.locator("#value").text_content() == shown
            await page.go_back()

        await kv.put("config", "first")
        await kv.delete("config")
        await kv.put("config", '{"id":12345678901234567890,"a":[ ],"s":"{,\u202e"}', ttl=600)
        await page.goto("#/key?key=config")
        await expect(page.locator(".facts")).to_contain_text("left of 10 min")
        assert await page.locator("#value").text_content() == (
            '{\n  "id": 12345678901234567890,\n  "a": [],\n  "s": "{,\\u202e"\n}'
        )
        await page.get_by_role("button", name="Show history").click()
        await expect(page.locator("#history td + td")).to_contain_text(["id", "deleted", "first"])
        await page.locator("#history a").last.click()
        await expect(page.locator("#value")).to_have_text("first")


async def test_ordinary_text_is_shown_and_edited_as_text(tmp_path: Path) -> None:
    async with dashboard(tmp_path, *EDITING) as (page, kv):
        text = f"\u5c71\u7530\u3000\u592a\u90ce\n10\u00a0km C:\\new\n{FAMILY} {SCOTLAND}\n"
        for key, value, shown, typed in (
            ("lf", text, text, "a\nb"),
            ("crlf", text.replace("\n", "\r\n"), text, "a\r\nb"),
            ("hidden", "a\u202e\\\nb", "a\\xe2\\x80\\xae\\\nb", "a\nb"),
            ("mixed", "a\r\nb\n", "a\\r\nb\n", "a\nb"),
        ):
            await kv.put(key, value)
            await page.goto(f"#/key?key={key}")
            await expect(page.locator(".breadcrumbs")).to_contain_text(key)
            await click(page, "Edit")
            assert await page.locator("#value").text_content() == shown
            await expect(page.locator("#value .escape")).to_have_count(int(shown != text))
            await page.get_by_label("Value").press("Control+End")
            await page.keyboard.type("a\nb")
            await click(page, "Save")
            await expect(page.locator("textarea")).to_have_count(0)
            assert (await kv.get(key)).value == (value + typed).encode()

        await kv.put_many({"cut/1": "\u5c71" * 100, "cut/2": FAMILY * 20, "cut/3": "a\u00a0\r\nb"})
        await page.goto("#/keys?prefix=cut/")
        previews = page.locator(".keys td + td code")
        await expect(previews).to_have_count(3)
        assert await previews.all_text_contents() == ["\u5c71" * 65, FAMILY * 10, "a\u00a0\u21b5b"]


@pytest.mark.rotated
async def test_search_finds_any_part_of_a_name_and_pages_both_ways(tmp_path: Path) -> None:
    async with dashboard(tmp_path) as (page, kv):
        for start in range(0, 15_000, 500):
            await kv.put_many({f"{{app}}/order-{n:05}": "" for n in range(start, start + 500)})
        await kv.put_many({"{app}/C:\\new[1]": "", "{app}/tab\t": ""})
        names, pager = page.locator(".keys td:first-child"), page.locator(".pager a")
        await page.goto("#/keys?prefix={app}/")
        for text, found in (
            ("order-00777", "order-00777"),
            ("C:\\new[1]", "C:\\new[1]"),
            ("14777", "order-14777"),
            ("{app}/order-00778", "order-00778"),
        ):
            await search(page, match=text)
            await expect(names).to_have_text([found])
            await expect(page.locator("#match")).to_have_value(text)
            await expect(pager).to_have_count(0)

        await page.get_by_label("escapes").check()
        await page.fill("#match", "\\q")
        await click(page, "Show")
        await expect(page.locator(".search")).to_contain_text("starts no escape")
        await search(page, match="b\\t")
        await expect(names).to_have_text(["tab\\t"])
        await expect(page.get_by_label("escapes")).to_be_checked()
        await page.get_by_label("wildcards").check()
        await search(page, match="order-000[0-4]?")
        await expect(names).to_have_count(50)
        await expect(pager).to_have_count(0)

        await search(page, match="*00")
        for link, first in (("Next", 5000), ("Next", 10_000), ("Previous", 5000), ("Previous", 0)):
            await follow(page, f"{link} page")
            await expect(names.first).to_have_text(f"order-{first:05}")
            await page.reload()
        await expect(pager).to_have_text(["Next page"])
