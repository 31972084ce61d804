"""Tests that startup avoids slow imports, checked by module name because timings vary."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kit.cluster import UNREACHABLE, free_ports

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


NODE = """
import os, signal, threading
from kvorum_server.__main__ import serve
from kvorum_server.config.loading import load
import kvorum

def write_and_stop():
    try:
        with kvorum.Client({address!r}, timeout=60) as kv:
            kv.put("k", "v")
    finally:
        os.kill(os.getpid(), signal.SIGTERM)

trusted = os.environ.get("SSL_CERT_FILE")
threading.Thread(target=write_and_stop).start()
assert serve(load({options!r}, {{}}, print)) == 0
assert os.environ.get("SSL_CERT_FILE") == trusted
assert not sys.modules["aiohttp.connector"]._SSL_CONTEXT_VERIFIED.get_ca_certs()
"""


def test_node_without_tls_dns_or_grpc_peers_loads_none_of_them(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    options = ["--name", "n1", "--data", str(tmp_path / "n1"), "--listen", address]
    options += ["--initial-cluster", f"n1={address}"]
    found = loaded(NODE.format(address=address, options=options))
    assert "kvorum_server.node.node" in found
    assert found.isdisjoint({"cryptography", "dns", "grpc", "pygments", "rich"})
