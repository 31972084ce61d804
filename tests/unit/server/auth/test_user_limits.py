"""Per-user limits, the reserve for administrators, and cleanup after a user is removed."""

import contextlib
from dataclasses import replace

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import ServerHello, WatchCreate
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.api.native.client_streams import ClientStreams, TooManyStreams
from kvorum_server.auth.accounts import AccountTable
from kvorum_server.auth.tokens import Identity
from kvorum_server.auth.user_limits import ADMIN_SHARE
from kvorum_server.events import Disconnected, Proposed, WatchesRequested
from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.sessions.owners import Owners
from kvorum_server.multigroup.membership import REPORT_TICKS
from kvorum_server.multigroup.removed_users import COMMANDS_MAX, release_removed_users
from kvorum_server.storage.overlay import Overlay
from kvorum_server.types import Entry, EntryKind
from tests.kit.access import ANONYMOUS_CALLER
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.multigroup.access_setup import ANN, BOB, CAT, GUARDED, Guarded
from tests.unit.server.multigroup.manager_setup import CLIENT, GROUP, encoded, put

DAN = Identity(4, "dan")
YEAR_MS = 31_536_000_000


def node_with(**options: int) -> Guarded:
    """Return a node on which dan has the same permissions as bob."""
    node = Guarded(replace(GUARDED, **options))  # type: ignore[arg-type]
    node.change(add_user=wire.AddUser(name="dan", roles=["team-a"]))
    return node


def open_session(node: Guarded, user: Identity, **fields: wire.UserLimits) -> wire.Result:
    return node.answer(wire.Submission(session_open=wire.SessionOpen(), **fields), user)  # type: ignore[arg-type]


def grant() -> wire.Submission:
    return wire.Submission(lease_grant=wire.LeaseGrant(ttl_ms=YEAR_MS))


def put_with_ttl(key: bytes) -> wire.Put:
    return wire.Put(key=key, value=b"v", ttl_ms=YEAR_MS)


def counts(node: Guarded) -> tuple[int, int]:
    status = node.machine.replica.machine.status()
    return status.sessions, status.leases


# --- Sessions ---


def test_sessions_by_default_one_user_may_take_all() -> None:
    node = node_with(sessions_max=3)
    results = [open_session(node, BOB) for _ in range(4)]
    assert [result.HasField("session_open") for result in results] == [True] * 3 + [False]
    assert "its session limit (sessions_max)" in results[-1].error.message


def test_sessions_at_the_user_limit_are_rejected_for_that_user_only() -> None:
    node = node_with(user_sessions_max=2)
    first, _, third = (open_session(node, BOB) for _ in range(3))
    assert "user_sessions_max" in third.error.message
    assert open_session(node, DAN).HasField("session_open")
    close = wire.SessionClose(session=first.session_open.session)
    node.do(wire.Submission(session_close=close), BOB)
    assert open_session(node, BOB).HasField("session_open")


def test_sessions_at_the_shared_limit_are_opened_for_an_administrator_only() -> None:
    node = node_with(sessions_max=1)
    open_session(node, BOB)
    forged = wire.UserLimits(is_administrator=True)
    assert open_session(node, DAN, limits=forged).error.code == wire.LIMIT_EXCEEDED
    opened = [open_session(node, ANN).HasField("session_open") for _ in range(ADMIN_SHARE + 1)]
    assert opened == [True] * ADMIN_SHARE + [False]


def test_session_of_a_user_without_write_permission_is_not_stored() -> None:
    node = node_with()
    node.change(add_role=wire.AddRole(name="reader"))
    readable = wire.Grant(key=b"a/", range_end=b"a0", read=True)
    node.change_role("reader", granted=[readable], users_added=["cat"])
    node.do(put(b"a/1"), BOB)
    session = open_session(node, CAT).session_open.session
    read = wire.Txn(success=[wire.Operation(range=wire.Range(key=b"a/1"))])
    assert node.answer(wire.Submission(session=session, sequence=1, txn=read), CAT).txn.results
    write = wire.Submission(session=session, sequence=2, put=wire.Put(key=b"a/2"))
    assert "may write the key 'a/2'" in node.do(write, CAT).message
    assert counts(node) == (0, 0)

    node.change_role("team-a", users_added=["cat"])
    assert node.do(write, CAT).code == wire.SESSION_EXPIRED, "a write needs a stored session"
    assert node.machine.manager.replicas[GROUP].machine.status().revision == 2


# --- Leases ---


@pytest.mark.parametrize(
    "command",
    [
        grant(),
        wire.Submission(put=put_with_ttl(b"a/new")),
        wire.Submission(txn=wire.Txn(success=[wire.Operation(put=put_with_ttl(b"a/new"))])),
    ],
    ids=["grant", "put", "txn"],
)
def test_leases_at_the_user_limit_are_rejected_for_that_user_only(command: wire.Submission) -> None:
    node = node_with(user_leases_max=1)
    lease = node.answer(grant(), BOB).lease_grant.lease
    assert "1 leases in the group (user_leases_max)" in node.do(command, BOB).message
    assert not node.do(grant(), DAN).code
    assert not node.do(grant(), ANN).code
    assert not node.do(grant(), ANN).code, "administrators have no limit of their own"
    node.do(wire.Submission(lease_revoke=wire.LeaseRevoke(lease=lease)), BOB)
    assert not node.do(command, BOB).code


def test_put_with_ttl_at_the_user_limit_may_replace_only_its_own_lease() -> None:
    node = node_with(user_leases_max=1)
    own, foreign = (wire.Submission(put=put_with_ttl(key)) for key in (b"a/bob", b"a/dan"))
    node.do(own, BOB)
    node.do(foreign, DAN)
    assert not node.do(own, BOB).code
    assert "user_leases_max" in node.do(foreign, BOB).message
    assert counts(node) == (0, 2)


def test_apply_obeys_the_limit_in_the_entry_and_not_its_own_options() -> None:
    config = replace(GUARDED, user_leases_max=100)
    machine = KvMachine(space=1, overlay=Overlay(MemoryEngine()), config=config, group=GROUP)
    command = grant()
    command.principal, command.limits.leases_max = BOB.number, 1
    machine.apply(Entry(1, 1, EntryKind.COMMANDS, 0, FEATURE_LEVEL, encoded(command, command)))
    assert machine.status().leases == 1


def test_ownerless_lease_without_keys_requires_a_write_permission() -> None:
    node = node_with()
    node.change(set_auth=wire.SetAuth(enabled=False))
    lease = node.answer(grant(), None).lease_grant.lease
    node.change(set_auth=wire.SetAuth(enabled=True))
    renew = wire.Submission(lease_keep_alive=wire.LeaseKeepAlive(leases=[lease]))
    revoke = wire.Submission(lease_revoke=wire.LeaseRevoke(lease=lease))
    denied = node.answer(renew, CAT)
    assert node.do(revoke, CAT).code == wire.PERMISSION_DENIED
    assert list(node.answer(renew, BOB).lease_keep_alive.ttl_ms) == [YEAR_MS]
    assert list(denied.lease_keep_alive.ttl_ms) == [0]


def test_removing_a_user_ends_only_its_sessions_and_leases() -> None:
    node = node_with()
    machine = node.machine
    for user, key in ((BOB, b"a/bob"), (DAN, b"a/dan")):
        open_session(node, user)
        node.do(wire.Submission(put=put_with_ttl(key)), user)
    node.do(put(b"a/permanent"), BOB)
    many = [grant()] * (COMMANDS_MAX + 10)
    machine.turn(Proposed(CLIENT, GROUP, machine.request(len(many)), encoded(*many), identity=BOB))
    machine.tick(2 * REPORT_TICKS)
    assert counts(node) == (2, 2 + len(many))

    node.change(remove_user=wire.RemoveUser(name="bob"))
    machine.tick(4 * REPORT_TICKS)
    assert counts(node) == (1, 1)
    everything = wire.Operation(range=wire.Range(key=b"a/", range_end=b"a0"))
    (found,) = node.answer(wire.Submission(txn=wire.Txn(success=[everything])), ANN).txn.results
    assert [item.key for item in found.range.items] == [b"a/dan", b"a/permanent"]


def test_many_keys_of_a_removed_user_are_deleted_without_pauses() -> None:
    node = node_with()
    machine = node.machine
    for batch in range(6):
        keys = [b"a/%d/%d" % (batch, number) for number in range(COMMANDS_MAX)]
        puts = encoded(*(wire.Submission(put=put_with_ttl(key)) for key in keys))
        machine.turn(Proposed(CLIENT, GROUP, machine.request(len(keys)), puts, identity=BOB))
        machine.tick(1)
    assert counts(node) == (0, 6 * COMMANDS_MAX)
    node.change(remove_user=wire.RemoveUser(name="bob"))
    machine.tick(3 * REPORT_TICKS)
    assert counts(node) == (0, 0)


def test_user_removed_with_keep_leases_loses_only_its_sessions() -> None:
    node = node_with()
    open_session(node, BOB)
    node.do(wire.Submission(put=put_with_ttl(b"a/bob")), BOB)
    query = wire.Query(leases=wire.LeasesQuery(owner=BOB.number))
    assert node.machine.replica.machine.read(query).leases.owned_keys == 1
    node.change(remove_user=wire.RemoveUser(name="bob", keep_leases=True))
    node.machine.tick(4 * REPORT_TICKS)
    assert counts(node) == (0, 1)


def test_leases_of_a_user_that_the_catalog_copy_lacks_yet_are_kept() -> None:
    node = node_with()
    node.do(grant(), DAN)
    before_dan = AccountTable(state=wire.AuthState(last_number=DAN.number - 1))
    release_removed_users(before_dan, [node.machine.replica])
    node.machine.tick(2)
    assert counts(node) == (0, 1)


def test_owner_index_drops_a_user_that_owns_nothing() -> None:
    owners = Owners()
    owners.move(7, 0, BOB.number)
    owners.move(7, BOB.number, DAN.number)
    assert owners.by_user == {DAN.number: {7}}


# --- Watches ---


def watch(node: Guarded, connection: int, user: Identity) -> str:
    """Start a watch on a new connection; return why it was rejected, or an empty string."""
    created = WatchCreate(watch=1, group=GROUP, key=b"a/1")
    effects = node.machine.turn(WatchesRequested(connection, (created,), (), (), user))
    return "".join(error.message for watched in effects.watched for _, error in watched.ended)


def test_watches_count_per_user_across_connections_with_a_reserve_for_administrators() -> None:
    node = node_with(user_watches_max=2, watches_max=3)
    assert watch(node, 1, BOB) == watch(node, 2, BOB) == ""
    assert "user_watches_max" in watch(node, 3, BOB)
    assert watch(node, 4, DAN) == ""
    assert "limit of 3 watches" in watch(node, 5, DAN)
    assert watch(node, 6, ANN) == ""
    node.machine.turn(Disconnected(1), Disconnected(6))
    assert watch(node, 7, BOB) == ""


# --- Connections ---


def streams_of(node: Guarded) -> ClientStreams:
    manager = node.machine.manager
    return ClientStreams(
        config=manager.config, post=lambda _: None, hello=ServerHello, access=manager.access
    )


def connect(streams: ClientStreams, user: Identity, attempts: int) -> list[int]:
    """Try to open `attempts` streams as `user`, and return the IDs of the accepted streams."""
    accepted = []
    for _ in range(attempts):
        number = streams.open(ANONYMOUS_CALLER)
        with contextlib.suppress(TooManyStreams):
            streams.greet(number, user)
            accepted.append(number)
    return accepted


def test_connections_by_default_one_user_may_take_all_but_the_reserve() -> None:
    streams = streams_of(node_with(client_connections_max=20))
    assert len(connect(streams, BOB, 30)) == 20
    assert not connect(streams, DAN, 1)
    assert len(connect(streams, ANN, 30)) == ADMIN_SHARE


def test_connections_of_a_user_without_permissions_take_a_quarter_at_most() -> None:
    streams = streams_of(node_with(client_connections_max=20))
    assert len(connect(streams, CAT, 30)) == 5


def test_connections_at_the_user_limit_are_accepted_again_after_one_closes() -> None:
    streams = streams_of(node_with(user_connections_max=2))
    first, _ = connect(streams, BOB, 3)
    assert connect(streams, DAN, 1)
    streams.close(first)
    assert len(connect(streams, BOB, 3)) == 1
