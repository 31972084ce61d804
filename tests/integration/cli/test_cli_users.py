"""The ``kvorum user``, ``role`` and ``auth`` subcommands."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum_cli.commands.users import ADMIN
from kvorum_cli.main import run
from kvorum_cli.settings import CAPABILITIES
from tests.kit.guarded import PASSWORD, GuardedCluster


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuardedCluster]:
    cluster = GuardedCluster(tmp_path_factory.mktemp("guarded"), 1)
    cluster.start()
    try:
        asyncio.run(cluster.ready())
        yield cluster
    finally:
        cluster.end()


class UserShell:
    """Runs CLI commands as a given user."""

    def __init__(
        self, cluster: GuardedCluster, capture: pytest.CaptureFixture[str], directory: Path
    ) -> None:
        self.cluster = cluster
        self.capture = capture
        self.file = directory / "password"
        self.file.write_text(f"{PASSWORD}\n")

    def __call__(self, user: str, *arguments: str, code: int = 0) -> str:
        """Run a command as `user` and return its standard output and standard error."""
        login = ["--user", user, "--password-file", str(self.file)] if user else []
        argv = ["--endpoints", self.cluster.endpoints, "--tls-ca", self.cluster.ca, *login]
        self.capture.readouterr()
        assert run([*argv, *arguments]) == code
        return "".join(self.capture.readouterr())


@pytest.fixture
def kvorum(
    guarded: GuardedCluster, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> UserShell:
    return UserShell(guarded, capsys, tmp_path)


def test_prefix_grant_gives_access_to_a_namespace(kvorum: UserShell) -> None:
    assert kvorum("root", "role", "add", "billing") == "role billing added\n"
    kvorum("root", "role", "grant", "billing", "--prefix", "billing/")
    file = str(kvorum.file)
    kvorum("root", "user", "add", "dan", "--role", "billing", "--new-password-file", file)
    assert kvorum("dan", "--namespace", "billing", "put", "a", "1").startswith("revision")
    assert kvorum("dan", "--namespace", "billing", "lock", "nightly", "--", "true") == ""
    rejection = kvorum("dan", "put", "a", "1", code=5)
    assert rejection == "kvorum: put 'a': none of your roles may write the key 'a'\n"
    assert "billing/..." in kvorum("root", "role", "list")
    assert "dan" in kvorum("root", "user", "list")
    kvorum("dan", "put", "billing/session", "1", "--ttl", "1h")
    kvorum("root", "role", "revoke", "billing", "--from", "dan")
    kvorum("dan", "--namespace", "billing", "put", "a", "1", code=5)
    assert "keeping 1 expiring key " in kvorum("root", "user", "remove", "dan")
    assert kvorum("root", "get", "billing/session").strip() == "1"
    assert "no user of this name has this password" in kvorum("dan", "get", "a", code=5)

    again = ("root", "user", "add", "dan", "--prefix", "dan/", "--certificate")
    assert "'kvorum cert revoke' and pass --reuse-name" in kvorum(*again, code=5)
    assert "dan/" not in kvorum("root", "role", "list")
    kvorum(*again, "--reuse-name")
    kvorum(*again)  # a provisioning script runs again
    assert "dan" in kvorum("root", "user", "list")


@pytest.mark.parametrize(
    ("arguments", "code", "line"),
    [
        (
            ("user", "remove", "nemo"),
            5,
            "no user is named 'nemo'; the existing users are: backup, ",
        ),
        (("role", "grant", "nemo", "--everything"), 5, "no role is named 'nemo'"),
        (("role", "grant", "team"), 2, "nothing to grant or revoke: specify keys"),
        (("role", "revoke", "team", "a"), 5, "no grant of exactly this range"),
        (("role", "revoke", "team", "--from", "root"), 5, "'team' has no user 'root'"),
        (("role", "revoke", "team", "--from", "nemo"), 5, "no user is named 'nemo'"),
        (("role", "revoke", "team", "--capability", "users"), 5, "has no capability 'users'"),
        (("role", "grant", "team", "--capability", "root"), 2, "'root' is not one of"),
        (("user", "add", "ann", "--certificate", "--role", "\udcff"), 5, "not UTF-8"),
        (("role", "grant", "team", "--to", "\udcff"), 5, "not UTF-8"),
        (("role", "revoke", "team", "--from", "\udcff"), 5, "not UTF-8"),
        (("auth", "disable"), 5, "none of your roles has the capability users"),
    ],
)
def test_invalid_input_prints_a_one_line_error(
    kvorum: UserShell, arguments: tuple[str, ...], code: int, line: str
) -> None:
    user = "team" if arguments[0] == "auth" else "root"
    output = kvorum(user, *arguments, code=code)
    assert line in output
    assert output.count("\n") == 1


def test_revoking_a_permission_that_was_not_granted_fails(kvorum: UserShell) -> None:
    kvorum("root", "role", "add", "audit")
    kvorum("root", "role", "grant", "audit", "--prefix", "audit/", "--read")
    revoke = ("role", "revoke", "audit", "--prefix", "audit/")
    assert "no permission to write this range" in kvorum("root", *revoke, "--write", code=5)
    assert kvorum("root", *revoke) == "revoked from audit\n"
    assert "audit/" not in kvorum("root", "role", "list")


def test_auth_enable_creates_the_administrator(kvorum: UserShell) -> None:
    for _ in range(2):
        kvorum("root", "auth", "enable", "--admin", "eve")
    (role,) = [
        one
        for one in json.loads(kvorum("root", "role", "list", "--output", "json"))["roles"]
        if one["name"] == ADMIN
    ]
    assert set(role["capabilities"]) == set(CAPABILITIES)

    async def by_certificate() -> bool:
        async with kvorum.cluster.certified("eve") as eve:
            await eve.put("anything", "1")
            return (await eve.accounts()).enabled

    assert asyncio.run(by_certificate())


def test_missing_credentials_error_lists_login_options(kvorum: UserShell) -> None:
    output = kvorum("", "get", "a", code=5)
    assert "authentication is required: give a user and password, or a certificate" in output
    assert "(--user and --password-file, or --tls-certificate and --tls-key)" in output


def test_grant_of_empty_prefix_is_rejected(kvorum: UserShell) -> None:
    kvorum("root", "role", "add", "wide")
    grant = ("root", "role", "grant", "wide")
    before = kvorum("root", "role", "list")
    assert "--prefix is empty; to select all keys, use --everything" in kvorum(
        *grant, "--prefix", "", code=2
    )
    assert "--start is empty" in kvorum(*grant, "--start", "", "--end", "m", "--read", code=2)
    assert kvorum("root", "role", "list") == before
    assert kvorum(*grant, "--everything") == "granted to wide\n"


def test_whoami_shows_user_roles_and_keys(kvorum: UserShell) -> None:
    assert kvorum("team", "whoami").splitlines() == [
        "user: team (by password)",
        "roles: team",
        "capabilities: -",
        "keys: read write team/...",
    ]
    assert json.loads(kvorum("status", "whoami", "--output", "json")) == {
        "user": "status",
        "method": "password",
        "auth_enabled": True,
        "roles": ["status"],
        "capabilities": ["status"],
        "grants": [],
    }
    assert "do not identify a user" in kvorum("", "whoami", code=5)


def test_auth_status_shows_administrators_only_to_administrators(kvorum: UserShell) -> None:
    assert kvorum("", "auth", "status") == kvorum("team", "auth", "status") == "auth: enabled\n"
    status = json.loads(kvorum("users", "auth", "status", "--output", "json"))
    assert {"root", "users"} <= set(status["administrators"])
    assert "team" not in status["administrators"]


def test_user_changes_only_its_own_password(kvorum: UserShell, tmp_path: Path) -> None:
    new = tmp_path / "new"
    new.write_text("another\n")
    kvorum("root", "user", "add", "fay", "--new-password-file", str(kvorum.file))
    kvorum("fay", "user", "passwd", "team", "--new-password-file", str(new), code=5)
    kvorum("fay", "user", "passwd", "--none", code=5)
    kvorum("fay", "user", "passwd", "--new-password-file", str(new))
    assert "has this password" in kvorum("fay", "whoami", code=5)
    assert "user: fay" in kvorum("fay", "whoami", "--password-file", str(new))


@pytest.mark.parametrize("access", [("--write",), ("--read", "--write")])
def test_compact_keep_works_without_status_capability(
    kvorum: UserShell, access: tuple[str, ...]
) -> None:
    name = f"compactor{len(access)}"
    kvorum("root", "role", "add", name)
    kvorum("root", "role", "grant", name, "--everything", *access)
    kvorum("root", "user", "add", name, "--role", name, "--new-password-file", str(kvorum.file))
    for _ in range(3):
        revision = json.loads(kvorum(name, "put", "k", "v", "--output", "json"))["revision"]
    for expected in ({"1": revision - 1}, {}):
        printed = kvorum(name, "compact", "--keep", "2", "--output", "json")
        assert json.loads(printed) == {"oldest_revisions": expected}
    assert kvorum("root", "get", "k").strip() == "v"
