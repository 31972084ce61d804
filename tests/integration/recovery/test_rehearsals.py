"""Run the disaster recovery procedures of docs/operate/repair.md and drills.md.

Only the ports differ. In the expected output, ``...`` matches any text, and CLUSTER_ID matches the
cluster ID, which later commands reuse.
"""

import asyncio
import os
import re
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from tests.kit.cluster import eventually, free_ports
from tests.kit.docs import run, steps

PAGE = Path(__file__).resolve().parents[3] / "docs/operate/repair.md"
TEXT = PAGE.read_text("utf-8") + Path(__file__).with_name("drills.md").read_text("utf-8")
REHEARSALS = dict(re.findall(r"<!-- rehearsal: (.*?) -->\n```console\n(.*?)```", TEXT, re.DOTALL))
PORTS = 6
ENDPOINTS = "export KVORUM_ENDPOINTS="

pytestmark = pytest.mark.timeout(300)


def expected(output: str) -> re.Pattern[str]:
    """Compile the documented `output` of a command into a pattern."""
    pattern = re.escape(output.rstrip("\n")).replace(re.escape("..."), ".*")
    return re.compile(pattern.replace("CLUSTER_ID", "(?P<id>[0-9a-f]{32})") + r"\n?", re.DOTALL)


def end_all(directory: Path) -> None:
    """Kill the nodes that a failed test left running in `directory`."""
    for file in directory.glob("**/*.pid"):
        with suppress(ProcessLookupError, ValueError):
            os.kill(int(file.read_text()), signal.SIGKILL)


def run_step(command: str, endpoints: str, directory: Path) -> str:
    """Run `command`. If it starts a node in the background, wait until the node has loaded.

    On a busy machine, loading can take longer than the timeout of the next command.
    """
    background = re.search(r">(\S+\.log) 2>&1 &", command)
    if background is None:
        return run(command, endpoints, directory)
    log = directory / background[1]
    log.unlink(missing_ok=True)
    shown = run(command, endpoints, directory)

    async def has_logged() -> bool:
        return log.exists() and log.stat().st_size > 0

    asyncio.run(eventually(has_logged, f"the node has written to {log.name}"))
    return shown


def test_three_recovery_procedures_are_found() -> None:
    assert len(REHEARSALS) == 3


@pytest.mark.parametrize(
    "disaster",
    [
        pytest.param(name, marks=[pytest.mark.slow] * (name != "two of three machines"))
        for name in REHEARSALS
    ],
)
def test_recovery_procedure_matches_the_docs(disaster: str, tmp_path: Path) -> None:
    first = free_ports(PORTS)[0]
    text = re.sub(r"\b75(0\d)\b", lambda port: str(first + int(port[1])), REHEARSALS[disaster])
    endpoints = cluster_id = ""
    try:
        for command, output in steps(text):
            if command.startswith(ENDPOINTS):
                endpoints = command.removeprefix(ENDPOINTS)
                continue
            shown = run_step(command.replace("CLUSTER_ID", cluster_id), endpoints, tmp_path)
            found = expected(output).fullmatch(shown)
            assert found, f"$ {command}\n{shown}"
            cluster_id = found.groupdict().get("id") or cluster_id
    finally:
        end_all(tmp_path)
