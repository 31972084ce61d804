"""Logins on a node: issuing tokens and throttling password guesses."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.net.certificate_names import Names
from kvorum_server.api.native.logins import LoginRejected
from kvorum_server.auth.attempts import FAILURES_MAX, Attempts
from kvorum_server.auth.authorizer import Authorizer
from kvorum_server.auth.permissions import Permissions
from kvorum_server.config.options import Config
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.api.native.login_setup import FAR, Node


async def test_password_login_grants_user_permissions() -> None:
    node = Node()
    caller = await node.logins.caller("bob", "correct horse", FAR)
    identity = node.guard.identity(caller)
    assert identity is not None
    assert identity.name == "bob"
    assert node.guard.authorize("KV/Session", caller) is None
    rejection = node.guard.authorize("Cluster/Backup", caller)
    assert rejection is not None
    assert rejection.code == wire.PERMISSION_DENIED
    assert node.audit_records == [("bob", "login", "done"), ("bob", "Cluster/Backup", "refused")]


async def test_login_error_does_not_reveal_whether_user_exists() -> None:
    node = Node()
    wrong = await node.refusal("bob", "wrong")
    unknown = await node.refusal("dan", "wrong")
    certified = await node.refusal("ann", "wrong")
    assert str(wrong) == str(unknown) == str(certified)
    assert wrong.status is Status.UNAUTHENTICATED


@pytest.mark.slow
async def test_failed_logins_throttle_only_their_source(monkeypatch: pytest.MonkeyPatch) -> None:
    # Failures expire with time, and a busy machine needs that long to hash the passwords.
    monkeypatch.setattr(
        "kvorum_server.api.native.logins.time", SimpleNamespace(monotonic=lambda: 0.0)
    )
    node = Node()
    for _ in range(2):  # repeated passwords do not count as new guesses
        for number in range(FAILURES_MAX - 1):
            assert (await node.refusal("bob", f"guess {number}")).is_wrong
    assert (await node.refusal("bob", "last guess")).is_wrong
    assert "too many wrong passwords from 10.0.0.7" in str(await node.refusal("bob", "another"))
    elsewhere = RemoteCaller("10.0.0.8:1", is_encrypted=True)
    assert (await node.logins.check("bob", "correct horse", elsewhere)).name == "bob"


async def test_remote_password_login_requires_tls() -> None:
    node = Node()
    assert "connect with TLS" in str(
        await node.refusal("bob", "correct horse", RemoteCaller("10.0.0.7:1"))
    )
    assert await node.logins.check("bob", "correct horse", RemoteCaller("127.0.0.1:1"))


def test_certificate_authenticates_without_password() -> None:
    node = Node()
    ann = RemoteCaller("10.0.0.7:1", is_encrypted=True, names=Names(user="ann"))
    assert node.guard.authorize("Cluster/Backup", ann) is None
    dan = RemoteCaller("10.0.0.7:1", is_encrypted=True, names=Names(user="dan"))
    rejection = node.guard.authorize("KV/Session", dan)
    assert rejection is not None
    assert rejection.message == "the certificate names 'dan', which is not a user of this cluster"


def test_node_certificate_allows_status_but_no_session() -> None:
    node = Node()
    peer = RemoteCaller("10.0.0.7:1", is_encrypted=True, names=Names(node="n2"))
    assert node.guard.authorize("Cluster/Status", peer) is None
    assert node.guard.authorize("KV/Session", peer) is not None


def test_tracked_addresses_are_limited() -> None:
    attempts = Attempts()
    for number in range(10_001):
        for _ in range(FAILURES_MAX):
            attempts.failed(f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}", 0.0)
    assert attempts.wait_seconds("10.0.39.16", 0.0), "the newest address is kept"


def test_command_is_signed_with_its_user() -> None:
    authorizer = Authorizer(
        Permissions.of([]), 7, 1, lambda _: (), lambda request, error: None, Config()
    )
    assert authorizer.user_to_log(wire.Submission(put=wire.Put(key=b"a"))) == 7


async def test_token_key_removed_during_login_is_retryable() -> None:
    node = Node()
    identity = await node.logins.check("bob", "correct horse", FAR)
    catalog = node.guarded.machine.manager.replicas[CATALOG_GROUP].machine
    assert isinstance(catalog, CatalogMachine)
    catalog.accounts.forget_tokens()
    with pytest.raises(LoginRejected, match="try again") as refused:
        node.logins.issue(identity)
    assert refused.value.status is Status.UNAVAILABLE


def test_unlisted_method_or_page_is_denied_even_to_an_administrator() -> None:
    node, ann = Node(), RemoteCaller("10.0.0.7:1", is_encrypted=True, names=Names(user="ann"))
    for method in ("Cluster/Erase", "/debug", "/api/secrets"):
        rejection = node.guard.authorize(method, ann)
        assert rejection is not None
        assert rejection.code == wire.PERMISSION_DENIED


@pytest.mark.parametrize("addresses", [1, 400])
async def test_simultaneous_logins_of_one_user_all_succeed(addresses: int) -> None:
    node = Node()
    hosts = ["10.0.{}.{}:1".format(*divmod(number % addresses, 256)) for number in range(400)]
    callers = [RemoteCaller(host, is_encrypted=True) for host in hosts]
    logins = (node.logins.check("bob", "correct horse", caller) for caller in callers)
    assert {identity.name for identity in await asyncio.gather(*logins)} == {"bob"}
