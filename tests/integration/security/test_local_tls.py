"""`kvorum up --tls` for a user without certificates, and the SDK against that cluster."""

import asyncio
import os
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvorum import TLS, AsyncClient, Client, Transport, Unauthenticated, Unavailable
from kvorum_cli.certificates import make_ca, make_user
from tests.integration.life.manual import Section
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, eventually, free_ports
from tests.kit.shell import KVORUM


@dataclass(frozen=True)
class LocalTls:
    """A cluster started by `kvorum up --tls --detach`, and the sample commands that it printed."""

    data: Path
    endpoints: str
    tls: TLS
    lines: str

    def shell(self, command: str) -> str:
        """Run `command` in a new shell that has loaded ``client.env``, and return its output."""
        return in_shell(f". '{self.data}/client.env'; {command}")


def in_shell(command: str) -> str:
    """Run `command` in a shell that defines `kvorum`, and return its output and errors."""
    program = " ".join(f"'{word}'" for word in KVORUM)
    done = subprocess.run(
        ["sh", "-c", f'kvorum() {{ {program} "$@"; }}\n{command}'],
        cwd="/",
        env={**os.environ, "COLUMNS": "500"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=4 * WAIT_TIMEOUT_SECONDS,
        check=False,
    )
    return done.stdout


def up(data: Path, *arguments: str) -> str:
    """Run `kvorum up --detach` and return its output."""
    return in_shell(f"kvorum up --detach --data '{data}' {' '.join(arguments)}")


@pytest.fixture(scope="module")
def local(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalTls]:
    data = tmp_path_factory.mktemp("local") / "my data"
    port = free_ports(5)[0]
    try:
        printed = up(data, "--tls", f"--base-port {port}")
        lines = re.findall(r"(?:first|then try it): (.*)", printed)
        assert len(lines) == 2, printed
        variables = dict(
            re.findall(r"^export (\w+)='?(.*?)'?$", (data / "client.env").read_text(), re.MULTILINE)
        )
        tls = TLS(*(variables[f"KVORUM_TLS_{name}"] for name in ("CA", "CERTIFICATE", "KEY")))
        yield LocalTls(data, variables["KVORUM_ENDPOINTS"], tls, "\n".join(lines))
    finally:
        in_shell(f"kvorum down --data '{data}'")


def test_commands_printed_by_up_work_in_another_shell(local: LocalTls) -> None:
    command = re.sub(r"\S*kvorum (put|get)", r"kvorum \1", local.lines)
    assert in_shell(command).splitlines()[-1] == "hello"
    assert local.shell("kvorum status").count("healthy") == 3
    assert local.shell("kvorum lock nightly -- sh -c 'echo $KVORUM_TLS_CA'") == f"{local.tls.ca}\n"


def test_client_without_tls_options_gets_a_hint(local: LocalTls) -> None:
    output = in_shell(f"kvorum get greeting --endpoints {local.endpoints}")
    assert "connect with the cluster's CA certificate; --tls-ca" in output


@pytest.mark.parametrize("transport", ["frames", "grpc"])
async def test_all_client_operations_work_over_tls(
    local: LocalTls, transport: Transport, tmp_path: Path
) -> None:
    async with AsyncClient(
        local.endpoints, tls=local.tls, transport=transport, timeout=WAIT_TIMEOUT_SECONDS
    ) as kv:
        async with kv.watch(prefix=f"{transport}/") as changes:
            await kv.put(f"{transport}/a", "1")
            assert (await anext(changes)).value == b"1"
        statuses = (await kv.cluster_status()).nodes
        assert len(statuses) == 3
        assert all(node.certificate_ends > node.wall_time for node in statuses)
        assert all(node.ca_ends > node.certificate_ends for node in statuses)
        with (tmp_path / "all.kvb").open("wb") as file:
            await kv.backup(file)
        assert await kv.compare_states()


async def test_foreign_or_missing_client_certificate_gets_a_clear_error(
    local: LocalTls, tmp_path: Path
) -> None:
    make_ca(tmp_path)
    files = make_user(tmp_path, "eve").files
    async with AsyncClient(
        local.endpoints, tls=TLS(local.tls.ca, files.certificate, files.key), timeout=2
    ) as kv:
        with pytest.raises(
            Unavailable, match="the remote side rejected our certificate: its CA is not trusted"
        ):
            await kv.get("greeting")
    async with AsyncClient(local.endpoints, tls=local.tls.ca) as kv:
        with pytest.raises(Unauthenticated, match="this node requires a client certificate"):
            await kv.get("greeting")


def test_blocking_client_reads_tls_environment_variables(
    local: LocalTls, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, path in zip(
        ("CA", "CERTIFICATE", "KEY"),
        (local.tls.ca, local.tls.certificate, local.tls.key),
        strict=True,
    ):
        monkeypatch.setenv(f"KVORUM_TLS_{name}", str(path))
    with Client(local.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        kv.put("blocking", "yes")
        assert kv.get("blocking") is not None
    with (
        Client(local.endpoints, tls=False) as kv,
        pytest.raises(Unauthenticated, match="this node accepts only TLS"),
    ):
        kv.get("blocking")


def test_auth_enable_prevents_lockout_and_up_works_without_permissions(local: LocalTls) -> None:
    refused = local.shell("kvorum auth enable --admin boss")
    found = re.search(
        r"connected as '(.*?)', which is not a user, so enabling auth would lock you out", refused
    )
    assert found is not None, refused
    assert "auth is enabled" in local.shell(f"kvorum auth enable --admin {found[1]}")
    local.shell("kvorum user add boss --role admin --certificate")
    local.shell(f"kvorum user remove {found[1]}")
    in_shell(f"kvorum down --data '{local.data}'")
    assert "auth is enabled and you have no permissions" in up(local.data)
    files = f"{local.data}/certificates"
    local.shell(f"kvorum cert client boss --directory '{files}'")
    boss = f"kvorum --tls-certificate '{files}/boss.pem' --tls-key '{files}/boss.key'"
    grow = f"grow 3 --data '{local.data}'"
    assert "nobody joined" not in local.shell(f"kvorum {grow}")
    assert "nobody joined" in in_shell(f"{boss} {grow}")
    variables = (
        f"export KVORUM_TLS_CERTIFICATE='{files}/boss.pem' KVORUM_TLS_KEY='{files}/boss.key'"
    )
    assert "nobody joined" in local.shell(f"{variables}; kvorum {grow}")
    assert "auth is disabled" in local.shell(f"{boss} auth disable")

    # A node that has not applied the change yet still rejects the removed user.
    async def are_healthy() -> bool:
        return local.shell("kvorum status").count("healthy") == 3

    asyncio.run(eventually(are_healthy, "all nodes report their status without a login"))


@pytest.mark.rotated
def test_cluster_grows_and_switches_tls_off_and_on(local: LocalTls) -> None:
    """This test must run last, because it reconfigures the module's cluster."""
    in_shell(f". '{local.data}/client.env' && kvorum put greeting hello")
    another = "export KVORUM_TLS_CA=/nowhere/ca.pem KVORUM_TLS_CERTIFICATE=/nowhere/ann.pem"
    assert "4 nodes" in in_shell(f"{another}; kvorum grow 4 --data '{local.data}'")
    refused = up(local.data, "--no-tls")
    assert "is running: stop it with 'kvorum down --data" in refused
    in_shell(f"kvorum down --data '{local.data}'")
    plain = up(local.data, "--no-tls")
    assert "export KVORUM_ENDPOINTS=" in plain, plain
    endpoints = f"{local.endpoints},127.0.0.1:1"
    assert in_shell(f"kvorum get greeting --endpoints {endpoints}") == "hello\n"
    assert "the node does not use TLS: start it with a certificate" in in_shell(
        f"kvorum get greeting --timeout 2 --endpoints {local.endpoints} --tls-ca '{local.tls.ca}'"
    )
    assert in_shell(f"kvorum status --endpoints {local.endpoints}").count("healthy") == 4
    in_shell(f"kvorum down --data '{local.data}'")
    assert "client.env" in up(local.data, "--tls")
    grow = f"kvorum grow 3 --data '{local.data}'"
    assert "already has 4 nodes" in local.shell(grow)
    assert "3 nodes; nobody joined" in local.shell(f"kvorum member remove n4 && {grow}")


@pytest.mark.rotated
def test_user_with_a_certificate_can_use_a_restored_local_cluster(tmp_path: Path) -> None:
    restore = Section("backup.md", "Restore for a trial")
    port = free_ports(2)[0]
    log_in_as_ann = 'export KVORUM_TLS_CERTIFICATE="$files/ann.pem" KVORUM_TLS_KEY="$files/ann.key"'
    commands = [
        f"cd '{tmp_path}'",
        f"kvorum up --detach --tls --data old --nodes 1 --base-port {port}",
        ". old/client.env; files=old/certificates",
        "kvorum cert client ann --directory $files",
        log_in_as_ann,
        "kvorum auth enable --admin ann",
        "kvorum put greeting hello",
        "kvorum backup save nightly.kvb",
        "kvorum down --data old",
        restore.command("backup restore", {"3": f"1 --base-port {port + 1}"}),
        restore.command("--tls") + " --detach",
        restore.command("client.env") + "; files=new/certificates",
        restore.command("cert client"),
        log_in_as_ann,
        "kvorum get greeting",
    ]
    try:
        output = in_shell("set -e\n" + "\n".join(commands))
        assert output.endswith("\nhello\n"), output
    finally:
        in_shell(f"cd '{tmp_path}'; kvorum down --data old; kvorum down --data new")
