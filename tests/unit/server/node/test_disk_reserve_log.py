"""A node logs when its free disk space falls below the reserve, and when it recovers."""

import os
from pathlib import Path

import pytest

from tests.kit.cluster import eventually
from tests.kit.local_node import local_node


async def test_reaching_and_leaving_the_reserve_are_each_logged_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    log = ""

    async def wait_for(event: str) -> None:
        async def is_logged() -> bool:
            nonlocal log
            log += "".join(capfd.readouterr())
            return event in log

        await eventually(is_logged, event)

    fields = list(os.statvfs(tmp_path))
    fields[3] = fields[4] = (64 << 20) // fields[1]  # the free blocks
    async with local_node(tmp_path):
        with monkeypatch.context() as full:
            full.setattr(os, "fstatvfs", lambda descriptor: os.statvfs_result(fields))
            await wait_for("disk reserve reached")
        await wait_for("disk space available")
    assert (log.count("disk reserve reached"), log.count("disk space available")) == (1, 1)
