"""A restore to a time lists the later changes of access, as commands that repeat them."""

import asyncio
import io
import itertools
import json
import subprocess
import sys

import pytest

from kvorum._archive.lookup import time_text
from kvorum_cli.commands.access_changes import AccessChanges, access_changes
from kvorum_cli.commands.restore import _report_undone
from kvorum_cli.main import run
from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.command_pb2 import Grant, Role, User
from tests.integration.support.archive import Site
from tests.kit.certificates import Authority
from tests.kit.cluster import running_cluster
from tests.kit.local_node import local_node

ODD = "-o'dd\\  $(name)"


async def set_up(kv):
    for role in ("app", "old", ODD):
        await kv.add_role(role)
    await kv.grant("app", everything=True, read=True, write=True, capabilities=["backup"])
    await kv.grant(ODD, b"-a\x1b\xff\n", read=True)
    await kv.add_user("ann", password="first", roles=["app", "old"])
    await kv.add_user("dan", password="first")
    for user in ("bob", "leaver", ODD):
        await kv.add_user(user, roles=["app"])
    await kv.revoke_certificate("0A")


async def change_access(kv):
    await kv.revoke_certificate("4F1C", name="dan; $(x)")
    await kv.revoke_certificate("0A", undo=True)
    await kv.revoke("app", everything=True, write=True, capabilities=["backup"], users=[ODD])
    await kv.revoke(ODD, b"-a\x1b\xff\n", read=True)
    await kv.remove_role("old")
    await kv.add_role("new")
    await kv.grant("new", prefix="a b/", read=True, capabilities=["users"], users=["ann"])
    await kv.grant("new", start="m", write=True)
    await kv.grant("new", start="c", end="f", read=True, write=True)
    await kv.set_password("ann", "second")
    await kv.set_password("dan", None)
    await kv.remove_user("leaver", keep_keys=False)
    await kv.remove_user("bob")
    await kv.add_user("bob", roles=["new"])


def words_of(command):
    """Return the arguments that sh passes to ``kvorum``."""
    script = f"kvorum() {{ printf '%s\\0' \"$@\"; }}; {command}"
    output = subprocess.run(["sh", "-c", script], capture_output=True, check=True).stdout
    return output.decode(errors="surrogateescape").split("\0")[:-1]


async def test_listed_commands_repeat_the_later_changes(tmp_path, capsys, monkeypatch):
    def restore(data, *options):
        arguments = ["backup", "restore", str(site.root), "--data", str(tmp_path / data)]
        capsys.readouterr()
        code = run([*arguments, "-o", "json", *options])
        out, error = capsys.readouterr()
        assert code == 0, error
        return json.loads(out)["later_access"], error

    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    async with running_cluster(tmp_path / "old", 1) as cluster, cluster.client() as kv:
        site = Site(kv, tmp_path / "archive")
        await set_up(kv)
        follower = await site.follower()
        await site.write(follower, "0")
        to = time_text(await site.write(follower, "1"))
        await change_access(kv)
        for value in "234":  # the last segments do not repeat the users
            await site.write(follower, value)
        wanted = await kv.accounts()

    later, error = restore("earlier", "--to", to)
    assert later["withdrawn"][0] == "kvorum cert revoke --serial 4F1C  # 'dan; $(x)'"
    assert {"kvorum user passwd ann", "kvorum user remove leaver --delete-keys"} < {
        *later["withdrawn"]
    }
    assert "kvorum role grant new --to ann" in later["granted"]
    commands = later["commands"]
    assert commands == [*later["withdrawn"], *later["granted"]]
    assert [line[2:] for line in error.splitlines() if line.startswith("  ")] == commands

    async with running_cluster(tmp_path / "new", 1) as cluster, cluster.client() as kv:
        await set_up(kv)
        for command in commands:
            words = words_of(command)
            if words == ["user", "passwd", "ann"]:
                monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"second\n")))
                words += ["--new-password-file", "-"]
            assert await asyncio.to_thread(run, ["--endpoints", cluster.endpoints, *words]) == 0
        repeated = await kv.accounts()
        assert (repeated.users, repeated.roles) == (wanted.users, wanted.roles)
        assert [revoked.serial for revoked in repeated.revoked_certificates] == ["4F1C"]

    assert restore("latest")[0] == {"withdrawn": [], "granted": [], "commands": []}

    *_, changed, _, last = site.files("segments")
    last.write_bytes(b"corrupt")
    certificates, error = restore("damaged end", "--to", to, "--without-users")
    assert (certificates["withdrawn"], certificates["granted"]) == (commands[:1], commands[-1:])
    assert "cannot be listed" in error

    changed.write_bytes(b"corrupt")
    unknown, error = restore("damaged users", "--to", to)
    assert unknown is None
    assert "cannot be listed" in error


def administered_by(name, number, role):
    user = User(name=name, number=number, roles=[role])
    return BackupUsers(enabled=True, users=[user], roles=[Role(name=role, capabilities=["users"])])


async def test_commands_that_change_administrators_work_in_the_printed_order(tmp_path, capsys):
    states = [
        BackupUsers(),
        administered_by("ann", 1, "first"),
        administered_by("CORP\\dave", 2, "second"),
        administered_by("CORP\\dave", 3, "third"),  # removed and added again
    ]
    authority = Authority(tmp_path / "certificates")
    own = authority.node("n1")
    options = {"tls_certificate": own.certificate, "tls_key": own.key, "tls_ca": own.ca}
    user = authority.user("ann")
    async with local_node(tmp_path / "n1", **options) as node:
        for old, new in itertools.pairwise(states):
            capsys.readouterr()
            _report_undone(access_changes(old, new, without_users=False))
            for line in capsys.readouterr().err.splitlines():
                if name := line.partition("as the user ")[2].removesuffix(":"):
                    user = authority.user(name)
                elif line.startswith("  "):
                    words = ["--endpoints", node.config.listen, "--tls-ca", user.ca]
                    words += ["--tls-certificate", user.certificate, "--tls-key", user.key]
                    assert await asyncio.to_thread(run, [*words, *words_of(line)]) == 0, line
            accounts = node.core.manager.directory.catalog.accounts
            (expected,) = new.users
            assert accounts.enabled
            assert list(accounts.users) == [expected.name]
            assert list(accounts.roles) == accounts.users[expected.name].roles == expected.roles


@pytest.mark.parametrize(
    ("is_enabled", "changes"),
    [
        (True, AccessChanges(withdrawn_last=["kvorum auth enable"])),
        (False, AccessChanges(granted=["kvorum auth disable"])),
    ],
)
def test_switching_auth_is_listed(is_enabled, changes):
    old, new = BackupUsers(enabled=not is_enabled), BackupUsers(enabled=is_enabled)
    assert access_changes(old, new, without_users=False) == changes


def test_key_with_a_zero_byte_gets_no_shell_command():
    old = BackupUsers(roles=[Role(name="r", grants=[Grant(key=b"a\0b", read=True)])])
    changes = access_changes(old, BackupUsers(roles=[Role(name="r")]), without_users=False)
    assert changes.withdrawn == [r"# in Python: kv.revoke('r', key=b'a\x00b', read=True)"]
