"""The dashboard in a browser, against real nodes that are sometimes killed."""

import asyncio
import contextlib
import os
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from kvorum import AsyncClient
from kvorum_cli.views.output import escape
from kvorum_server.http.dashboard import FILES
from tests.integration.support.browser import chromium
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, running_cluster
from tests.kit.guarded import PASSWORD, guarded_cluster

pytestmark = pytest.mark.timeout(180)

PHONE = {"width": 360, "height": 740}
MARKUP = "user/<img src=x onerror=alert(1)>"
EDITING = ("--dashboard-editing", "on")
TEXTS = ("#about", "#problems li", ".node dt", ".node dd", "nav a", ".u-legend th")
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
TIMEOUT_MS = 1000 * WAIT_TIMEOUT_SECONDS


async def overflows(page: Page) -> bool:
    """Return whether the page needs horizontal scrolling."""
    return bool(await page.evaluate("document.documentElement.scrollWidth > window.innerWidth"))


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
        await expect(page.locator("#tolerance")).to_contain_text("Undo reaches back to 20")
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
        first.kill()
        await expect(problems).to_contain_text("which served this page, is not responding")
        assert errors == []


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
            for selector in TEXTS:
                assert await contrast(page, selector) >= 4.5, f"{selector}, {scheme}"


async def test_dashboard_shows_only_what_the_roles_permit(tmp_path: Path) -> None:
    expect.set_options(timeout=TIMEOUT_MS)
    async with chromium() as browser, guarded_cluster(tmp_path, 1, options=EDITING) as cluster:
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
            await page.get_by_role("button", name="Save").click()
            await expect(page.locator(".editor")).to_contain_text("none of your roles")
            assert await root.get("other") is None
        assert not await overflows(page)
        await page.get_by_role("button", name="Log out").click()
        await expect(page.locator("#login")).to_be_visible()
        await expect(page.locator("main")).to_be_hidden()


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
        page = await browser.new_page(base_url=site)
        errors: list[str] = []
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda line: errors.extend([line.text] * ("Policy" in line.text)))
        page.on("request", lambda sent: errors.extend([sent.url] * (site not in sent.url)))
        yield page, kv
        assert errors == []


async def test_key_browser_pages_escapes_and_shows_whole_values(tmp_path: Path) -> None:
    async with dashboard(tmp_path) as (page, kv):
        await kv.put_many({b"odd/" + key: key for key in HOSTILE_KEYS})
        await kv.put_many({f"many/{index:02}/x": "" for index in range(60)})
        names = page.locator(".keys td:first-child")
        await page.goto("#/keys")
        await expect(names).to_have_text(["many/", "odd/", "ready"])
        await expect(page.get_by_role("button", name="New key")).to_be_hidden()
        await page.get_by_role("link", name="many/").click()
        await expect(names).to_have_count(50)
        await page.get_by_role("link", name="Next page").click()
        await expect(names).to_have_text([f"{index}/" for index in range(50, 60)])
        await page.goto("#/keys?prefix=many/&delimiter=")
        await page.get_by_role("link", name="Next page").click()
        await expect(names).to_have_text([f"{index}/x" for index in range(50, 60)])

        await page.goto("#/keys?prefix=odd/")
        await expect(names).to_have_count(len(HOSTILE_KEYS))
        assert await names.all_text_contents() == [escape(key) for key in sorted(HOSTILE_KEYS)]
        box = await page.locator(".keys th").nth(1).bounding_box()
        assert box is not None
        assert box["width"] > 400, "a long key leaves room for the values"
        assert not await overflows(page)
        for index, key in enumerate(sorted(HOSTILE_KEYS)):
            await names.nth(index).get_by_role("link").dispatch_event("click")
            await expect(page.locator("#value")).to_be_visible()
            shown = key.decode() if key in (b"a\nb", b"\\xff") else escape(key)  # text stays as is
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


async def test_editor_writes_only_the_revision_that_it_showed(tmp_path: Path) -> None:
    async with dashboard(tmp_path, *EDITING) as (page, kv):

        async def click(name: str) -> None:
            await page.get_by_role("button", name=name).click()

        page.on("dialog", lambda dialog: dialog.accept())
        await kv.put("k", "old")
        await page.goto("#/key?key=k")
        await click("Edit")
        await kv.put("k", b"theirs\r\n\xff")
        await expect(page.locator("#value")).to_contain_text("theirs")
        await click("Save")
        await expect(page.locator(".editor")).to_contain_text("nothing was written")
        await click("Cancel")
        await click("Edit")
        await page.get_by_label("Value").press("Control+End")
        await page.keyboard.type("mine")
        await click("Save")
        await expect(page.locator("#value")).to_contain_text("mine")
        assert [item.value async for item in kv.scan(prefix="k")] == [b"theirs\r\n\xffmine"]
        await click("Edit")
        await click("Delete")
        await expect(page.locator("#results")).to_have_text("This key does not exist.")

        await page.goto("#/keys?prefix=new/")
        await click("New key")
        await page.get_by_label("Key", exact=True).fill("new/a")
        await page.get_by_label("Value").fill("created")
        await click("Save")
        await expect(page.locator("#value")).to_have_text("created")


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
        await page.set_viewport_size(PHONE)  # type: ignore[arg-type]
        await page.goto("#/queues")
        await expect(results.locator(".paused")).to_have_count(2)
        await expect(results).to_contain_text("paused · 7 halted groups")
        await expect(results).to_contain_text("100 jobs: 33 waiting, 60 blocked, 7 failed")
        await page.get_by_role("link", name="and 91 more").click()
        await expect(rows).to_have_text([str(job) for job in sorted(ids)[:50]])
        await page.get_by_role("link", name="Next page").click()
        await expect(rows).to_have_text([str(job) for job in sorted(ids)[50:]])
        await expect(page.get_by_role("link", name="Next page")).to_have_count(0)
        await page.get_by_role("link", name="7 failed").click()
        await expect(rows).to_have_count(7)
        await expect(results.locator("tr").last.locator("td + td")).to_contain_text(
            ["halts its group", "1", "<b>6", "<i>\\xff6", "first", "KeyError: '<u>6'"]
        )
        assert not await overflows(page)
        await page.get_by_role("link", name="60 blocked").click()
        await page.get_by_role("link", name="Next page").click()
        await expect(rows).to_have_text([str(job) for job in ids[57:67]])
        for query, error in (("state=lost", "state is 'lost'"), ("after=-1", "after is '-1'")):
            await page.goto(f"#/queues?name=empty&{query}")
            await expect(page.locator("#status")).to_contain_text(error)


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
        await expect(versions).to_contain_text("Nothing was written")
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
        await expect(versions).to_contain_text("Sets a TTL")
        await undo.click()
        await restore.click()
        await expect(versions).to_contain_text("Restored the key")
        assert not (await kv.get("session")).lease

        await kv.put("token", "good", ttl=600)
        for edit in (
            lambda: kv.compare_and_set("token", "bad", expected="good"),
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
        await restore.click()
        await expect(versions).to_contain_text("cannot be restored")
        assert await kv.get("claim") is None

        await kv.put_many({f"app/{n:02}/{name}": "" for n in range(60) for name in ("host", "id")})
        await page.goto("#/keys?match=*/host")
        await page.get_by_role("link", name="Next page").click()
        names = page.locator(".keys td:first-child")
        await expect(names).to_have_text([f"app/{n}/host" for n in range(50, 60)])


async def test_prefix_delete_is_one_row_and_is_undone_after_confirmation(tmp_path: Path) -> None:
    async with dashboard(tmp_path, *EDITING) as (page, kv):
        await kv.put_many({f"{{app}}/{number}": "old" for number in range(30)})
        await kv.delete_range(prefix="{app}/")
        await kv.put("{app}/7", "newer")
        await page.goto("#/keys")
        await page.get_by_role("button", name="Show recent changes").click()
        await page.get_by_role("link", name="deleted 30 keys").click()
        await expect(page.locator("#change .folders td")).to_have_text(["{app}/", "30 keys"])
        await expect(page.locator("#change del").first).to_have_text("old")
        for choice in ("Cancel", "Undo"):
            await page.get_by_role("button", name="Undo this change").click()
            assert await kv.get("{app}/0") is None
            await page.get_by_role("dialog").get_by_role("button", name=choice).click()
        await expect(page.locator(".success")).to_contain_text("Reverted 29 keys. Skipped 1 key")
        values = [item.value async for item in kv.scan(prefix="{app}/")]
        assert sorted(values) == [b"newer"] + [b"old"] * 29

        keys = [f"{{series}}/{number:02}" for number in range(25)]
        await kv.put_many(dict.fromkeys(keys, ""))
        await asyncio.gather(*map(kv.delete, keys))
        await page.goto("#/keys")
        await page.get_by_role("button", name="Show recent changes").click()
        await page.get_by_role("link", name="deleted 25 keys").click()
        await expect(page.locator("#change .series")).to_have_text(" ".join(keys))
