"""Authentication at a node that has missed changes of the accounts."""

import asyncio
from collections.abc import Awaitable
from typing import Any

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.credentials.passwords import hash_password
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.net.certificate_names import Names
from kvorum_server.api.native.logins import LoginRejected, Logins
from kvorum_server.auth.tokens import Identity
from kvorum_server.events import Proposed, Queried
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.api.native.login_setup import FAR
from tests.unit.server.multigroup.access_setup import ANN, GUARDED, PREFIX_A_GRANT
from tests.unit.server.multigroup.manager_setup import CLIENT, GROUP, encoded, get, trio

HASH = hash_password("new")


class Isolated:
    """Three nodes with auth enabled. The node ``away`` has just been cut off."""

    def __init__(self) -> None:
        self.cluster = trio(GUARDED)
        self.leader, _, self.away = self.cluster.machines
        self.cluster.tick(20)
        self.change(raise_level={"level": FEATURE_LEVEL})
        self.change(add_role={"name": "admin"})
        self.change(change_role={"name": "admin", "capabilities_granted": ["users"]})
        self.change(add_user={"name": "ann", "roles": ["admin"]})
        self.change(add_user={"name": "bob", "password": HASH})
        self.change(set_auth={"enabled": True})
        self.cluster.tick(20)
        self.cluster.cut_off.add(self.away.identity)
        self.access = self.away.manager.access
        self.logins = Logins(self.access, lambda **_: None)

    def change(self, **command: Any) -> None:
        ids, batch = self.leader.request(), encoded(wire.Submission(**command))
        self.leader.turn(Proposed(CLIENT, CATALOG_GROUP, ids, batch, identity=ANN))
        self.cluster.settle()
        self.cluster.tick()
        assert not self.leader.answers[ids[0]].error.code, self.leader.answers[ids[0]]

    def pass_seconds(self, seconds: int) -> None:
        for _ in range(1000 * seconds // GUARDED.tick_ms):
            if self.cluster.cut_off:
                self.away.tick()
            self.cluster.tick()

    async def reconnect_during(self, login: Awaitable[Any]) -> Any:
        task = asyncio.ensure_future(login)
        await asyncio.sleep(0)
        self.cluster.cut_off.clear()
        self.pass_seconds(2)
        return await task

    def code(self, token: str = "", certificate: str = "", method: str = "Store/Get") -> int:
        caller = RemoteCaller("10.0.0.7:1", True, Names(user=certificate), token=token)
        error = CallGuard(self.access, lambda **_: None).authorize(method, caller)
        return 0 if error is None else error.code


NEW_CREDENTIALS = pytest.mark.parametrize(
    ("command", "name"), [("add_user", "dan"), ("set_password", "ann")]
)


@NEW_CREDENTIALS
async def test_new_password_is_unavailable_until_the_node_returns(command: str, name: str) -> None:
    nodes = Isolated()
    nodes.change(**{command: {"name": name, "password": HASH}})
    nodes.pass_seconds(2)
    with pytest.raises(LoginRejected) as rejected:
        await nodes.logins.check(name, "new", FAR)
    assert rejected.value.status is Status.UNAVAILABLE


@NEW_CREDENTIALS
async def test_new_password_at_a_lagging_node_is_accepted(command: str, name: str) -> None:
    nodes = Isolated()
    nodes.change(**{command: {"name": name, "password": HASH}})
    assert (await nodes.reconnect_during(nodes.logins.check(name, "new", FAR))).name == name
    with pytest.raises(LoginRejected) as rejected:
        await nodes.reconnect_during(nodes.logins.check(name, "wrong", FAR))
    assert rejected.value.is_wrong


@NEW_CREDENTIALS
def test_token_newer_than_the_accounts_is_unavailable(command: str, name: str) -> None:
    nodes = Isolated()
    nodes.change(**{command: {"name": name, "password": HASH}})
    access = nodes.leader.manager.access
    user = access.user(name)
    token = access.issue(Identity(user.number, name, user.password_version), 60)
    assert nodes.code(token) == wire.UNAVAILABLE


def test_unknown_credentials_are_unauthenticated_only_with_a_quorum() -> None:
    nodes = Isolated()
    maybe_renewed = nodes.access.issue(ANN, 0, is_renewable=True)
    for code in (wire.UNAVAILABLE, wire.UNAUTHENTICATED):
        nodes.pass_seconds(2)
        assert nodes.code(maybe_renewed) == code
        assert nodes.code("signed with another key") == code
        assert nodes.code(certificate="dan") == code
        assert nodes.code() == nodes.code(nodes.access.issue(ANN, 0)) == wire.UNAUTHENTICATED
        nodes.cluster.cut_off.clear()


def test_missed_grant_is_unavailable() -> None:
    nodes = Isolated()
    grants = {"granted": [PREFIX_A_GRANT], "capabilities_granted": ["members"]}
    nodes.change(change_role={"name": "admin", **grants})
    nodes.pass_seconds(2)
    assert nodes.code(certificate="ann", method="Cluster/Reclaim") == wire.UNAVAILABLE
    assert nodes.access.check_watch(CLIENT, ANN, WatchCreate(key=b"a/x")).code == wire.UNAVAILABLE
    ids = nodes.away.request()
    nodes.away.turn(Queried(CLIENT, GROUP, ids, (get(b"a/x"),), identity=ANN))
    assert nodes.away.error(ids[0]).code == wire.UNAVAILABLE


async def test_returning_node_issues_tokens_by_the_current_time() -> None:
    nodes = Isolated()
    nodes.pass_seconds(15)
    with pytest.raises(LoginRejected) as rejected:
        await nodes.logins.token("bob", "new", FAR, is_renewable=True)
    assert rejected.value.status is Status.UNAVAILABLE
    assert not nodes.code(await nodes.logins.token("bob", "new", FAR)), "needed for stale reads"
    token = await nodes.reconnect_during(nodes.logins.token("bob", "new", FAR))
    access = nodes.leader.manager.access
    assert access.token_end(token) - access.log_time > GUARDED.token_lifetime_ms - 1000
