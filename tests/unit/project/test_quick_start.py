"""Tests that startup avoids slow imports, checked by module name because timings vary."""

import json
import subprocess
import sys

import pytest

from tests.kit.cluster import UNREACHABLE

SLOW = (
    *("aiohttp", "attr", "cryptography", "dns", "greenlet", "grpc"),
    *("prometheus_client", "pygments", "rich", "rocksdict", "structlog"),
)
"""Large dependencies that few programs need at startup."""

OTHER_SUBCOMMANDS = ("kvorum_cli.commands.backup", "kvorum_cli.local", "kvorum_cli.guarded")


def loaded(program: str) -> set[str]:
    """Run `program` and return the names of the modules that it imported."""
    code = f"import json, sys\n{program}\nprint(json.dumps(sorted(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    return set(json.loads(done.stdout.splitlines()[-1]))


@pytest.mark.parametrize(
    ("program", "unwanted"),
    [
        (
            "from kvorum_cli.main import run; run(['--help']); run(['completion', 'zsh'])",
            ("aiohttp", "cryptography", "dns", "grpc", "rocksdict"),
        ),
        (
            "from kvorum_cli.main import run\n"
            f"run(['get', 'a', '--endpoints', {UNREACHABLE!r}, '--timeout', '0.01'])",
            (*SLOW, *OTHER_SUBCOMMANDS, "kvorum_proto.net.lookup"),
        ),
        ("import kvorum", SLOW),
    ],
    ids=["help", "get", "library"],
)
def test_startup_imports_no_slow_modules(program: str, unwanted: tuple[str, ...]) -> None:
    found = loaded(program)
    assert [name for name in unwanted if name in found] == []
