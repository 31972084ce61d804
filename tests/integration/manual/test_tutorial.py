"""Build the tutorial's project from its code blocks, and run its tests and its shell session."""

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kit.cluster import UNREACHABLE, eventually, free_ports
from tests.kit.docs import ROOT, run, steps, tour_block
from tests.kit.programs import require

PAGE = "docs/guide/tutorial.md"


def blocks(language: str) -> list[str]:
    text = (ROOT / PAGE).read_text(encoding="utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


@pytest.fixture
def project(tmp_path: Path) -> Path:
    *service, tests = blocks("python")
    (tmp_path / "tickets.py").write_text("\n\n".join(service))
    (tmp_path / "test_tickets.py").write_text(tests)
    (tmp_path / "pytest.ini").write_text(*blocks("ini"))
    return tmp_path


def test_tutorial_tests_pass_without_a_cluster(project: Path) -> None:
    # The reader has not installed pytest-asyncio.
    output = run("pytest -q -Werror -p no:asyncio", UNREACHABLE, project)
    assert re.search(r"^2 passed in ", output, re.MULTILINE), output


async def test_tutorial_session_matches_the_page(project: Path) -> None:
    require("curl")
    *node_ports, port = free_ports(4)
    endpoints = ",".join(f"127.0.0.1:{node_port}" for node_port in node_ports)

    async def shell(command: str) -> str:
        return await asyncio.to_thread(run, command, endpoints, project)

    async def is_ready() -> bool:
        return await shell(f"curl -s 127.0.0.1:{port}/ready") == "ok\n"

    flask = [sys.executable, "-m", "flask", "--app", "tickets", "run", "--port", str(port)]
    environment = os.environ | {"KVORUM_ENDPOINTS": endpoints}
    with subprocess.Popen(flask, cwd=project, env=environment) as service:
        try:
            print(await shell(f"kvorum up --detach --base-port {node_ports[0]}"))
            await eventually(is_ready, "the service is ready")
            for command, expected in steps(tour_block(PAGE, "console")):
                if expected == "ok\n":  # a busy machine can exceed the check's short timeout
                    await eventually(is_ready, "the service is still ready")
                else:
                    assert await shell(command.replace("8000", str(port))) == expected, command
            print(await shell("kvorum up --detach"))
            await eventually(is_ready, "the service has reconnected")
        finally:
            service.kill()
            await shell("kvorum down")
