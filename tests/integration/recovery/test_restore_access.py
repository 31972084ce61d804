"""A restore to a time requires a choice if access was withdrawn later, and applies it."""

import pytest

from kvorum._archive.lookup import time_text
from kvorum_cli.exits import Exit
from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.command_pb2 import User
from kvorum_proto.credentials.access_changes import (
    AccessChanges,
    access_changes,
    with_latest_access,
)
from tests.integration.support.archive import Site
from tests.integration.support.restores import restore, restored_cluster
from tests.kit.cluster import running_cluster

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
    await kv.add_user("bob", roles=["new"], reuse_name=True)


WITHDRAWN = {
    "the password of user ann was changed or removed",
    "the password of user dan was changed or removed",
    "user ann lost the role old",
    "user bob lost the role app",
    "user leaver was removed",
    "role old was removed",
    "role app lost the capability backup",
    "role app lost write access to all keys",
    "certificate 4F1C of 'dan; $(x)' was revoked",
}


async def access_of(kv):
    accounts = await kv.accounts()
    return accounts.users, accounts.roles, accounts.revoked_certificates, accounts.removed_names


async def archive_changes(tmp_path):
    """Return the site, a time before the changes, and the access before and after them."""
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        site = Site(kv, tmp_path / "archive")
        await set_up(kv)
        follower = await site.follower()
        await site.write(follower, "0")
        to = time_text(await site.write(follower, "1"))
        earlier = await access_of(kv)
        await change_access(kv)
        for value in "234":  # the last segments do not repeat the users
            await site.write(follower, value)
        return site, to, {"restored": earlier, "latest": await access_of(kv)}


async def test_restore_after_withdrawn_access_requires_and_applies_a_choice(tmp_path):
    site, to, wanted = await archive_changes(tmp_path)
    for options in (("--data", tmp_path / "new"), ("--dry-run",)):
        refused = restore(site.root, "--to", to, *options)
        assert refused.returncode == Exit.REFUSED
        assert "--access latest" in refused.stderr
        assert "\x1b" not in refused.stderr
        withdrawn, _, granted = refused.stderr.partition("granted later")
        assert {line.strip() for line in withdrawn.splitlines()} > WITHDRAWN
        assert "user ann got the role new" in granted
    assert not (tmp_path / "new").exists()

    for choice, access in wanted.items():
        options = ("--to", to, "--access", choice)
        async with restored_cluster(tmp_path / choice, site.root, *options) as (_, kv):
            assert (await kv.get("k")).value == b"1"
            assert await access_of(kv) == access
    assert restore(site.root, "--data", tmp_path / "end").returncode == 0


async def test_restore_with_unreadable_later_access_requires_a_choice(tmp_path):
    site, to, _ = await archive_changes(tmp_path)

    def attempt(name, *options):
        return restore(site.root, "--to", to, "--data", tmp_path / name, *options)

    without_users = attempt("a", "--without-users").stderr
    assert "certificate 4F1C" in without_users
    assert "leaver" not in without_users

    *_, changed, _, last = site.files("segments")
    last.write_bytes(b"corrupt")
    partial = attempt("b", "--access", "latest")
    assert partial.returncode == 0
    assert "may be missing" in partial.stderr

    changed.write_bytes(b"corrupt")
    for options in ((), ("--access", "latest")):
        assert "are unreadable" in attempt("c", *options).stderr
    assert attempt("c", "--access", "restored").returncode == 0

    site.files("segments")[-2].write_bytes(b"corrupt")  # no readable segment has the changes
    hidden = attempt("d")
    assert hidden.returncode == Exit.REFUSED
    assert "may have been withdrawn" in hidden.stderr


@pytest.mark.parametrize(
    ("is_enabled", "changes"),
    [
        (True, AccessChanges(withdrawn=["auth was enabled"])),
        (False, AccessChanges(granted=["auth was disabled"])),
    ],
)
def test_switching_auth_is_listed(is_enabled, changes):
    old, new = BackupUsers(enabled=not is_enabled), BackupUsers(enabled=is_enabled)
    assert access_changes(old, new, without_users=False) == changes


def test_latest_user_with_the_number_of_an_earlier_owner_gets_a_new_number():
    def users(**numbers):
        members = [User(name=name, number=number) for name, number in numbers.items()]
        return BackupUsers(users=members, last_number=max(numbers.values()))

    result = with_latest_access(users(ann=1, eve=2), users(ann=1, joe=3), users(ann=1, bob=2, cy=3))
    assert {user.name: user.number for user in result.users} == {"ann": 1, "bob": 4, "cy": 5}
    assert (result.last_number, result.kept_owners) == (5, [2, 3])
