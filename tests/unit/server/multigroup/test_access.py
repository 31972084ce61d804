"""Authorization of commands, queries and watches on a node."""

import dataclasses

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.auth.tokens import Identity
from kvorum_server.events import (
    PeerConnected,
    PeerDisconnected,
    Proposed,
    WatchesRequested,
)
from kvorum_server.kv.rows import encoded_owner
from kvorum_server.multigroup.access import STALE_MS_MAX
from kvorum_server.placement.catalog import STAMP_MS
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.multigroup.access_setup import (
    ANN,
    BOB,
    CAT,
    GUARDED,
    PREFIX_A_GRANT,
    Guarded,
)
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    GROUP,
    Trio,
    alone,
    encoded,
    get,
    put,
)


@pytest.fixture
def node() -> Guarded:
    return Guarded()


def test_disabled_auth_requires_no_credentials() -> None:
    machine = alone()
    (request,) = machine.propose(put(b"x"))
    machine.settle()
    assert machine.answers[request].put.revision


def test_command_requires_permission(node: Guarded) -> None:
    assert not node.do(put(b"a/x"), BOB).code
    rejection = node.do(put(b"b/x"), BOB)
    assert rejection.code == wire.PERMISSION_DENIED
    assert rejection.message == "none of your roles may write the key 'b/x'"
    assert node.do(put(b"a/x"), CAT).code == wire.PERMISSION_DENIED
    assert node.do(put(b"a/x"), None).code == wire.UNAUTHENTICATED


@pytest.mark.parametrize("stale", [False, True])
def test_query_requires_permission_at_any_consistency(node: Guarded, stale: bool) -> None:
    assert not node.ask(get(b"a/x", stale=stale), BOB).code
    assert node.ask(get(b"b/x", stale=stale), BOB).code == wire.PERMISSION_DENIED
    assert node.ask(get(b"a/x", stale=stale), None).code == wire.UNAUTHENTICATED


def test_member_and_user_changes_require_capability(node: Guarded) -> None:
    removal = {"remove_user": wire.RemoveUser(name="cat")}
    assert node.change(BOB, **removal).code == wire.PERMISSION_DENIED
    assert node.change(None, **removal).code == wire.UNAUTHENTICATED
    add = {"add_member": wire.AddMember(name="n9", address="n9:7400")}
    assert node.change(BOB, **add).code == wire.PERMISSION_DENIED
    members = wire.Query(members=wire.MembersQuery())
    assert node.ask(members, BOB, CATALOG_GROUP).code == wire.PERMISSION_DENIED
    assert not node.ask(members, ANN, CATALOG_GROUP).code
    assert not node.change(ANN, **removal).code


def test_denied_status_request_lists_sufficient_capabilities(node: Guarded) -> None:
    rejection = node.machine.manager.access.check_capability(BOB, "status")
    assert rejection is not None
    assert rejection.message.endswith("the capability status (members and backup include it)")


def test_idle_catalog_persists_time_for_token_expiry() -> None:
    """Tokens expire by a clock that resumes from the timestamp of the last log entry. An idle
    cluster must therefore write entries periodically, or a restart would make expired tokens valid.
    """
    machine = Guarded(dataclasses.replace(GUARDED, tick_ms=1000)).machine
    catalog, access = machine.manager.replicas[CATALOG_GROUP], machine.manager.access
    machine.tick(5)
    token, entries = access.issue(BOB, 800), catalog.applied[0]
    machine.tick(1000)
    # `kvorum-server token` also computes expiry times from the stored timestamp.
    assert catalog.log_time - catalog.machine.status().log_time <= STAMP_MS
    assert catalog.applied[0] - entries < 10
    machine.start()
    machine.tick(machine.config.election_ticks_max + 1)
    rejection = machine.manager.access.identify("", token)
    assert isinstance(rejection, wire.Error)
    assert "expired" in rejection.message


def test_renewed_token_survives_a_restart_and_expires_when_unused() -> None:
    machine = Guarded(dataclasses.replace(GUARDED, tick_ms=1000)).machine
    machine.tick(10)
    access = machine.manager.access
    renewable, fixed = access.issue(BOB, 200, is_renewable=True), access.issue(BOB, 200)

    def use_both() -> list[wire.TokenRenewal]:
        for token in (renewable, fixed):
            caller = RemoteCaller("127.0.0.1:1", token=token)
            assert CallGuard(access, lambda **_: None).authorize("Store/Get", caller) is None
        return access.take_renewals(200)

    assert use_both() == []
    machine.tick(150)
    (renewal,) = use_both()
    machine.manager.renew_tokens([renewal, wire.TokenRenewal(claims=renewal.claims, end=1)])
    machine.tick(10)
    machine.start()
    machine.tick(120)
    access, catalog = machine.manager.access, machine.manager.directory.catalog
    assert access.identify("", renewable) == BOB
    assert isinstance(access.identify("", fixed), wire.Error)
    machine.tick(400)
    assert isinstance(access.identify("", renewable), wire.Error)
    assert not catalog.accounts.token_ends
    catalog.check_invariants()


def test_client_cannot_renew_tokens(node: Guarded) -> None:
    assert node.change(renew_tokens={"renewals": [{"claims": b"c", "end": 1 << 60}]}).code


def test_catalog_without_users_writes_no_timestamps() -> None:
    machine = alone(dataclasses.replace(GUARDED, tick_ms=1000))
    machine.tick(20)
    catalog = machine.manager.replicas[CATALOG_GROUP]
    assert catalog.machine.maintenance(catalog.log_time + 10 * STAMP_MS) == []


def test_client_cannot_set_token_key(node: Guarded) -> None:
    assert node.change(set_token_key=wire.SetTokenKey(key=b"k" * 32)).code


def test_recreated_user_has_new_identity(node: Guarded) -> None:
    node.change(remove_user=wire.RemoveUser(name="bob"))
    assert node.do(put(b"a/x"), BOB).code == wire.UNAUTHENTICATED
    node.change(add_user=wire.AddUser(name="bob", roles=["team-a"]))
    assert node.do(put(b"a/x"), BOB).code == wire.UNAUTHENTICATED
    assert not node.do(put(b"a/x"), Identity(4, "bob")).code


def test_password_change_invalidates_password_logins(node: Guarded) -> None:
    by_password = Identity(2, "bob", node.machine.manager.access.user("bob").password_version)  # type: ignore[union-attr]
    assert not node.do(put(b"a/x"), by_password).code
    node.change(set_password=wire.SetPassword(name="bob"))
    assert node.do(put(b"a/x"), by_password).code == wire.UNAUTHENTICATED
    assert not node.do(put(b"a/x"), BOB).code, "certificate logins stay valid"


def test_enabling_auth_without_tls_is_rejected() -> None:
    machine = alone()
    (request,) = machine.request()
    enable = wire.Submission(set_auth=wire.SetAuth(enabled=True))
    machine.tick(10)
    machine.turn(Proposed(CLIENT, CATALOG_GROUP, (request,), encoded(enable)))
    assert "nodes need TLS" in machine.error(request).message


def test_enabling_auth_with_unreachable_node_is_rejected() -> None:
    cluster = Trio(GUARDED)
    leader, _, away = cluster.machines
    cluster.elect(leader)
    cluster.tick(20)
    leader.turn(PeerDisconnected(away.identity))
    command = wire.Submission(set_auth=wire.SetAuth(enabled=True))
    (request,) = leader.request()
    leader.turn(Proposed(CLIENT, CATALOG_GROUP, (request,), encoded(command)))
    cluster.settle()
    assert "n3 cannot be reached" in leader.error(request).message


def test_enabling_auth_with_a_follower_that_accepts_plaintext_is_rejected() -> None:
    cluster = Trio(GUARDED)
    leader, _, follower = cluster.machines
    cluster.elect(leader)
    cluster.tick(20)
    leader.turn(PeerConnected(follower.identity, accepts_plaintext=True))
    command = wire.Submission(set_auth=wire.SetAuth(enabled=True))
    (request,) = leader.request()
    leader.turn(Proposed(CLIENT, CATALOG_GROUP, (request,), encoded(command)))
    cluster.settle()
    assert "n3 still accepts connections without TLS" in leader.error(request).message


# --- Watches ---


def watch(node: Guarded, number: int, key: bytes, range_end: bytes, caller: Identity) -> None:
    created = WatchCreate(watch=number, group=GROUP, key=key, range_end=range_end)
    effects = node.machine.turn(WatchesRequested(CLIENT, (created,), identity=caller))
    node.ended = [end for watched in effects.watched for end in watched.ended]  # type: ignore[attr-defined]


def test_watch_requires_read_permission_for_whole_range(node: Guarded) -> None:
    watch(node, 1, b"a/x", b"\x00", BOB)
    assert [(number, error.code) for number, error in node.ended] == [(1, wire.PERMISSION_DENIED)]  # type: ignore[attr-defined]
    watch(node, 2, b"a/", b"a0", BOB)
    assert not node.ended  # type: ignore[attr-defined]


def test_watch_ends_when_permission_is_revoked(node: Guarded) -> None:
    watch(node, 1, b"a/", b"a0", BOB)
    ended: list[tuple[int, wire.Error]] = []
    machine, turn_host = node.machine, node.machine.turn_host

    def turn(events: object) -> object:
        effects = turn_host(events)  # type: ignore[arg-type]
        ended.extend(end for watched in effects.watched for end in watched.ended)
        return effects

    machine.turn_host = turn  # type: ignore[assignment, method-assign]
    node.change_role("admin", users_added=["cat"])
    assert not ended
    node.change_role("team-a", revoked=[PREFIX_A_GRANT])
    assert [(number, error.code) for number, error in ended] == [(1, wire.PERMISSION_DENIED)]


# --- Ownership of sessions, leases and request IDs ---


def open_session(node: Guarded, caller: Identity) -> int:
    opened = node.answer(wire.Submission(session_open=wire.SessionOpen()), caller)
    return opened.session_open.session


def test_session_is_usable_by_owner_only(node: Guarded) -> None:
    session = open_session(node, ANN)
    command = put(b"a/x")
    command.put.previous = True
    command.session, command.sequence, command.acknowledged_below = session, 1, 1
    assert node.answer(command, ANN).HasField("put")
    assert node.do(command, BOB).code == wire.SESSION_EXPIRED
    closing = wire.Submission(session_close=wire.SessionClose(session=session))
    assert not node.do(closing, BOB).code
    assert node.answer(command, ANN).HasField("put"), (
        "another user must not be able to close the session"
    )


@pytest.mark.parametrize("restarted", [False, True])
def test_state_created_before_auth_belongs_to_first_user(restarted: bool) -> None:
    harness = Harness()
    harness.level = FEATURE_LEVEL
    session = harness.open_session()
    lease = harness.do(wire.Submission(lease_grant=wire.LeaseGrant(ttl_ms=60_000)))
    renewal = wire.Submission(
        lease_keep_alive=wire.LeaseKeepAlive(leases=[lease.lease_grant.lease])
    )
    in_session, with_id = put(b"a"), put(b"b")
    in_session.session, in_session.sequence = session, 1
    with_id.request.id, with_id.request.digest = b"once", b"d" * 16
    commands = (in_session, with_id, renewal)
    before = [harness.do(command) for command in commands]
    if restarted:
        harness.restart()
    for user in (ANN.number, BOB.number, ANN.number):
        for command in commands:
            command.principal = user
        after = [harness.do(command) for command in commands]
        if user == ANN.number:
            assert after == before, "a retry gets the same response"
        else:
            assert after[0].error.code == wire.SESSION_EXPIRED
            assert list(after[2].lease_keep_alive.ttl_ms) == [0]
        if restarted:
            harness.restart()


def test_client_supplied_principal_is_ignored(node: Guarded) -> None:
    session = open_session(node, ANN)
    command = put(b"a/x")
    command.session, command.sequence, command.principal = session, 1, ANN.number
    assert node.do(command, BOB).code == wire.SESSION_EXPIRED


def test_lease_is_usable_by_owner_only(node: Guarded) -> None:
    lease = node.answer(
        wire.Submission(lease_grant=wire.LeaseGrant(ttl_ms=60_000)), ANN
    ).lease_grant.lease
    attach = put(b"a/x")
    attach.put.lease = lease
    assert node.do(attach, BOB).code == wire.LEASE_NOT_FOUND
    renewal = wire.Submission(lease_keep_alive=wire.LeaseKeepAlive(leases=[lease]))
    assert list(node.answer(renewal, BOB).lease_keep_alive.ttl_ms) == [0]
    assert list(node.answer(renewal, ANN).lease_keep_alive.ttl_ms) == [60_000]
    revoke = wire.Submission(lease_revoke=wire.LeaseRevoke(lease=lease))
    assert node.do(revoke, BOB).code == wire.LEASE_NOT_FOUND
    assert not node.do(revoke, ANN).code


def test_lease_is_not_renewed_without_permission_for_its_keys(node: Guarded) -> None:
    leases = [
        node.answer(
            wire.Submission(lease_grant=wire.LeaseGrant(ttl_ms=60_000)), BOB
        ).lease_grant.lease
        for _ in range(2)
    ]
    attach = put(b"a/x")
    attach.put.lease = leases[0]
    assert not node.do(attach, BOB).code
    renewal = wire.Submission(lease_keep_alive=wire.LeaseKeepAlive(leases=leases))
    assert list(node.answer(renewal, BOB).lease_keep_alive.ttl_ms) == [60_000, 60_000]
    in_txn = wire.Submission()
    in_txn.txn.success.add().txn.success.add().lease_keep_alive.leases.extend(leases)
    assert not node.do(in_txn, BOB).code
    node.change_role("team-a", revoked=[PREFIX_A_GRANT], granted=[wire.Grant(key=b"b", write=True)])
    assert list(node.answer(renewal, BOB).lease_keep_alive.ttl_ms) == [0, 60_000]
    assert node.do(in_txn, BOB).code == wire.PERMISSION_DENIED


def test_lease_grant_requires_some_write_permission(node: Guarded) -> None:
    assert node.do(wire.Submission(lease_grant=wire.LeaseGrant(ttl_ms=1000)), CAT).code


def test_user_with_full_write_access_can_revoke_any_lease(node: Guarded) -> None:
    granted = node.answer(wire.Submission(lease_grant=wire.LeaseGrant(ttl_ms=60_000)), BOB)
    lease = granted.lease_grant.lease
    revoke = wire.Submission(lease_revoke=wire.LeaseRevoke(lease=lease))
    assert not node.do(revoke, ANN).code


def test_request_id_is_deduplicated_after_auth_is_disabled(node: Guarded) -> None:
    command = put(b"a/x")
    command.request.id, command.request.digest = b"once", b"d" * 16
    first = node.answer(command, BOB).put.revision
    assert not node.change(set_auth=wire.SetAuth(enabled=False)).code
    assert node.answer(command, None).put.revision == first
    command.request.digest = b"e" * 16
    assert node.answer(command, None).put.revision == first + 1, (
        "a different digest is a different request"
    )


def test_request_ids_are_scoped_per_user(node: Guarded) -> None:
    command = put(b"a/x")
    command.request.id, command.request.digest = b"once", b"d" * 16
    first = node.answer(command, ANN).put.revision
    assert node.answer(command, ANN).put.revision == first
    assert node.answer(command, BOB).put.revision > first
    command.request.id += encoded_owner(ANN.number)
    assert node.answer(command, BOB).put.revision > first + 1, (
        "IDs of different users must not collide"
    )


# --- Without a catalog leader ---


def test_node_with_stale_catalog_rejects_requests(node: Guarded) -> None:
    access, machine = node.machine.manager.access, node.machine
    later = machine.now + STALE_MS_MAX
    catalog = machine.manager.replicas.pop(CATALOG_GROUP)
    access.tick(later)
    machine.manager.replicas[CATALOG_GROUP] = catalog
    assert access.check_capability(ANN, "members") is None
    access._now = later + 1
    rejection = access.check_capability(ANN, "members")
    assert rejection is not None
    assert rejection.code == wire.UNAVAILABLE
    assert access.check_capability(ANN, "status") is None, (
        "status must stay available for diagnosis"
    )
    assert access.check_capability(BOB, "status") is not None


def test_node_with_lost_catalog_state_rejects_all_users(node: Guarded) -> None:
    node.machine.manager.replicas[CATALOG_GROUP].consensus.lose_state()
    for caller in (None, CAT, ANN):
        assert node.do(put(b"a/x"), caller).code == wire.UNAVAILABLE
        rejection = node.machine.manager.access.check_capability(caller, "status")
        assert rejection is not None
        assert rejection.code == wire.UNAVAILABLE
