"""Run the walkthroughs in the README and the docs, and compare the output with the page.

Blocks after a ``tour`` comment run unchanged, except that the test cluster's ports replace the
default ones. The block after ``growth`` starts its own cluster, and ``...`` in its output matches
any text.
"""

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kit.cluster import UNREACHABLE, free_ports, running_cluster

ROOT = Path(__file__).resolve().parents[3]
DEFAULT_ENDPOINTS = "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.+-]+")

pytestmark = pytest.mark.timeout(120)


def tour_block(page: str, language: str, comment: str = "tour") -> str:
    """Return the fenced `language` block that follows the HTML comment `comment` in `page`."""
    pattern = rf"<!-- {comment}:[^>]*-->\n```{language}\n(.*?)```"
    blocks = re.findall(pattern, (ROOT / page).read_text(), re.DOTALL)
    assert len(blocks) == 1, f"one {language} block of {page} is the {comment}"
    return str(blocks[0])


def output_after(page: str, block: str) -> str:
    """Return the first plain text block after `block` in `page`."""
    rest = (ROOT / page).read_text().split(block, 1)[1]
    match = re.search(r"```text\n(.*?)```", rest, re.DOTALL)
    assert match is not None
    return match[1]


def run(command: list[str] | str, endpoints: str, directory: Path) -> str:
    """Run `command` and return its interleaved standard output and standard error."""
    scripts = Path(sys.executable).parent
    environment = os.environ | {
        "PATH": f"{scripts}{os.pathsep}{os.environ['PATH']}",
        "KVORUM_ENDPOINTS": endpoints,
        "NO_COLOR": "1",
    }
    done = subprocess.run(
        command,
        shell=isinstance(command, str),
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=100,
        check=False,
    )
    return done.stdout


def steps(block: str) -> list[tuple[str, str]]:
    """Split a console block into pairs of command and expected output."""
    parts = re.split(r"^\$ (.*)\n", block, flags=re.MULTILINE)
    return list(zip(parts[1::2], parts[2::2], strict=True))


@pytest.mark.parametrize(
    ("shell", "steps_min", "program", "consensus"),
    [
        ("README.md", 8, "README.md", "raft"),
        ("docs/reference/cli.md", 20, "docs/guide/client.md", "paxos"),
    ],
    ids=["README", "docs"],
)
async def test_shell_and_python_walkthroughs_match_the_docs(
    shell: str, steps_min: int, program: str, consensus: str, tmp_path: Path
) -> None:
    commands = steps(tour_block(shell, "console").replace("127.0.0.1:9", UNREACHABLE))
    assert len(commands) >= steps_min
    options = ["--consensus", consensus]
    async with running_cluster(tmp_path, ready=False, options=options) as cluster:
        await cluster.leader()
        for command, expected in commands:
            shown = await asyncio.to_thread(run, command, cluster.endpoints, tmp_path)
            assert TIME.sub("TIME", shown) == TIME.sub("TIME", expected), f"$ {command}"
        code = tour_block(program, "python")
        assert DEFAULT_ENDPOINTS in code
        local = code.replace(DEFAULT_ENDPOINTS, cluster.endpoints)
        python = [sys.executable, "-c", local]
        shown = await asyncio.to_thread(run, python, cluster.endpoints, tmp_path)
        assert shown == output_after(program, code)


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
