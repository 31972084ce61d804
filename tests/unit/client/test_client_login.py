"""Tests for client login: connections share one token, which is replaced when it is rejected."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from kvorum import InvalidRequest
from kvorum._cluster import users
from kvorum._io import login as module
from kvorum._io.channel import UNAUTHENTICATED
from kvorum._io.login import LoggedIn, Login, login_of
from kvorum_proto.auth_pb2 import LoginRequest, LoginResponse, WhoAmIResponse
from kvorum_proto.credentials.user_claim import claim_of
from kvorum_proto.net.tls import TLS_REQUIRED
from kvorum_proto.wire.stream import StreamBroken


class Node:
    """A node that issues a new token for each login and accepts only the latest."""

    def __init__(self) -> None:
        self.logins = 0
        self.seconds = 3600
        self.password = "correct horse"
        self.is_auth_enabled = True

    async def dial(self, address: str, method: str, token: str = "") -> FakeStream:
        assert address == "n1:7400"
        return FakeStream(self, method, token)


class FakeStream:
    """A stream to a `Node`."""

    def __init__(self, node: Node, method: str, token: str) -> None:
        self.node, self.method, self.token = node, method, token
        self.request = b""

    async def write(self, frame: bytes) -> None:
        self.request = frame

    async def read(self) -> bytes:
        node = self.node
        if self.method == "Auth/WhoAmI":
            return WhoAmIResponse(auth_enabled=node.is_auth_enabled).SerializeToString()
        if self.method == "Auth/Login":
            if LoginRequest.FromString(self.request).password != node.password:
                raise StreamBroken("no user of this name has this password", UNAUTHENTICATED)
            node.logins += 1
            return LoginResponse(token=f"t{node.logins}", seconds=node.seconds).SerializeToString()
        if self.token != f"t{node.logins}":
            raise StreamBroken("the token has expired: log in again", UNAUTHENTICATED)
        return b"hello"

    async def close(self) -> None:
        self.request = b""


async def connect(node: Node, login: Login) -> bytes | None:
    token = await login.token("n1:7400", node.dial)
    stream = await node.dial("n1:7400", "KV/Session", token)
    return await LoggedIn(stream, partial(login.discard_token, token)).read()


async def test_all_connections_share_a_login() -> None:
    node, login = Node(), Login("ann", "correct horse")
    assert [await connect(node, login) for _ in range(3)] == [b"hello"] * 3
    assert node.logins == 1


async def test_invalidated_token_breaks_one_stream_then_is_replaced() -> None:
    node, login = Node(), Login("ann", "correct horse")
    await connect(node, login)
    node.logins += 1  # simulate a change of the token signing key
    with pytest.raises(StreamBroken) as broken:
        await connect(node, login)
    assert broken.value.status == "", "the error must be retryable"
    assert await connect(node, login) == b"hello"


async def test_login_after_a_rejected_token_renews_the_open_streams() -> None:
    node, login = Node(), Login("ann", "correct horse")
    await connect(node, login)
    assert login.renewed_token == ""
    login.discard_token("t1")
    await connect(node, login)
    assert login.renewed_token == "t2"


async def test_token_rejected_before_the_first_write_is_replaced() -> None:
    class Rejected(FakeStream):
        async def write(self, frame: bytes) -> None:
            await self.read()

    node, login = Node(), Login("ann", "correct horse")
    token = await login.token("n1:7400", node.dial)
    node.logins += 1
    stream = LoggedIn(Rejected(node, "KV/Session", token), partial(login.discard_token, token))
    with pytest.raises(StreamBroken) as broken:
        await stream.write(b"hello")
    assert broken.value.status == "", "the error must be retryable"
    assert await connect(node, login) == b"hello"


async def test_reconnect_with_a_valid_token_does_not_log_in(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hours = [0.0]
    monkeypatch.setattr(module, "boot_time", lambda: 3600 * hours[0])
    node, login = Node(), Login("ann", "correct horse")
    await connect(node, login)
    hours[0] = 0.75
    assert await connect(node, login) == b"hello"
    assert node.logins == 1
    node.password = "another"
    hours[0] = 1.0
    with pytest.raises(StreamBroken, match="has this password"):
        await connect(node, login)


async def test_token_is_renewed_at_a_live_node_until_the_client_closes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "RENEWAL_SECONDS_MIN", 0, raising=False)
    node, login = Node(), Login("ann", "correct horse")
    monkeypatch.setattr(module, "boot_time", lambda: node.logins / 2)
    node.seconds = 1

    async def dial_dead_node(address: str, method: str) -> FakeStream:
        raise StreamBroken("connection refused")

    await connect(node, login)
    assert await login.token("n2:7400", dial_dead_node) == "t1"
    async with asyncio.timeout(10):
        while node.logins < 3:
            await asyncio.sleep(0.01)
    await login.close()
    logins = node.logins
    assert await login.token("n2:7400", dial_dead_node) == f"t{logins}"
    await asyncio.sleep(0.7)
    assert node.logins == logins


async def test_wrong_password_is_not_retried() -> None:
    node, login = Node(), Login("ann", "wrong")
    with pytest.raises(StreamBroken) as broken:
        await connect(node, login)
    assert broken.value.status == UNAUTHENTICATED


async def test_supplied_token_is_used_without_login() -> None:
    node, login = Node(), Login(token="t0")
    assert await connect(node, login) == b"hello"
    node.logins += 1
    with pytest.raises(StreamBroken) as broken:
        await connect(node, login)
    assert broken.value.status == UNAUTHENTICATED


# --- Several nodes ---


class Nodes(Node):
    """A `Node` at many addresses; some address names select a failure mode."""

    def __init__(self) -> None:
        super().__init__()
        self.dialled: list[str] = []

    async def dial(self, address: str, method: str, token: str = "") -> FakeStream:
        self.dialled.append(address)
        if address == "dead":
            raise StreamBroken("refused the connection")
        if address == "strict":
            raise StreamBroken(TLS_REQUIRED, UNAUTHENTICATED)
        if address in ("disabled", "plaintext") and method == "Auth/Login":
            raise StreamBroken("the login was rejected", "FAILED_PRECONDITION")
        self.is_auth_enabled = address != "disabled"
        if address == "hanging":
            await asyncio.Event().wait()
        return FakeStream(self, method, token)

    async def tokens(self, login: Login, *addresses: str) -> list[str]:
        """Request tokens for `addresses` concurrently; return each token or error message."""
        pending = (login.token(address, self.dial) for address in addresses)
        return [str(one) for one in await asyncio.gather(*pending, return_exceptions=True)]


async def test_concurrent_connections_log_in_once() -> None:
    nodes = Nodes()
    assert await nodes.tokens(Login("ann", "correct horse"), "n1", "n2", "n1") == ["t1"] * 3
    assert nodes.dialled == ["n1"]


async def test_wrong_password_is_sent_to_only_one_node() -> None:
    nodes = Nodes()
    reasons = await nodes.tokens(Login("ann", "wrong"), "n1", "n2", "n3")
    assert reasons == ["no user of this name has this password"] * 3
    assert nodes.dialled == ["n1"]


@pytest.mark.parametrize(
    ("first", "reason"), [("dead", "refused the connection"), ("strict", TLS_REQUIRED)]
)
async def test_failing_node_affects_only_its_own_connections(first: str, reason: str) -> None:
    nodes, login = Nodes(), Login("ann", "correct horse")
    assert await nodes.tokens(login, first, "n2", "n3") == [reason, "t1", "t1"]
    assert nodes.logins == 1


async def test_hanging_login_does_not_block_other_connections() -> None:
    nodes, login = Nodes(), Login("ann", "correct horse")
    assert await nodes.tokens(login, "hanging", "n2") == ["t1", "t1"]
    assert nodes.dialled == ["hanging", "n2"]


@pytest.mark.parametrize("logins_max", [1, 3])
async def test_slow_logins_at_one_address_are_limited(
    logins_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "OTHER_LOGIN_SECONDS_MAX", 0)
    nodes, login = Nodes(), Login("ann", "correct horse")
    hanging = (login.token("hanging", nodes.dial, logins_max) for _ in range(5))
    assert await asyncio.gather(*hanging, login.token("n2", nodes.dial)) == ["t1"] * 6
    assert nodes.dialled == ["hanging"] * logins_max + ["n2"]


async def test_claim_is_sent_only_without_a_password_or_with_auth_disabled() -> None:
    login = Login("ann", "correct horse")
    assert await Nodes().tokens(login, "disabled") == [claim_of("ann")]
    assert await Nodes().tokens(login, "plaintext") == ["the login was rejected"]
    assert await Nodes().tokens(Login("ann"), "n1") == [claim_of("ann")]


async def test_token_rejected_on_several_streams_is_retried_on_all() -> None:
    node, login = Node(), Login("ann", "correct horse")
    await connect(node, login)
    assert [login.discard_token("t1") for _ in range(3)] == [True] * 3


async def test_rejected_password_is_read_again_from_its_file(tmp_path: Path) -> None:
    node, file = Node(), tmp_path / "password"
    file.write_text("outdated\n")
    login = login_of("ann", None, None, {}, file)
    assert login is not None
    with pytest.raises(StreamBroken, match="has this password"):
        await connect(node, login)
    file.write_text("correct horse\n")
    assert await connect(node, login) == b"hello"


# --- Credential sources ---


def test_credentials_default_to_environment_variables(tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_bytes("\ufeffcorrect horse\r\n".encode())
    by_file = {"KVORUM_USER": "ann", "KVORUM_PASSWORD_FILE": str(file)}
    found = login_of(None, None, None, by_file)
    assert found is not None
    assert (found.user, found.password) == ("ann", "correct horse")
    by_certificate = login_of(None, None, None, {"KVORUM_USER": "ann", "KVORUM_PASSWORD": ""})
    assert by_certificate is not None
    assert (by_certificate.user, by_certificate.password) == ("ann", None)
    given = login_of("bob", "other", None, by_file)
    assert given is not None
    assert given.user == "bob"


@pytest.mark.parametrize(
    ("credentials", "reason"),
    [
        (("ann", None, "t"), "either a token, or user and password"),
        ((None, "secret", None), "a password requires a user"),
    ],
)
def test_conflicting_credentials_are_rejected(
    credentials: tuple[str | None, str | None, str | None], reason: str
) -> None:
    with pytest.raises(InvalidRequest, match=reason):
        login_of(*credentials, {})


@pytest.mark.parametrize(
    ("variables", "reason"),
    [
        ({"KVORUM_USER": "\udcff", "KVORUM_PASSWORD": "secret"}, "the name of the user has bytes"),
        ({"KVORUM_USER": "ann", "KVORUM_PASSWORD": "\udcff"}, "the password has bytes"),
        ({"KVORUM_TOKEN": "\udcff"}, "the token has characters"),
    ],
)
def test_credentials_with_invalid_unicode_are_rejected(
    variables: dict[str, str], reason: str
) -> None:
    with pytest.raises(InvalidRequest, match=reason):
        login_of(None, None, None, variables)


@pytest.mark.parametrize(
    ("user", "variables", "reason"),
    [
        ("", {}, "user is empty"),
        (None, {"KVORUM_PASSWORD": "secret"}, "KVORUM_PASSWORD is set without a user"),
        (None, {"KVORUM_USER": "", "KVORUM_PASSWORD_FILE": "pw"}, "_FILE is set without a user"),
        (None, {"KVORUM_USER": "ann", "KVORUM_TOKEN": "t"}, "both KVORUM_USER and KVORUM_TOKEN"),
    ],
)
def test_login_with_a_missing_or_ambiguous_user_is_rejected(
    user: str | None, variables: dict[str, str], reason: str
) -> None:
    with pytest.raises(InvalidRequest, match=reason):
        login_of(user, None, None, variables)


def test_login_with_empty_variables_has_no_credentials() -> None:
    names = ("KVORUM_USER", "KVORUM_PASSWORD", "KVORUM_PASSWORD_FILE", "KVORUM_TOKEN")
    assert login_of(None, None, None, dict.fromkeys(names, "")) is None


def test_missing_password_file_is_named_in_error() -> None:
    variables = {"KVORUM_USER": "ann", "KVORUM_PASSWORD_FILE": "/nowhere/password"}
    with pytest.raises(InvalidRequest, match="cannot read /nowhere/password: No such file"):
        login_of(None, None, None, variables)


# --- Grants ---


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("a", "b", None, None, True, True), "a key or a range"),
        ((None, None, None, None, True, False), "permissions must name the keys"),
        (("a", None, None, None, False, False), "must allow read, write or both"),
    ],
)
def test_invalid_grant_is_rejected(arguments: tuple[object, ...], reason: str) -> None:
    with pytest.raises(InvalidRequest, match=reason):
        users._grants(*arguments)  # type: ignore[arg-type]


def test_grant_of_everything_excludes_reserved_keys() -> None:
    (grant,) = users._grants(None, None, None, None, True, False, everything=True)
    assert (grant.key, grant.range_end) == (b"\x01", b"\x00")
