"""Permission checks, case by case and against a model that enumerates keys."""

from collections.abc import Iterable
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._operations import prefix_end
from kvorum._recipes.recipe import recipe_prefix
from kvorum_proto.command_pb2 import (
    PERMISSION_DENIED,
    Compare,
    Delete,
    DeleteRange,
    Error,
    Get,
    Grant,
    HashState,
    Increment,
    LeaseQuery,
    LeaseRevoke,
    Operation,
    Prepare,
    Put,
    Query,
    Range,
    Role,
    Submission,
    TransactionPart,
    Txn,
    Validate,
)
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_server.auth.permission_checks import (
    authorize_catalog_command,
    authorize_command,
    authorize_query,
    authorize_watch,
)
from kvorum_server.auth.permissions import Permissions
from kvorum_server.auth.subjects import EVERYTHING, subject_of
from kvorum_server.state_machine import CATALOG_COMMANDS
from tests.unit.server.auth.permissions_setup import permissions

UNBOUNDED_END = b"\x00"

LEASE_KEYS = {1: [b"a"], 2: [b"a", b"secret"]}


ALL = Permissions.of(
    [
        Role(grants=[Grant(key=b"\x01", range_end=UNBOUNDED_END, read=True, write=True)]),
        Role(capabilities=["members", "backup", "users", "status"]),
    ]
)
NOTHING = Permissions.of([])


def lease_keys(lease: int) -> Iterable[bytes]:
    return LEASE_KEYS.get(lease, [])


def message_of(error: Error | None) -> str:
    if error is None:
        return ""
    assert error.code == PERMISSION_DENIED
    return error.message


def missing(granted: Permissions, command: Submission) -> str:
    return message_of(authorize_command(granted, command, lease_keys))


def txn(*operations: Operation) -> Submission:
    return Submission(txn=Txn(success=operations))


# --- Permissions ---


def test_adjacent_grants_are_merged() -> None:
    grants = [
        Grant(key=b"c", range_end=b"f", read=True),
        Grant(key=b"a", range_end=b"c", read=True),
        Grant(key=b"b", range_end=b"d", read=True),
        Grant(key=b"f", read=True),
        Grant(key=b"x", range_end=b"a", read=True),
    ]
    granted = Permissions.of([Role(grants=[grant]) for grant in grants])
    assert granted.may_read(b"b", b"d")
    assert granted.may_read(b"a", b"f\x00")
    assert not granted.may_read(b"a", b"g")
    assert not granted.may_read(b"x")
    assert not granted.may_write(b"b")


def test_time_query_requires_read_permission() -> None:
    query = Query(time={"key": recipe_prefix("queue", "q") + b"later/"})
    assert not authorize_query(permissions(read="q"), query, lease_keys)
    assert authorize_query(permissions(write="q"), query, lease_keys)


def test_a_range_without_an_end_needs_a_grant_without_an_end() -> None:
    open_grant = Grant(key=b"b", range_end=UNBOUNDED_END, read=True)
    closed = Permissions.of([Role(grants=[Grant(key=b"b", range_end=b"\xff\xff", read=True)])])
    opened = Permissions.of([Role(grants=[open_grant, Grant(key=b"c", range_end=b"d", read=True)])])
    query = Query(range=Range(key=b"b", range_end=UNBOUNDED_END))
    assert "from 'b' on" in message_of(authorize_query(closed, query, lease_keys))
    assert not authorize_query(opened, query, lease_keys)
    assert opened.may_read(b"\xff\xff\xff")
    assert not opened.may_read(b"a", UNBOUNDED_END)


# --- Subjects ---


@pytest.mark.parametrize(
    ("name", "subject"),
    [
        ("nightly", b"nightly"),
        ("{nightly}", b"nightly"),
        ("team-a/nightly", b"team-a/nightly"),
        ("{user/7}/edit", b"{user/7}/edit"),
        ("team-a/{7}", b"team-a/{7}"),
        ("a{b", b"a{b"),
        ("{a}{b}", b"{a}{b}"),
    ],
)
def test_recipe_is_authorized_by_its_name(name: str, subject: bytes) -> None:
    prefix = recipe_prefix("read_write_lock", name)
    assert subject_of(prefix + b"0001", b"") == (subject, b"")
    assert subject_of(prefix, prefix_end(prefix)) == (subject, b"")


@pytest.mark.parametrize(
    ("key", "range_end"),
    [
        (b"\x00lock\x00{a}\x00", b"\x00lock\x00{a}\x01\x00"),
        (b"\x00lock\x00{a}\x00", b"\x00lock\x00{b}\x00"),
        (b"\x00lock\x00{a}\x00", UNBOUNDED_END),
        (b"\x00lock\x00{a}", b""),
        (b"\x00lock\x00\x00a", b""),
        (b"\x00\x01\x00a\x00", b""),
        (b"\x00", b"b"),
        (b"", b"b"),
        (b"", b""),
    ],
)
def test_range_beyond_one_recipe_requires_access_to_all_keys(key: bytes, range_end: bytes) -> None:
    assert subject_of(key, range_end) == EVERYTHING
    assert ALL.may_read(key, range_end)
    assert not permissions(read="ab").may_read(key, range_end)


# --- Indirect access ---


def test_nested_txn_is_authorized_recursively() -> None:
    inner = Txn(failure=[Operation(put=Put(key=b"secret"))])
    outer = txn(Operation(txn=Txn(failure=[Operation(txn=inner)])))
    assert "write the key 'secret'" in missing(permissions("a", "a"), outer)
    inner = Txn(compares=[Compare(key=b"secret", version=0)])
    assert "read the key 'secret'" in missing(permissions("a", "a"), txn(Operation(txn=inner)))
    assert not missing(ALL, outer)


@pytest.mark.parametrize(
    "operation",
    [
        Operation(put=Put(key=b"a", previous=True)),
        Operation(delete=Delete(key=b"a", previous=True)),
        Operation(delete_range=DeleteRange(key=b"a", range_end=b"a\x00", previous=True)),
        Operation(increment=Increment(key=b"a", by=0)),
    ],
)
def test_write_returning_value_requires_read_permission(operation: Operation) -> None:
    assert "may read" in missing(permissions(write="a"), txn(operation))
    assert not missing(permissions("a", "a"), txn(operation))


def test_non_atomic_range_delete_in_txn_requires_read_permission() -> None:
    granted = permissions(write="a")
    several = DeleteRange(key=b"a", range_end=b"a\x00")
    assert not missing(granted, Submission(delete_range=several))
    assert "may read" in missing(granted, txn(Operation(delete_range=several)))
    several.atomic = True
    assert not missing(granted, txn(Operation(delete_range=several)))


def test_open_ended_watch_requires_permission_for_whole_range() -> None:
    granted = permissions(read="a")
    assert not authorize_watch(granted, WatchCreate(key=b"a"))
    assert authorize_watch(granted, WatchCreate(key=b"a", range_end=UNBOUNDED_END))
    assert authorize_watch(granted, WatchCreate(key=b"a", range_end=b"b"))


def test_lease_query_does_not_reveal_unreadable_keys() -> None:
    granted = permissions(read="a")
    assert not authorize_query(granted, Query(lease=LeaseQuery(lease=1, limit=9)), lease_keys)
    rejection = message_of(
        authorize_query(granted, Query(lease=LeaseQuery(lease=2, limit=9)), lease_keys)
    )
    assert rejection
    assert "secret" not in rejection
    assert not authorize_query(granted, Query(lease=LeaseQuery(lease=2)), lease_keys)


def test_lease_revoke_requires_write_permission_for_all_its_keys() -> None:
    for revoke in (
        Submission(lease_revoke=LeaseRevoke(lease=2)),
        txn(Operation(lease_revoke=LeaseRevoke(lease=2))),
    ):
        rejection = missing(permissions("a", "a"), revoke)
        assert rejection
        assert "secret" not in rejection
        assert not missing(ALL, revoke)
    assert not missing(permissions(write="a"), Submission(lease_revoke=LeaseRevoke(lease=1)))


def test_members_and_maintenance_need_their_capability() -> None:
    add, compact = Submission(), Submission()
    add.add_member.name = "n4"
    compact.compact.revision = 7
    hashing = Submission(hash_state=HashState())
    everything = Submission(prepare=Prepare(part=TransactionPart(everything=True)))
    writer = Permissions(ALL.reads, ALL.writes, frozenset())
    assert "members" in message_of(authorize_catalog_command(writer, add))
    assert missing(writer, hashing) == "none of your roles has the capability members"
    assert "backup" in missing(writer, everything)
    assert "all keys" in missing(permissions("a", "a", "members", "backup"), compact)
    assert not authorize_catalog_command(permissions("", "", "members"), add)
    assert not missing(writer, compact)
    assert not missing(ALL, hashing)
    assert not missing(ALL, everything)


# --- Every oneof field has a rule ---

INTERNAL_COMMANDS = {
    *("confirm", "drop", "finish", "settle", "forget", "skip_revisions", "lease_expire"),
    "adopt_limits",
    *("join_member", "place_group", "report_group", "recover_cluster", "set_token_key"),
    *("record_backup", "renew_tokens"),
}
OPEN_TO_ALL_USERS = {
    *("pre_commit", "recover", "prepare", "decide", "session_open", "session_close"),
    *("lease_keep_alive", "txn"),
    *("lease", "reserve", "validate"),
}
"""Requests that need no permission unless they name keys."""


def arms(message: type[Submission | Operation | Query], oneof: str) -> list[str]:
    return [field.name for field in message.DESCRIPTOR.oneofs_by_name[oneof].fields]


@pytest.mark.parametrize("arm", arms(Submission, "command"))
def test_each_command_has_permission_rule(arm: str) -> None:
    submission = Submission()
    getattr(submission, arm).SetInParent()

    def authorize(granted: Permissions) -> str:
        if arm in CATALOG_COMMANDS:
            return message_of(authorize_catalog_command(granted, submission))
        return missing(granted, submission)

    assert "is not allowed here" not in authorize(ALL), (
        "add a rule for this command to auth/permission_checks.py"
    )
    assert bool(authorize(ALL)) == (arm in INTERNAL_COMMANDS)
    assert bool(authorize(NOTHING)) == (arm not in OPEN_TO_ALL_USERS)


@pytest.mark.parametrize("arm", arms(Operation, "operation"))
def test_each_txn_operation_has_permission_rule(arm: str) -> None:
    operation = Operation()
    getattr(operation, arm).SetInParent()
    assert not missing(ALL, txn(operation)), "add a rule to auth/permission_checks.py"
    assert bool(missing(NOTHING, txn(operation))) == (arm not in OPEN_TO_ALL_USERS)


@pytest.mark.parametrize("arm", arms(Query, "query"))
def test_each_query_has_permission_rule(arm: str) -> None:
    query = Query()
    getattr(query, arm).SetInParent()
    assert not authorize_query(ALL, query, lease_keys), (
        "add a rule for this query to auth/permission_checks.py"
    )
    assert bool(authorize_query(NOTHING, query, lease_keys)) == (arm not in OPEN_TO_ALL_USERS)


def test_empty_or_misrouted_request_is_rejected() -> None:
    add = Submission()
    add.add_member.name = "n4"
    part = TransactionPart(writes=[Operation(lease_revoke=LeaseRevoke(lease=1))])
    assert missing(ALL, Submission())
    assert missing(ALL, add)
    assert missing(ALL, txn(Operation()))
    assert missing(ALL, Submission(prepare=Prepare(part=part)))
    assert authorize_catalog_command(ALL, Submission())
    assert authorize_catalog_command(ALL, Submission(put=Put(key=b"a")))
    assert authorize_query(ALL, Query(), lease_keys)


# --- Against a model ---

NAMES = [b"a", b"b", b"ab"]
PLAIN = sorted(
    word + end
    for length in (1, 2)
    for word in map(bytes, [b"\x01", *product(b"ab", repeat=length)])
    for end in (b"", b"\x00")
)
PREFIXES = {recipe_prefix("lock", name): name for name in NAMES}
RECIPES = [prefix + rest for prefix in PREFIXES for rest in (b"", b"1")]
BETWEEN = [b"\x00", b"\x00lock\x00", *(prefix[:-1] + b"\x01" for prefix in PREFIXES)]
BEYOND = b"\xff"
KEYS = sorted({*PLAIN, *RECIPES, *BETWEEN, BEYOND})
"""Includes every range bound, so a range that contains none of these keys is empty."""

plain_keys = st.sampled_from(PLAIN)
all_keys = st.sampled_from([*PLAIN, *RECIPES])
ranges = st.tuples(
    st.sampled_from([*PLAIN, *RECIPES, *BETWEEN]),
    st.sampled_from([b"", UNBOUNDED_END, *PLAIN, *BETWEEN]),
)


def keys_in(key: bytes, range_end: bytes) -> set[bytes]:
    """Return `key` and all members of KEYS in the range from `key` to `range_end`."""
    return {key} | {
        other
        for other in KEYS
        if range_end and key <= other and (range_end == UNBOUNDED_END or other < range_end)
    }


def names_in(key: bytes, range_end: bytes) -> set[bytes]:
    """Return the names on which a user needs permission to access a key range.

    For ordinary keys, these are the keys themselves. For a range within the internal keys of one
    lock, the result is the lock's name. Any other range with internal keys needs permission on
    everything.
    """
    found = keys_in(key, range_end)
    recipes = {
        next((name for prefix, name in PREFIXES.items() if other.startswith(prefix)), b"")
        for other in found
        if other.startswith(b"\x00")
    }
    if not recipes:
        return found
    if len(recipes) == 1 and b"" not in recipes and len(found) == len(keys_of_recipes(found)):
        return recipes
    return {*PLAIN, BEYOND}


def keys_of_recipes(keys: set[bytes]) -> set[bytes]:
    return {key for key in keys if key.startswith(b"\x00")}


class Model:
    """The explicit sets of keys that a user may read and write."""

    def __init__(self, grants: list[Grant]) -> None:
        self.allowed_keys: dict[str, set[bytes]] = {"read": set(), "write": set()}
        for grant in grants:
            for access, allowed in self.allowed_keys.items():
                if getattr(grant, access):
                    allowed |= granted(grant)

    def allows(self, needed: set[tuple[str, bytes, bytes]]) -> bool:
        return all(names_in(key, end) <= self.allowed_keys[access] for access, key, end in needed)


def granted(grant: Grant) -> set[bytes]:
    if grant.range_end and UNBOUNDED_END != grant.range_end <= grant.key:
        return set()
    return keys_in(grant.key, grant.range_end)


grants = st.builds(
    Grant,
    key=plain_keys,
    range_end=st.sampled_from([b"", UNBOUNDED_END, *PLAIN]),
    read=st.booleans(),
    write=st.booleans(),
)

Needs = set[tuple[str, bytes, bytes]]
Step = tuple[Operation, Needs]


def _put(key: bytes, previous: bool) -> Step:
    needs = {("write", key, b"")} | ({("read", key, b"")} if previous else set())
    return Operation(put=Put(key=key, previous=previous)), needs


def _delete_range(keys: tuple[bytes, bytes], previous: bool, atomic: bool) -> Step:
    needs = {("write", *keys)} | (set() if atomic and not previous else {("read", *keys)})
    message = DeleteRange(key=keys[0], range_end=keys[1], previous=previous, atomic=atomic)
    return Operation(delete_range=message), needs


def _range(keys: tuple[bytes, bytes]) -> Step:
    return Operation(range=Range(key=keys[0], range_end=keys[1])), {("read", *keys)}


def _increment(key: bytes) -> Step:
    return Operation(increment=Increment(key=key)), {("read", key, b""), ("write", key, b"")}


def _txn(compared: list[tuple[bytes, bytes]], then: list[Step], otherwise: list[Step]) -> Step:
    message = Txn(
        compares=[Compare(key=key, range_end=end) for key, end in compared],
        success=[operation for operation, _ in then],
        failure=[operation for operation, _ in otherwise],
    )
    needs: Needs = {("read", key, end) for key, end in compared}
    return Operation(txn=message), needs.union(*(more for _, more in (*then, *otherwise)))


steps: st.SearchStrategy[Step] = st.recursive(
    st.one_of(
        st.builds(_put, all_keys, st.booleans()),
        st.builds(_delete_range, ranges, st.booleans(), st.booleans()),
        st.builds(_range, ranges),
        st.builds(_increment, all_keys),
    ),
    lambda inner: st.builds(
        _txn,
        st.lists(ranges, max_size=1),
        st.lists(inner, max_size=2),
        st.lists(inner, max_size=2),
    ),
    max_leaves=4,
)


@given(st.lists(st.lists(grants, max_size=3), max_size=3), steps)
def test_command_authorization_matches_model(roles: list[list[Grant]], step: Step) -> None:
    granted = Permissions.of([Role(grants=role) for role in roles])
    model = Model([grant for role in roles for grant in role])
    operation, needs = step
    assert (not missing(granted, txn(operation))) == model.allows(needs)


@given(st.lists(grants, max_size=4), ranges)
def test_query_and_watch_authorization_matches_model(
    granted: list[Grant], keys: tuple[bytes, bytes]
) -> None:
    permitted, allowed = (
        Permissions.of([Role(grants=granted)]),
        Model(granted).allows({("read", *keys)}),
    )
    key, end = keys
    scans = TransactionPart()
    scans.scans.add(key=key, range_end=end)
    reading = Query(txn={"failure": [Operation(range=Range(key=key, range_end=end))]})
    assert (not authorize_query(permitted, reading, lease_keys)) == allowed
    assert (
        not authorize_query(permitted, Query(range=Range(key=key, range_end=end)), lease_keys)
    ) == (allowed)
    assert (
        not authorize_query(permitted, Query(validate=Validate(part=scans)), lease_keys)
    ) == allowed
    assert (not authorize_watch(permitted, WatchCreate(key=key, range_end=end))) == allowed
    if not end:
        assert (not authorize_query(permitted, Query(get=Get(key=key)), lease_keys)) == allowed


@given(st.lists(grants, max_size=4), plain_keys)
def test_a_sequential_put_needs_all_keys_that_it_may_write(
    granted: list[Grant], key: bytes
) -> None:
    """A sequential put appends 16 hex digits to `key`, so every such key must be writable."""
    first, last = key + b"0" * 16, key + b"f" * 16
    # Permissions change only where a grant starts or ends, so those keys are a sufficient sample.
    bounds = {bound for one in granted for bound in (one.key, one.range_end, one.key + b"\x00")}
    sample_keys = {first, last, *(bound for bound in bounds if first <= bound <= last)}
    is_allowed = all(
        any(one.write and holds(one, sample_key) for one in granted) for sample_key in sample_keys
    )
    put = Submission(put=Put(key=key, sequential=True))
    assert (not missing(Permissions.of([Role(grants=granted)]), put)) == is_allowed


def holds(grant: Grant, key: bytes) -> bool:
    if not grant.range_end:
        return key == grant.key
    return grant.key <= key and (grant.range_end == UNBOUNDED_END or key < grant.range_end)
