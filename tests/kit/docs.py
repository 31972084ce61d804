"""Read the documentation's headings and walkthroughs, and run the walkthroughs' commands."""

import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DEFAULT_ENDPOINTS = "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"


def tour_block(page: str, language: str, comment: str = "tour") -> str:
    """Return the fenced `language` block that follows the HTML comment `comment` in `page`."""
    pattern = rf"<!-- {comment}:[^>]*-->\n```{language}\n(.*?)```"
    blocks = re.findall(pattern, (ROOT / page).read_text(), re.DOTALL)
    assert len(blocks) == 1, f"one {language} block of {page} is the {comment}"
    return str(blocks[0])


def run(command: list[str] | str, endpoints: str, directory: Path) -> str:
    """Run `command` and return its interleaved standard output and standard error."""
    return completed(command, directory, KVORUM_ENDPOINTS=endpoints).stdout


def completed(
    command: list[str] | str, directory: Path, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run `command`, with ``sh`` if it is a string. The result's `stdout` has both outputs."""
    scripts = Path(sys.executable).parent
    environment = os.environ | {
        "PATH": f"{scripts}{os.pathsep}{os.environ['PATH']}",
        "NO_COLOR": "1",
        **variables,
    }
    return subprocess.run(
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


def steps(block: str) -> list[tuple[str, str]]:
    """Split a console block into pairs of command and expected output."""
    parts = re.split(r"^\$ (.*)\n", block, flags=re.MULTILINE)
    return list(zip(parts[1::2], parts[2::2], strict=True))


def anchors(document: Path) -> set[str]:
    """Return the heading anchors of `document`: lowercase, hyphenated, without punctuation."""
    headings = re.findall(r"^#+ (.+)$", document.read_text(encoding="utf-8"), re.MULTILINE)
    return {
        re.sub(r"[^\w\- ]", "", heading).strip().lower().replace(" ", "-") for heading in headings
    }
