"""Tests for the open streams of clients when their tokens or the signing key are replaced."""

import dataclasses

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import ClientHello, ServerHello, WatchedFrame, WatchFrame
from kvorum_server.api.native.client_streams import WIRE_VERSION, ClientStreams
from kvorum_server.api.native.watch_streams import WatchStreams
from kvorum_server.auth.tokens import RESCUE, Identity
from tests.unit.server.api.native.login_setup import FAR
from tests.unit.server.multigroup.access_setup import ANN, GUARDED, Guarded

LIFETIME_SECONDS = 60
NEW_KEY = wire.Submission(set_token_key={"key": b"k" * 32})
NEWER_KEY = wire.Submission(set_token_key={"key": b"l" * 32})
ROTATION = wire.Submission(rotate_token_key={})


class Connected:
    """A node with one open stream, by default with the token of a password login."""

    def __init__(self, seconds=20, identity=None):
        config = dataclasses.replace(
            GUARDED, tick_ms=1000, token_lifetime_ms=1000 * LIFETIME_SECONDS
        )
        self.machine = Guarded(config).machine
        self.machine.tick(5)
        self.access = access = self.machine.manager.access
        self.change(wire.Submission(set_password={"name": "bob"}))
        bob = access.user("bob")
        self.identity = identity or Identity(bob.number, bob.name, bob.password_version)
        self.token = access.issue(self.identity, seconds)
        self.streams = ClientStreams(
            config=config, post=lambda _: None, hello=ServerHello, access=access
        )
        self.stream = WatchStreams(self.streams).open(dataclasses.replace(FAR, token=self.token))
        hello = WatchFrame(hello=ClientHello(wire_version=WIRE_VERSION))
        self.stream.receive(hello.SerializeToString())
        assert not self.hello().token

    def change(self, *commands):
        """Apply `commands` with no tick in between, in which the node would set its own key."""
        catalog = self.machine.manager.directory.catalog
        for command in commands:
            assert catalog._change_users(command, catalog.accounts.version + 1) is None

    def hello(self):
        """Recheck the stream, and return the hello of its next frame."""
        self.stream.revalidate()
        return WatchedFrame.FromString(b"".join(self.stream.frames())).hello

    def is_closed_after(self, seconds):
        self.machine.tick(seconds)
        self.streams.expire_tokens()
        return self.stream.is_closed


@pytest.mark.parametrize("commands", [[NEW_KEY], [NEW_KEY, NEWER_KEY]], ids=["once", "twice"])
def test_open_stream_gets_a_token_with_the_same_user_and_expiry(commands):
    node = Connected(seconds=20)
    end = node.access.token_end(node.token)
    node.change(*commands)
    hello = node.hello()
    assert node.access.identify("", hello.token) == node.identity
    assert (node.access.token_end(hello.token), hello.token_seconds) == (end, 20)
    assert not node.hello().token, "the token is sent once"
    assert isinstance(node.access.identify("", node.token), wire.Error)
    assert [node.is_closed_after(15), node.is_closed_after(10)] == [False, True]


def test_new_token_lasts_at_most_one_lifetime():
    node = Connected(seconds=1_000_000)
    node.change(NEW_KEY)
    assert node.hello().token_seconds == LIFETIME_SECONDS
    assert node.is_closed_after(LIFETIME_SECONDS + 5)


def test_stream_with_a_rescue_token_ends():
    node = Connected(identity=RESCUE)
    node.change(NEW_KEY)
    assert not node.hello().token
    assert node.stream.is_closed


@pytest.mark.parametrize(
    "commands",
    [[ROTATION], [ROTATION, NEW_KEY], [NEW_KEY, ROTATION, NEWER_KEY]],
    ids=["before the new key", "with the new key", "after a removal"],
)
def test_requested_rotation_ends_the_stream(commands):
    node = Connected()
    node.change(*commands)
    assert not node.hello().token
    assert node.stream.is_closed


def test_password_change_ends_the_stream_despite_a_new_key():
    node = Connected()
    node.change(NEW_KEY, wire.Submission(set_password={"name": "bob"}))
    node.hello()
    assert node.stream.is_closed


@pytest.mark.parametrize("kind", ["same user", "other user", "rescue", "retired key", "invalid"])
def test_stream_outlasts_its_token_only_with_a_valid_one_of_its_user(kind):
    node = Connected(seconds=20)
    identity = {"other user": ANN, "rescue": RESCUE}.get(kind, node.identity)
    token = "forged" if kind == "invalid" else node.access.issue(identity, 40)
    if kind == "retired key":
        node.change(NEW_KEY)
    node.stream.receive(WatchFrame(token=token).SerializeToString())
    assert node.stream.identity == node.identity
    closed = [node.is_closed_after(seconds) for seconds in (15, 15, 15)]
    assert closed == [False, kind != "same user", True]
