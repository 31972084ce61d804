"""The lag of continuous backup in the dashboard."""

import time
from pathlib import Path

import pytest
from playwright.async_api import expect

from kvorum._cluster.archive_lag import record_archive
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
        await record_archive(kv._caller, int((time.time() - 3 * 3600) * 1e6), 10)
        page = await browser.new_page()
        await page.goto(f"http://{cluster.nodes[0].address}/")
        await expect(page.locator("#archive")).to_contain_text("Continuous backup: 3")
        await expect(page.locator("#problems")).to_contain_text("backup is 3 hours behind")
        await record_archive(kv._caller, 0, 0)
        await expect(page.locator("#archive")).to_be_empty()
        assert "backup" not in await page.locator("#problems").inner_text()
