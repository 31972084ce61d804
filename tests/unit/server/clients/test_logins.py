"""Logins on a node: who gets a token, and what guessing costs."""

import grpc
import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.net.certificate_names import Names
from kvorum_proto.passwords import hash_password
from kvorum_server.auth.attempts import FAILURES_MAX, Attempts
from kvorum_server.auth.authorizer import Authorizer
from kvorum_server.auth.permissions import Permissions
from kvorum_server.clients.logins import LoginRefused, Logins
from kvorum_server.config import Config
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.multigroup.test_access import Guarded

FAR = RemoteCaller("10.0.0.7:52114", is_encrypted=True)


class Node:
    """A node with the users of ``test_access``; bob has a password."""

    def __init__(self, guarded: Guarded | None = None) -> None:
        self.guarded = guarded or Guarded()
        password = wire.SetPassword(name="bob", password=hash_password("correct horse"))
        self.guarded.change(set_password=password)
        self.guarded.machine.tick(10)  # the leader draws what signs tokens
        self.notes: list[tuple[str, str, str]] = []
        access = self.guarded.machine.manager.access
        self.logins, self.guard = Logins(access, self.note), CallGuard(access, self.note)

    def note(
        self, *, user: str, address: str, act: str, about: object, outcome: str, reason: str = ""
    ) -> None:
        assert address
        self.notes.append((user, act, outcome))

    async def refusal(self, name: str, password: str, caller: RemoteCaller = FAR) -> LoginRefused:
        with pytest.raises(LoginRefused) as refused:
            await self.logins.check(name, password, caller)
        return refused.value


async def test_a_password_is_worth_a_token_and_that_the_users_rights() -> None:
    node = Node()
    caller = await node.logins.caller("bob", "correct horse", FAR)
    identity = node.guard.identity(caller)
    assert identity is not None
    assert identity.name == "bob"
    assert node.guard.refuse("KV/Session", caller) is None
    refusal = node.guard.refuse("Cluster/Backup", caller)
    assert refusal is not None
    assert refusal.code == wire.PERMISSION_DENIED
    assert node.notes == [("bob", "login", "done"), ("bob", "Cluster/Backup", "refused")]


async def test_nobody_finds_out_who_there_is() -> None:
    node = Node()
    wrong = await node.refusal("bob", "wrong")
    nobody = await node.refusal("dan", "wrong")
    certified = await node.refusal("ann", "wrong")
    assert str(wrong) == str(nobody) == str(certified)
    assert wrong.status is grpc.StatusCode.UNAUTHENTICATED


async def test_who_guesses_has_to_wait_and_nobody_else() -> None:
    node = Node()
    for _ in range(2):  # the same ones again are no guesses
        for number in range(FAILURES_MAX - 1):
            assert (await node.refusal("bob", f"guess {number}")).is_wrong
    assert (await node.refusal("bob", "last guess")).is_wrong
    assert "too many wrong passwords from 10.0.0.7" in str(await node.refusal("bob", "another"))
    elsewhere = RemoteCaller("10.0.0.8:1", is_encrypted=True)
    assert (await node.logins.check("bob", "correct horse", elsewhere)).name == "bob"


async def test_no_password_travels_in_the_clear() -> None:
    node = Node()
    assert "connect by TLS" in str(
        await node.refusal("bob", "correct horse", RemoteCaller("10.0.0.7:1"))
    )
    assert await node.logins.check("bob", "correct horse", RemoteCaller("127.0.0.1:1"))


def test_a_certificate_is_proof_by_itself() -> None:
    node = Node()
    ann = RemoteCaller("10.0.0.7:1", is_encrypted=True, names=Names(user="ann"))
    assert node.guard.refuse("Cluster/Backup", ann) is None
    dan = RemoteCaller("10.0.0.7:1", is_encrypted=True, names=Names(user="dan"))
    refusal = node.guard.refuse("KV/Session", dan)
    assert refusal is not None
    assert refusal.message == "the certificate names 'dan', which is not a user of this cluster"


def test_nodes_see_how_each_other_are_and_nothing_more() -> None:
    node = Node()
    peer = RemoteCaller("10.0.0.7:1", is_encrypted=True, names=Names(node="n2"))
    assert node.guard.refuse("Cluster/Status", peer) is None
    assert node.guard.refuse("KV/Session", peer) is not None


def test_addresses_are_forgotten_when_there_are_too_many() -> None:
    attempts = Attempts()
    for number in range(10_001):
        for _ in range(FAILURES_MAX):
            attempts.failed(f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}", 0.0)
    assert attempts.pause("10.0.39.16", 0.0), "the last one is there"


def test_a_command_is_logged_for_who_gives_it() -> None:
    judge = Authorizer(Permissions.of([]), 7, 1, lambda _: (), lambda asked, error: None, Config())
    assert judge.signature(wire.Submission(put=wire.Put(key=b"a"))) == 7


async def test_a_key_that_goes_while_a_password_is_checked_is_waited_for() -> None:
    node = Node()
    identity = await node.logins.check("bob", "correct horse", FAR)
    catalog = node.guarded.machine.manager.replicas[CATALOG_GROUP].machine
    assert isinstance(catalog, CatalogMachine)
    catalog.accounts.forget_tokens()
    with pytest.raises(LoginRefused, match="try again") as refused:
        node.logins.issue(identity)
    assert refused.value.status is grpc.StatusCode.UNAVAILABLE
