"""Tests for the delay after failed logins, and for the expiry and invalidation of tokens.

A token contains the user's *password version*, a number that changes with the password.
"""

import asyncio
import dataclasses

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.credentials.passwords import hash_password
from kvorum_proto.kv_pb2 import ClientHello, ServerHello, WatchFrame
from kvorum_proto.levels import MONOTONIC_VERSIONS_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.auth.accounts import AccountTable
from kvorum_server.auth.attempts import FAILURES_MAX
from kvorum_server.auth.tokens import RESCUE, Identity
from kvorum_server.clients.client_streams import WIRE_VERSION, ClientStreams
from kvorum_server.clients.logins import LoginRejected
from kvorum_server.clients.watch_streams import WatchStreams
from kvorum_server.config import Config
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.storage.overlay import Overlay
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status
from kvorum_server.types import CATALOG_GROUP, Entry, EntryKind
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.clients.login_setup import FAR, Node
from tests.unit.server.multigroup.access_setup import ANN, BOB, GUARDED, Guarded

ELSEWHERE = RemoteCaller("10.0.0.8:1", is_encrypted=True)
DELAYED = Status.RESOURCE_EXHAUSTED


@pytest.mark.slow
async def test_concurrent_guesses_are_delayed_even_if_the_password_is_cached() -> None:
    node = Node()
    await node.logins.check("bob", "correct horse", FAR)
    guesses = [*(f"guess {number}" for number in range(100)), "correct horse"]
    rejections = await asyncio.gather(*(node.refusal("bob", guess) for guess in guesses))
    # On a slow machine the delay of one more guess may pass meanwhile.
    assert FAILURES_MAX <= sum(rejection.is_wrong for rejection in rejections) <= FAILURES_MAX + 2
    assert rejections[-1].status is DELAYED
    assert (await node.logins.check("bob", "correct horse", ELSEWHERE)).name == "bob"


@pytest.mark.slow
async def test_abandoned_guesses_count() -> None:
    node = Node()
    await node.logins.check("bob", "correct horse", FAR)
    for number in range(2 * FAILURES_MAX):
        guess = asyncio.create_task(node.logins.check("bob", f"guess {number}", FAR))
        await asyncio.sleep(0)
        guess.cancel()
    assert (await node.refusal("bob", "correct horse")).status is DELAYED


async def test_concurrent_logins_with_the_right_password_all_succeed() -> None:
    node = Node()
    logins = (node.logins.check("bob", "correct horse", FAR) for _ in range(100))
    assert {identity.name for identity in await asyncio.gather(*logins)} == {"bob"}


@pytest.mark.parametrize("identity", [BOB, RESCUE], ids=["user", "rescue"])
def test_stream_ends_when_its_token_expires(identity: Identity) -> None:
    machine = Guarded(dataclasses.replace(GUARDED, tick_ms=1000)).machine
    machine.tick(5)
    access = machine.manager.access
    streams = ClientStreams(config=GUARDED, post=lambda _: None, hello=ServerHello, access=access)
    short, long = (
        WatchStreams(streams).open(dataclasses.replace(FAR, token=access.issue(identity, seconds)))
        for seconds in (10, 20)
    )
    for stream in (short, long):
        stream.receive(WatchFrame(hello=ClientHello(wire_version=WIRE_VERSION)).SerializeToString())
    closed = []
    for ticks in (8, 4, 10):
        machine.tick(ticks)
        streams.expire_tokens()
        closed.append((short.is_closed, long.is_closed))
    assert closed == [(False, False), (True, False), (True, True)]
    assert short.identity is None


def restored(version: int) -> AccountTable:
    accounts = AccountTable({"dan": wire.User(name="dan", number=1, password_version=version)})
    accounts.state = wire.AuthState(token_key=b"key", last_number=1)
    return accounts


CHANGE = wire.Submission(set_password=wire.SetPassword(name="dan"))


def test_password_version_rises_after_a_restore() -> None:
    accounts, versions = restored(7), []
    for index in (6, 7, 8, 20):
        accounts.change(CHANGE, index, level=MONOTONIC_VERSIONS_LEVEL)
        versions.append(accounts.users["dan"].password_version)
    assert versions == [8, 9, 10, 20]


class GuardedAtLevel4(Guarded):
    def change(self, caller: Identity | None = ANN, **command: object) -> wire.Error:
        if "raise_level" in command:
            command = {"raise_level": wire.RaiseLevel(level=4)}
        return super().change(caller, **command)


def test_key_rotation_below_level_5_is_rejected() -> None:
    error = GuardedAtLevel4().change(rotate_token_key=wire.RotateTokenKey())
    assert "requires feature level 5" in error.message


async def test_reused_password_version_at_level_4_invalidates_old_credentials() -> None:
    node = Node(GuardedAtLevel4())
    guarded, access = node.guarded, node.guarded.machine.manager.access
    # As after a restore: the version is the index of an entry that is still to come.
    user = access.user("bob")
    assert user is not None
    replica = guarded.machine.manager.replicas[CATALOG_GROUP]
    assert isinstance(replica.machine, CatalogMachine)
    version = user.password_version = replica.applied[0] + 1
    replica.machine._write_users(AccountTable(), replica.machine.accounts)
    caller = await node.logins.caller("bob", "correct horse", FAR)
    guarded.change(set_password=wire.SetPassword(name="bob", password=hash_password("new")))
    guarded.machine.tick(10)
    user = access.user("bob")
    assert user is not None
    assert user.password_version == version
    assert node.guard.authorize("KV/Session", caller) is not None
    with pytest.raises(LoginRejected, match="has this password"):
        await node.logins.check("bob", "correct horse", FAR)


def test_password_version_that_falls_at_level_4_replaces_the_key() -> None:
    """At feature level 4, a password change in a restored cluster can lower the password version.
    The version could later repeat and make old tokens valid, so the token signing key is replaced.
    """
    guarded = GuardedAtLevel4()
    guarded.machine.tick(10)
    catalog = guarded.machine.manager.replicas[CATALOG_GROUP].machine
    assert isinstance(catalog, CatalogMachine)
    catalog.accounts.users["bob"].password_version = 1000
    catalog._write_users(AccountTable(), catalog.accounts)
    for is_replaced in (True, False):
        key = catalog.accounts.state.token_key
        guarded.change(set_password=wire.SetPassword(name="bob"))
        guarded.machine.tick(10)
        assert (catalog.accounts.state.token_key != key) == is_replaced


def test_key_replacement_that_is_pending_at_level_4_survives_a_restart() -> None:
    users = BackupUsers(users=[wire.User(name="dan", number=1, password_version=50)], last_number=1)
    bootstrap, overlay = Bootstrap(users=users, level=4), Overlay(MemoryEngine())
    new_key = wire.Submission(set_token_key=wire.SetTokenKey(key=b"k" * 32))
    level = wire.Submission(raise_level=wire.RaiseLevel(level=4))

    def start() -> CatalogMachine:
        return CatalogMachine(space=1, overlay=overlay, config=Config(), bootstrap=bootstrap)

    pending = []
    for index, command in enumerate((level, new_key, CHANGE, new_key), 1):
        start().apply(Entry(index, 1, EntryKind.COMMANDS, 0, 4, b""), [command])
        pending.append(start().needs_token_key)
    assert pending[1:] == [False, True, False]
