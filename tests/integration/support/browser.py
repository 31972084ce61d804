"""Headless Chromium for the dashboard tests, which are skipped if it is not installed."""

import contextlib
import shutil
from collections.abc import AsyncIterator

import pytest
from playwright.async_api import Browser, async_playwright

BROWSERS = ("chromium-headless-shell", "chromium", "google-chrome")
"""The headless shell comes first, because it needs much less CPU time to start."""


@contextlib.asynccontextmanager
async def chromium() -> AsyncIterator[Browser]:
    """Launch the installed browser and close it on exit."""
    program = next(filter(None, map(shutil.which, BROWSERS)), None)
    if program is None:
        pytest.skip("Chromium is not installed; the dashboard tests need it")
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=program)
        try:
            yield browser
        finally:
            await browser.close()
