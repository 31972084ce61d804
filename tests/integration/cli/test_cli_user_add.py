"""``kvorum user add`` with the user's own role and certificate."""

import asyncio
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum import TLS, Client, PermissionDenied
from kvorum_cli.certificates import make_ca
from kvorum_cli.exits import Exit
from tests.integration.life.manual import Section
from tests.integration.support.cli import CliRunner
from tests.kit.docs import completed
from tests.kit.guarded import GuardedCluster


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_ca(tmp_path_factory.mktemp("authority")).files.directory


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory, authority: Path) -> Iterator[GuardedCluster]:
    cluster = GuardedCluster(tmp_path_factory.mktemp("guarded"), 1)
    with Path(cluster.ca).open("a") as trusted:
        trusted.write((authority / "ca.pem").read_text())
    cluster.start()
    try:
        asyncio.run(cluster.ready())
        yield cluster
    finally:
        cluster.end()


@pytest.fixture
def kvorum(
    guarded: GuardedCluster,
    authority: Path,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> CliRunner:
    """Run commands in a directory that has a CA that the cluster trusts."""
    monkeypatch.chdir(tmp_path)
    shutil.copytree(authority, "kvorum-certs")
    return CliRunner(guarded, capsys, tmp_path)


def succeed(kvorum: CliRunner, *lines: str) -> str:
    output = ""
    for line in lines:
        code, output = kvorum("root", line.removeprefix("kvorum "))
        assert code == 0, output
    return output


def client_of(guarded: GuardedCluster, user: str) -> Client:
    files = (f"kvorum-certs/{user}.{suffix}" for suffix in ("pem", "key"))
    return Client(guarded.endpoints, tls=TLS(guarded.ca, *files))


def state(kvorum: CliRunner) -> object:
    files = {file: file.read_bytes() for file in Path("kvorum-certs").iterdir()}
    return succeed(kvorum, "user list -o json"), succeed(kvorum, "role list -o json"), files


def test_manual_command_creates_a_user_for_one_prefix(
    kvorum: CliRunner, guarded: GuardedCluster
) -> None:
    output = succeed(kvorum, Section("security.md", "Key permissions").command("user add"))
    load = output.partition("use it in a shell:\n")[2].splitlines()[0]
    assert load == f"  . {Path.cwd()}/kvorum-certs/billing.env"
    shown = completed(f"{load} && printenv KVORUM_ENDPOINTS KVORUM_TLS_KEY", Path.cwd()).stdout
    assert shown.split() == [guarded.endpoints, f"{Path.cwd()}/kvorum-certs/billing.key"]
    with client_of(guarded, "billing") as kv:
        kv.put("billing/a", "1")
        assert kv.get("billing/a") is not None
        with pytest.raises(PermissionDenied):
            kv.get("billing2")


@pytest.mark.parametrize(
    ("section", "user", "capability"),
    [("Prometheus and Grafana", "prometheus", "status"), ("Continuous backup", "saver", "backup")],
)
def test_manual_command_creates_a_user_with_a_capability(
    kvorum: CliRunner, guarded: GuardedCluster, section: str, user: str, capability: str
) -> None:
    command = Section("deploy.md", section).command("user add")
    command = command.replace("add backup", "add saver")  # the cluster has a user "backup"
    command = command.replace("--directory prod", "--directory kvorum-certs")
    result = json.loads(succeed(kvorum, f"{command} -o json"))
    assert (result["added"], result["key"]) == (user, f"kvorum-certs/{user}.key")
    with client_of(guarded, user) as kv:
        identity = kv.whoami()
    assert (identity.roles, identity.grants) == ((user,), ())
    assert capability in identity.capabilities


def test_existing_file_of_variables_is_kept(kvorum: CliRunner) -> None:
    Path("kvorum-certs/mail.env").write_text("SMTP_PASSWORD=secret\n")
    assert "mail.env already existed" in succeed(kvorum, "user add mail --new-certificate")
    assert Path("kvorum-certs/mail.env").read_text() == "SMTP_PASSWORD=secret\n"


def test_user_with_a_password_gets_all_prefixes_and_roles(kvorum: CliRunner) -> None:
    succeed(
        kvorum,
        "user add dan --prefix a/ --prefix b/ --read --role team --new-password-file password",
    )
    assert kvorum("dan", "whoami")[1].splitlines()[1:] == [
        "roles: dan, team",
        "capabilities: -",
        "keys: read a/...",
        "keys: read b/...",
        "keys: read write team/...",
    ]


@pytest.mark.parametrize("done", [1, 2, 3])
def test_repetition_completes_an_interrupted_command(
    kvorum: CliRunner, guarded: GuardedCluster, done: int
) -> None:
    name = f"shop{done}"
    permissions = "--prefix shop/ --capability status"
    steps = [
        f"role add {name}",
        f"role grant {name} {permissions}",
        f"user add {name} --role {name} --certificate",
    ]
    output = succeed(kvorum, *steps[:done], f"user add {name} {permissions} --new-certificate")
    assert "already existed" in output
    with client_of(guarded, name) as kv:
        kv.put("shop/a", "1")


@pytest.mark.parametrize(
    ("setup", "arguments", "message"),
    [
        ("", "new --prefix= --new-certificate", "--prefix is empty"),
        ("", "new --prefix a --everything --certificate", "not both"),
        ("", "new --read --new-certificate", "require --prefix"),
        ("", "new --prefix a --certificate --new-certificate", "only one of"),
        ("", "new --prefix a --certificate --directory x", "requires --new-certificate"),
        ("", "new --prefix a --new-certificate --directory x", "there is no CA in x"),
        ("", "new --prefix a --role missing --new-certificate", "no role is named 'missing'"),
        ("", "a:b --prefix a --new-password-file password", "cannot have a password"),
        ("", "ca --prefix a --new-certificate", "file of the CA"),
        ("", "team --prefix team/ --new-certificate", "user 'team' already exists"),
        ("", "root --role everything --new-certificate", "user 'root' already exists"),
        ("", "everything --everything --new-certificate", "exists with other users"),
        ("cert client old", "old --prefix a --new-certificate", "old.pem exists"),
        (
            "user add narrow --prefix a --certificate",
            "narrow --prefix a --prefix b --new-certificate",
            "user 'narrow' already exists",
        ),
        (
            "role add less; role grant less --prefix a",
            "less --prefix a --prefix b --new-certificate",
            "exists with other permissions",
        ),
        (
            "role add more; role grant more --prefix a --capability users",
            "more --prefix a --new-certificate",
            "exists with other permissions",
        ),
    ],
)
def test_rejected_command_changes_nothing(
    kvorum: CliRunner, setup: str, arguments: str, message: str
) -> None:
    succeed(kvorum, *filter(None, setup.split("; ")))
    before = state(kvorum)
    code, output = kvorum("root", f"user add {arguments}")
    assert code in (Exit.USAGE, Exit.REFUSED, Exit.NOT_FOUND)
    assert message in output
    assert state(kvorum) == before


def test_caller_without_the_capability_gets_no_certificate(kvorum: CliRunner) -> None:
    before = state(kvorum)
    assert kvorum("team", "user add new --prefix a --new-certificate")[0] == Exit.REFUSED
    assert state(kvorum) == before
