"""Tests for how a namespace affects keys, messages and client methods."""

from collections.abc import Iterator

import pytest
from google.protobuf.message import Message

from kvorum import AsyncClient, InvalidRequest
from kvorum._core.call import CommandCall
from kvorum._core.namespace import NAMESPACE_BYTES_MAX, Namespace, NamespacedTable
from kvorum._core.results import PUT
from kvorum._core.routing import RoutingTable
from kvorum._io.namespaced_caller import NamespacedCaller
from kvorum._recipes.recipe import recipe_prefix
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import Partition, PartitionTable, WatchCreate, WatchEvent
from kvorum_proto.wire.tokens import TokenRange
from kvorum_server.auth.subjects import subject_of
from kvorum_server.state_machine import CATALOG_COMMANDS
from tests.kit.cluster import UNREACHABLE

TEAM = Namespace("team-a")


@pytest.mark.parametrize(
    "name", ["", "/a", "a/", "a\0b", "a{b", "a}", "x" * (NAMESPACE_BYTES_MAX + 1)]
)
def test_invalid_namespace_is_rejected(name: str) -> None:
    with pytest.raises(InvalidRequest, match="namespace"):
        AsyncClient("127.0.0.1:9", namespace=name)


def test_open_range_is_limited_to_namespace() -> None:
    start, end = TEAM.range(b"\x01", b"\x00")
    assert start <= b"team-a/x" < end
    assert not start <= b"team-ab/x" < end
    assert not start <= b"team-a" < end
    assert TEAM.range(b"a", b"c") == (b"team-a/a", b"team-a/c")
    assert TEAM.range(b"", b"c") == (b"team-a/", b"team-a/c")
    assert TEAM.key(b"") == b"", "an empty key must stay empty so that it is rejected"


def test_namespace_changes_partition_only_for_untagged_keys() -> None:
    parts = [(number + 1, TokenRange.of_partition(number, 8)) for number in range(8)]
    partitions = [
        Partition(group=group, token_first=part.first, token_last=part.last)
        for group, part in parts
    ]
    message = PartitionTable(version=1, partitions=partitions)
    plain, table = RoutingTable(message), NamespacedTable(TEAM, message)
    for key in (b"a", b"b", b"a{t}b", b"{}x"):
        assert table.group_of(key) == plain.group_of(b"team-a/" + key)
    assert table.group_of(b"a{t}b") == plain.group_of(b"{t}")
    assert table.groups_of_range(b"{t}a", b"{t}b") == (plain.group_of(b"{t}"),)
    recipe = recipe_prefix("lock", "x", TEAM.prefix)
    assert table.group_of(recipe) == plain.group_of(recipe)


@pytest.mark.parametrize("name", ["nightly", "a/b", "a{b", "{user/7}/edit", "{x}"])
def test_recipe_prefix_and_permission_use_full_name(name: str) -> None:
    prefix = recipe_prefix("lock", name, TEAM.prefix)
    assert prefix == recipe_prefix("lock", f"team-a/{name}")
    assert subject_of(prefix, b"") == (b"team-a/" + name.encode(), b"")


@pytest.mark.parametrize("name", ["a}b", "{}", "}", ""])
def test_ambiguous_recipe_name_is_rejected(name: str) -> None:
    with pytest.raises(InvalidRequest):
        recipe_prefix("lock", name, TEAM.prefix)


# --- Coverage of all messages ---

KEYS = {"key", "keys", "range_end", "next_key"}
"""The names of the protocol fields that hold keys."""
DEPTH_MAX = 4


def arms(message: type[Message] | Message, oneof: str) -> list[str]:
    return [field.name for field in message.DESCRIPTOR.oneofs_by_name[oneof].fields]


def fill(message: Message, key: bytes, arm: str = "", depth: int = 0) -> None:
    """Set every key field in `message` to `key`, adding one list element of each kind."""
    for field in message.DESCRIPTOR.fields:
        if field.full_name.endswith("RaiseLimits.limits"):  # a map without keys of the store
            continue
        if field.full_name.endswith(("JobOptions.key", "AddJobs.keys")):  # names within a queue
            continue
        if field.full_name.endswith("ClaimResult.key"):  # a recipe's name has the namespace
            continue
        if field.containing_oneof is not None and arm and field.name != arm:
            continue
        value = getattr(message, field.name)
        if field.name in KEYS:
            if isinstance(value, bytes):
                setattr(message, field.name, key)
            elif not isinstance(value, int):  # in a lease, `keys` is a count
                value.append(key)
        elif field.message_type is not None and depth < DEPTH_MAX:
            if isinstance(value, Message):
                fill(value, key, depth=depth + 1)
                continue
            if field.message_type.GetOptions().map_entry:
                continue
            oneofs = field.message_type.oneofs
            kinds = [kind.name for kind in oneofs[0].fields] if oneofs else [""]
            for kind in kinds:
                fill(value.add(), key, kind, depth + 1)


def keys_in(message: Message, path: str = "") -> Iterator[tuple[str, bytes]]:
    """Yield the field path and value of every key in `message`."""
    for field, value in message.ListFields():
        field_path = f"{path}.{field.name}"
        if field.name in KEYS:
            yield from (
                (field_path, key) for key in ([value] if isinstance(value, bytes) else value)
            )
        elif field.message_type is not None:
            for part in [value] if isinstance(value, Message) else value:
                yield from keys_in(part, field_path)


@pytest.mark.parametrize("arm", arms(wire.Submission, "command"))
def test_every_key_of_a_command_gets_the_prefix(arm: str) -> None:
    batch = wire.CommandBatch()
    fill(batch.submissions.add(), b"k", arm)
    before = batch.SerializeToString()
    sent = dict(keys_in(TEAM.command(batch)))
    if arm in CATALOG_COMMANDS:
        assert set(sent.values()) <= {b"k"}, "the catalog has no namespaces"
    else:
        assert set(sent.values()) <= {b"team-a/k"}, sent
    assert batch.SerializeToString() == before, "the batch must be unchanged for retries"


@pytest.mark.parametrize("arm", arms(wire.Query, "query"))
def test_every_key_of_a_query_gets_the_prefix(arm: str) -> None:
    query = wire.Query()
    fill(query, b"k", arm)
    sent = dict(keys_in(TEAM.query(query)))
    if arm == "lease":
        assert sent == {".lease.key": b"k"}, "the key is the previous response's next_key"
    else:
        assert set(sent.values()) <= {b"team-a/k"}, sent


@pytest.mark.parametrize("arm", arms(wire.Result, "result"))
def test_prefix_is_stripped_from_every_result_key(arm: str) -> None:
    result = wire.Result()
    fill(result, b"team-a/k", arm)
    taken = dict(keys_in(TEAM.answer(result)))
    kept = {field_path for field_path, key in taken.items() if key == b"team-a/k"}
    assert all(
        field_path.endswith((".lease.next_key", ".roles.grants.key", ".roles.grants.range_end"))
        or ".error.fence." in field_path  # a fence is valid in every namespace
        or arm == "changes"  # a backup covers all namespaces
        for field_path in kept
    ), "only cluster-wide keys keep the prefix"
    assert {key for field_path, key in taken.items() if field_path not in kept} <= {b"k"}


def test_watches_and_events_are_namespaced() -> None:
    create, event = WatchCreate(), WatchEvent()
    fill(create, b"k")
    fill(event, b"team-a/k")
    assert dict(keys_in(TEAM.watch(create))) == {".key": b"team-a/k", ".range_end": b"team-a/k"}
    assert dict(keys_in(TEAM.event(event))) == {".item.key": b"k", ".previous.key": b"k"}


def test_a_lease_shows_only_keys_of_the_namespace() -> None:
    own, other = recipe_prefix("lock", "x", TEAM.prefix), recipe_prefix("lock", "team-ab/x")
    result = wire.Result()
    result.lease.keys.extend([b"team-a/k", b"team-ab/k", own, other, b"\x00x"])
    assert TEAM.answer(result).lease.keys == [b"k", own]


# --- Coverage of all methods ---

NAMESPACED = {
    *("put", "put_many", "get", "get_many", "delete", "delete_range", "scan", "count", "watch"),
    *("compare_and_set", "increment", "txn", "update", "optimistic", "counter", "view"),
    *("value", "version", "create_revision", "mod_revision", "partition_of"),
    *("transaction", "run_transaction", "lease", "lease_info", "ttl"),
    *("lock", "read_write_lock", "semaphore", "election", "queue", "party", "locks", "break_lock"),
    *("barrier", "double_barrier", "typed", "run_as_leader", "list_level", "history"),
    *("folded_history", "queues", "snapshot"),
    *("revert", "apply_revert", "restore_point"),
}
CLUSTER_WIDE = {
    *("close", "endpoints", "status", "cluster_status", "compare_states", "backup", "compact"),
    *("reclaim_space", "resume_writes"),
    *("members", "membership", "add_member", "replace_member", "promote_member", "remove_member"),
    *("cancel_join", "set_replicas", "limits", "raise_limits"),
    *("drain_member", "move_member", "raise_level", "transfer_leadership", "partitions"),
    *("accounts", "add_user", "remove_user", "set_password", "add_role", "remove_role"),
    *(
        "grant",
        "revoke",
        "enable_auth",
        "disable_auth",
        "rotate_token_key",
        "whoami",
        "revoke_certificate",
    ),
    *("grant_lease", "keep_alive", "revoke_lease", "leases"),
    *("transactions", "transaction_outcome", "current_revision"),
}


def test_every_method_is_classified_as_namespaced_or_cluster_wide() -> None:
    """Add tests for a new namespaced method to tests/integration/client/test_namespaces.py."""
    public = {name for name in dir(AsyncClient) if not name.startswith("_")}
    assert public == NAMESPACED | CLUSTER_WIDE
    assert not NAMESPACED & CLUSTER_WIDE


# --- Calls ---


async def test_a_command_that_is_sent_twice_gets_the_prefix_once() -> None:
    batch = wire.CommandBatch()
    batch.submissions.add().put.key = b"x"
    async with AsyncClient(UNREACHABLE, namespace="team-a") as kv:
        caller = kv._caller
        assert isinstance(caller, NamespacedCaller)
        route = caller.dispatcher.route(1)
        for _ in range(2):
            call, future = caller.start_command(route, batch, PUT, 1.0)
            assert isinstance(call, CommandCall)
            assert call.batch.submissions[0].put.key == b"team-a/x"
            future.cancel()
