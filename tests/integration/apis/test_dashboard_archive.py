"""The lag of continuous backup in the dashboard."""

import time
from pathlib import Path

import pytest
from playwright.async_api import expect

from kvorum._cluster.archives import record_archive
from kvorum_proto.command_pb2 import RecordArchive
from tests.integration.support.browser import chromium
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, running_cluster

pytestmark = pytest.mark.timeout(180)


async def test_dashboard_shows_archive_lag_until_the_report_is_deleted(tmp_path: Path) -> None:
    expect.set_options(timeout=1000 * WAIT_TIMEOUT_SECONDS)
    async with (
        chromium() as browser,
        running_cluster(tmp_path, 1) as cluster,
        cluster.client() as kv,
    ):
        for location, lag_seconds in (("/old", 3 * 3600), ("/new", 0)):
            time_us = int((time.time() - lag_seconds) * 1e6)
            report = RecordArchive(location=location, time_us=time_us, interval_seconds=10)
            report.gap_start_us, report.gap_end_us = time_us - 60_000_000, time_us
            report.keep_us = 86_400_000_000
            await record_archive(kv._caller, report)
        page = await browser.new_page()
        await page.goto(f"http://{cluster.nodes[0].address}/")
        await expect(page.locator("#archive")).to_contain_text("Continuous backup to /old: 3")
        await expect(page.locator("#archive")).to_contain_text("Continuous backup to /new")
        await expect(page.locator("#problems")).to_contain_text("backup to /old is 3 hours behind")
        await expect(page.locator("#problems time").first).to_have_css("white-space", "nowrap")
        await record_archive(kv._caller, RecordArchive())
        await expect(page.locator("#archive")).to_be_empty()
        assert "backup" not in await page.locator("#problems").inner_text()
