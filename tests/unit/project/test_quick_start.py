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


def command(*words: str) -> str:
    return f"from kvorum_cli.main import run; run({[*words]!r})"


COMPLETION = """
import contextlib, os
os.environ.update(_KVORUM_COMPLETE="zsh_complete", COMP_WORDS="kvorum ", COMP_CWORD="1")
from kvorum_cli.main import run
with contextlib.suppress(SystemExit):
    run([])
"""
REQUESTS = ("asyncio", "google.protobuf", "kvorum._errors", "kvorum_cli.commands")
"""The modules that only a command that runs needs."""


@pytest.mark.parametrize(
    ("program", "unwanted"),
    [
        pytest.param(command("--help"), (*SLOW, *REQUESTS), id="help"),
        pytest.param(COMPLETION, (*SLOW, *REQUESTS), id="completion"),
        pytest.param(
            command("get", "a", "--endpoints", UNREACHABLE, "--timeout", "0.01"),
            (*SLOW, *OTHER_SUBCOMMANDS, "kvorum_proto.net.lookup"),
            id="failed get",
        ),
        pytest.param("import kvorum", SLOW, id="library"),
    ],
)
def test_startup_imports_no_slow_modules(program: str, unwanted: tuple[str, ...]) -> None:
    found = loaded(program)
    assert [name for name in unwanted if name in found] == []


def test_library_is_complete_after_the_cli_has_deferred_it() -> None:
    loaded(
        "import kvorum_cli.main, pickle\n"
        "from kvorum import *\n"
        "assert repr(Client) == \"<class 'kvorum.Client'>\"\n"
        "assert pickle.loads(pickle.dumps(Conflict)) is Conflict\n"
        "assert not hasattr(sys.modules['kvorum'], 'missing')"
    )
