"""Run the walkthroughs in the README and the docs, and compare the output with the page.

Blocks after a ``tour`` comment run unchanged, except that the test cluster's ports replace the
default ones. The block after ``growth`` starts its own cluster, and ``...`` in its output matches
any text.
"""

import asyncio
import re
import sys
from pathlib import Path

import pytest

from tests.kit.cluster import UNREACHABLE, free_ports, running_cluster
from tests.kit.docs import DEFAULT_ENDPOINTS, ROOT, run, steps, tour_block

CLIENT_GUIDE = "docs/guide/client.md"
TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.+-]+")

pytestmark = pytest.mark.timeout(120)


def output_after(page: str, block: str) -> str:
    """Return the first plain text block after `block` in `page`."""
    rest = (ROOT / page).read_text().split(block, 1)[1]
    match = re.search(r"```text\n(.*?)```", rest, re.DOTALL)
    assert match is not None
    return match[1]


@pytest.mark.parametrize(
    ("shell", "steps_min", "consensus"),
    [("README.md", 6, "raft"), ("docs/reference/cli.md", 10, "paxos")],
    ids=["README", "docs"],
)
async def test_shell_and_python_walkthroughs_match_the_docs(
    shell: str, steps_min: int, consensus: str, tmp_path: Path
) -> None:
    commands = steps(tour_block(shell, "console").replace("127.0.0.1:9", UNREACHABLE))
    assert len(commands) >= steps_min
    options = ["--consensus", consensus]
    async with running_cluster(tmp_path, ready=False, options=options) as cluster:
        await cluster.leader()
        for command, expected in commands:
            shown = await asyncio.to_thread(run, command, cluster.endpoints, tmp_path)
            assert TIME.sub("TIME", shown) == TIME.sub("TIME", expected), f"$ {command}"
        code = tour_block(CLIENT_GUIDE, "python")
        assert DEFAULT_ENDPOINTS in code
        local = code.replace(DEFAULT_ENDPOINTS, cluster.endpoints)
        python = [sys.executable, "-c", local]
        shown = await asyncio.to_thread(run, python, cluster.endpoints, tmp_path)
        assert shown == output_after(CLIENT_GUIDE, code)


@pytest.mark.timeout(300)
def test_growth_walkthrough_matches_the_docs(tmp_path: Path) -> None:
    port = str(free_ports(5)[0])
    endpoints = ""
    tutorial = steps(
        tour_block("docs/operate/partitions.md", "console", "growth").replace("7500", port)
    )
    assert any("kvorum grow 5" in command for command, _ in tutorial)
    try:
        for command, expected in tutorial:
            if command.startswith("export KVORUM_ENDPOINTS="):
                endpoints = command.partition("=")[2]
                continue
            shown = run(command, endpoints, tmp_path)
            pattern = re.escape(expected).replace(re.escape("..."), ".*")
            assert re.fullmatch(pattern, shown, re.DOTALL), f"$ {command}\n{shown}"
    finally:
        run("kvorum down --data wide", endpoints, tmp_path)
