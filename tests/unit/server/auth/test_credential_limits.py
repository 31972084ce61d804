"""Tests for the delay after failed logins, and for the expiry and invalidation of tokens.

A token contains the user's *password version*, a number that changes with the password.
"""

import asyncio
import dataclasses

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import ClientHello, ServerHello, WatchFrame
from kvorum_server.api.native.client_streams import WIRE_VERSION, ClientStreams
from kvorum_server.api.native.watch_streams import WatchStreams
from kvorum_server.auth.accounts import AccountTable
from kvorum_server.auth.attempts import FAILURES_MAX
from kvorum_server.auth.tokens import RESCUE, Identity
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status
from tests.unit.server.api.native.login_setup import FAR, Node
from tests.unit.server.multigroup.access_setup import BOB, GUARDED, Guarded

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
        accounts.change(CHANGE, index)
        versions.append(accounts.users["dan"].password_version)
    assert versions == [8, 9, 10, 20]
