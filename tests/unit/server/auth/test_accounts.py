"""Commands that change users and roles, their validation, and tokens."""

import pytest

from kvorum_proto.command_pb2 import (
    AddRole,
    AddUser,
    ChangeRole,
    Grant,
    PasswordHash,
    RemoveRole,
    RemoveUser,
    RevokeCertificate,
    SetAuth,
    SetPassword,
    SetTokenKey,
    Submission,
)
from kvorum_proto.credentials.passwords import hash_password, verify_password
from kvorum_server.auth.accounts import REMOVED_USERS_MAX, AccountTable
from kvorum_server.auth.tokens import Identity, InvalidToken, make_token, read_token
from kvorum_server.state_machine import CatalogRejection

PASSWORD = PasswordHash(salt=b"s" * 16, hash=b"h" * 32, cost=1 << 15, block_size=8, parallelism=1)


class Cluster:
    """An account table that is changed by commands, as by log entries."""

    def __init__(self) -> None:
        self.accounts = AccountTable()
        self.index = 0

    def do(self, **command: object) -> None:
        self.index += 1
        try:
            self.accounts.change(Submission(**command), self.index)  # type: ignore[arg-type]
        finally:
            self.accounts.check_invariants()

    def assert_rejected(self, reason: str, **command: object) -> None:
        before = (dict(self.accounts.users), dict(self.accounts.roles), self.accounts.state)
        with pytest.raises(CatalogRejection, match=reason):
            self.do(**command)
        after = (self.accounts.users, self.accounts.roles, self.accounts.state)
        assert before == after, "a rejected command changes nothing"


@pytest.fixture
def cluster() -> Cluster:
    """Return accounts in which ann may manage users and bob may read the prefix a/."""
    cluster = Cluster()
    cluster.do(add_role=AddRole(name="admin"))
    cluster.do(change_role=ChangeRole(name="admin", capabilities_granted=["users"]))
    cluster.do(add_role=AddRole(name="reader"))
    reading = Grant(key=b"a/", range_end=b"a0", read=True)
    cluster.do(change_role=ChangeRole(name="reader", granted=[reading]))
    cluster.do(add_user=AddUser(name="ann", roles=["admin"], password=PASSWORD))
    cluster.do(add_user=AddUser(name="bob", roles=["reader"]))
    return cluster


def test_user_numbers_are_never_reused(cluster: Cluster) -> None:
    cluster.do(remove_user=RemoveUser(name="bob"))
    cluster.do(add_user=AddUser(name="bob"))
    assert [user.number for user in cluster.accounts.users.values()] == [1, 3]


def test_revocation_is_idempotent_normalized_and_reversible(cluster: Cluster) -> None:
    cluster.do(revoke_certificate=RevokeCertificate(serial="a:bc", name="bob"))
    cluster.do(revoke_certificate=RevokeCertificate(serial="0ABC"))
    revoked = cluster.accounts.revoked_certificates
    assert {serial: one.name for serial, one in revoked.items()} == {"0ABC": "bob"}
    for _ in range(2):
        cluster.do(revoke_certificate=RevokeCertificate(serial="abc", undo=True))
    assert not cluster.accounts.revoked_certificates


def test_revocation_beyond_limits_is_rejected(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_server.auth.accounts.REVOKED_MAX", 1)
    cluster.assert_rejected("not a serial number", revoke_certificate=RevokeCertificate())
    long_name = RevokeCertificate(serial="01", name="x" * 257)
    cluster.assert_rejected("at most 256 bytes", revoke_certificate=long_name)
    for _ in range(2):
        cluster.do(revoke_certificate=RevokeCertificate(serial="01"))
    cluster.assert_rejected("revoked already", revoke_certificate=RevokeCertificate(serial="02"))


def test_backup_without_any_user_keeps_revocations() -> None:
    cluster = Cluster()
    cluster.do(revoke_certificate=RevokeCertificate(serial="01"))
    saved = cluster.accounts.to_backup(b"cluster")
    assert saved is not None
    assert list(AccountTable.from_backup(saved).revoked_certificates) == ["01"]


def test_repeated_command_is_idempotent(cluster: Cluster) -> None:
    cluster.do(add_user=AddUser(name="bob", roles=["reader"]))
    cluster.do(add_role=AddRole(name="reader"))
    assert cluster.accounts.roles["reader"].grants
    cluster.assert_rejected("user 'bob' already exists", add_user=AddUser(name="bob"))


@pytest.mark.parametrize("name", ["", " ann", "a\nb", "x" * 65])
def test_invalid_names_are_rejected(cluster: Cluster, name: str) -> None:
    cluster.assert_rejected("not a valid user name", add_user=AddUser(name=name))
    cluster.assert_rejected("not a valid role name", add_role=AddRole(name=name))


def test_last_user_administrator_cannot_be_removed(cluster: Cluster) -> None:
    cluster.do(set_auth=SetAuth(enabled=True))
    reason = "would leave no user who can manage users"
    cluster.assert_rejected(reason, remove_user=RemoveUser(name="ann"))
    cluster.assert_rejected(reason, remove_role=RemoveRole(name="admin"))
    cluster.assert_rejected(reason, change_role=ChangeRole(name="admin", users_removed=["ann"]))
    cluster.assert_rejected(
        reason, change_role=ChangeRole(name="admin", capabilities_revoked=["users"])
    )
    cluster.do(change_role=ChangeRole(name="admin", users_added=["bob"], users_removed=["ann"]))
    assert cluster.accounts.users["bob"].roles == ["admin", "reader"]


def test_enabling_auth_requires_user_administrator() -> None:
    cluster = Cluster()
    cluster.do(add_user=AddUser(name="ann"))
    cluster.assert_rejected("no user could manage users", set_auth=SetAuth(enabled=True))


def test_grants_on_one_range_merge_and_can_be_revoked(cluster: Cluster) -> None:
    both = Grant(key=b"a/", range_end=b"a0", read=True, write=True)
    reading = Grant(key=b"a/", range_end=b"a0", read=True)
    writing = Grant(key=b"a/", range_end=b"a0", write=True)
    cluster.do(change_role=ChangeRole(name="reader", granted=[writing]))
    assert cluster.accounts.roles["reader"].grants == [both]
    cluster.do(change_role=ChangeRole(name="reader", revoked=[reading]))
    assert cluster.accounts.roles["reader"].grants == [writing]
    cluster.do(change_role=ChangeRole(name="reader", revoked=[both]))
    assert not cluster.accounts.roles["reader"].grants


@pytest.mark.parametrize(
    ("grant", "reason"),
    [
        (Grant(key=b"a"), "must allow read, write or both"),
        (Grant(read=True), "must specify a key or a range"),
        (Grant(key=b"b", range_end=b"a", read=True), "must be greater than its key"),
    ],
)
def test_empty_grant_is_rejected(cluster: Cluster, grant: Grant, reason: str) -> None:
    cluster.assert_rejected(reason, change_role=ChangeRole(name="reader", granted=[grant]))


def test_unknown_capability_is_rejected(cluster: Cluster) -> None:
    granted = ChangeRole(name="reader", capabilities_granted=["root"])
    cluster.assert_rejected("'root' is not a capability; use one of members", change_role=granted)


def test_removed_role_is_removed_from_users(cluster: Cluster) -> None:
    cluster.do(remove_role=RemoveRole(name="reader"))
    assert not cluster.accounts.users["bob"].roles


@pytest.mark.parametrize("cost", [0, 1 << 10, 1 << 18, (1 << 15) + 1])
def test_invalid_scrypt_cost_is_rejected(cluster: Cluster, cost: int) -> None:
    password = PasswordHash()
    password.CopyFrom(PASSWORD)
    password.cost = cost
    changed = SetPassword(name="ann", password=password)
    cluster.assert_rejected("the scrypt cost of a password", set_password=changed)


def test_password_is_normalized_and_salted() -> None:
    known = hash_password("caf\u00e9")
    assert verify_password("cafe\u0301", known)  # decomposed Unicode form
    assert not verify_password("cafe", known)
    assert hash_password("caf\u00e9") != known


# --- Tokens ---


@pytest.fixture
def guarded(cluster: Cluster) -> Cluster:
    """Return the same accounts with auth enabled."""
    cluster.do(set_token_key=SetTokenKey(key=b"k" * 32))
    cluster.do(set_auth=SetAuth(enabled=True))
    return cluster


def test_token_identifies_user_until_expiry(guarded: Cluster) -> None:
    identity = Identity(1, "ann", 5)
    token = make_token(guarded.accounts, identity, end=1000)
    assert read_token(guarded.accounts, token, 999) == identity
    with pytest.raises(InvalidToken, match="expired"):
        read_token(guarded.accounts, token, 1000)


def test_token_of_removed_user_is_rejected(guarded: Cluster) -> None:
    token = make_token(guarded.accounts, Identity(2, "bob"), end=1000)
    guarded.do(remove_user=RemoveUser(name="bob"))
    guarded.do(add_user=AddUser(name="bob"))
    with pytest.raises(InvalidToken, match="was removed"):
        read_token(guarded.accounts, token, 1)


def test_disabling_auth_invalidates_tokens(guarded: Cluster) -> None:
    token = make_token(guarded.accounts, Identity(1, "ann"), end=1000)
    guarded.do(set_auth=SetAuth(enabled=False))
    guarded.do(set_auth=SetAuth(enabled=True))
    with pytest.raises(InvalidToken):
        read_token(guarded.accounts, token, 1)
    guarded.do(set_token_key=SetTokenKey(key=b"l" * 32))
    with pytest.raises(InvalidToken, match="not issued by this cluster"):
        read_token(guarded.accounts, token, 1)


@pytest.mark.parametrize("token", ["", "x", "é", "A" * 76, "AQ" * 38, "\x00"])
def test_malformed_token_is_rejected(guarded: Cluster, token: str) -> None:
    with pytest.raises(InvalidToken):
        read_token(guarded.accounts, token, 1)


def test_modified_token_is_rejected(guarded: Cluster) -> None:
    token = make_token(guarded.accounts, Identity(1, "ann"), end=1000)
    for position in range(len(token) - 1):  # the last character has unused bits
        other = "A" if token[position] != "A" else "B"
        with pytest.raises(InvalidToken):
            read_token(guarded.accounts, token[:position] + other + token[position + 1 :], 1)


def test_latest_removed_users_keep_their_names() -> None:
    table = AccountTable()
    for number in range(1, REMOVED_USERS_MAX + 2):
        table.change(Submission(add_user=AddUser(name=f"user{number}")), 1)
        table.change(Submission(remove_user=RemoveUser(name=f"user{number}")), 1)
    assert (table.author_name(1), table.author_name(2)) == ("#1", "user2")
    assert table.name_of(2) is None, "the tokens of a removed user stay invalid"
