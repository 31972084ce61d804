"""Public errors and values survive pickling and copying; clients raise a clear error."""

import copy
import dataclasses
import pickle
from collections.abc import Callable
from typing import Any

import pytest

import kvorum
from kvorum import AsyncClient, Client, Compacted, Conflict, Field, Item, KvorumError, Put, Txn
from kvorum._errors import from_wire
from kvorum._types import keys, membership, status
from kvorum_proto import command_pb2 as wire

PUBLIC = [kind for name in kvorum.__all__ if isinstance(kind := getattr(kvorum, name), type)]
ITEM = Item(b"key", b"value", 2, 3, 1)
ERRORS = [
    Conflict("changed", ITEM),
    Compacted("gone", 7),
    kvorum.DecodeError("not JSON", b"key"),
    kvorum.UnknownOutcome("lost", transaction="ab-1-2"),
    from_wire(wire.Error(code=wire.REQUEST_IDS_FULL, message="full")),
    *(
        kind("message")
        for kind in PUBLIC
        if issubclass(kind, KvorumError) and kind not in (Conflict, Compacted, kvorum.DecodeError)
    ),
]


def copies(value: Any) -> list[Any]:
    protocols = range(pickle.HIGHEST_PROTOCOL + 1)
    unpickled = [pickle.loads(pickle.dumps(value, protocol)) for protocol in protocols]
    return [copy.copy(value), copy.deepcopy(value), *unpickled]


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
def test_error_copy_keeps_type_message_and_attributes(error: KvorumError) -> None:
    for other in copies(error):
        assert (type(other), other.args, vars(other)) == (type(error), error.args, vars(error))


@pytest.mark.parametrize("kind", list(filter(dataclasses.is_dataclass, PUBLIC)))
def test_value_copy_is_equal(kind: Any) -> None:
    fields = {field.name: field.name for field in dataclasses.fields(kind)}
    value = kvorum.JSON if kind is kvorum.Codec else kind(**fields)
    assert all(other == value for other in copies(value))


@pytest.mark.parametrize("kind", [keys.Item, membership.Member, status.NodeStatus])
def test_pickle_names_the_public_module(kind: type) -> None:
    assert pickle.dumps(kind, protocol=0).startswith(f"ckvorum\n{kind.__name__}\n".encode())


def test_txn_copy_keeps_compares_and_operations() -> None:
    txn = Txn(when=[Field("version", "a", "b") > 3], then=[Put("a", "1")])
    for other in copies(txn):
        assert (other.when[0].message, other.then) == (txn.when[0].message, txn.then)


@pytest.mark.parametrize("end", [None, "b"])
def test_field_copy_builds_the_same_compare(end: str | None) -> None:
    field = Field("value", "a", end)
    assert all((other == "x").message == (field == "x").message for other in copies(field))


CLIENT_OBJECTS: dict[str, Callable[[Any], object]] = {
    "client": lambda kv: kv,
    "method": lambda kv: kv.get,
    "put": lambda kv: Put("key", "value", lease=kv.lease(ttl=5)),
    "transaction": lambda kv: kv.transaction(),
    "watch": lambda kv: kv.watch("key"),
    "view": lambda kv: kv.view(prefix="key"),
    "lock": lambda kv: kv.lock("name"),
    "election": lambda kv: kv.election("name"),
    "queue": lambda kv: kv.queue("name"),
    "counter": lambda kv: kv.counter("name"),
}


@pytest.mark.parametrize("name", CLIENT_OBJECTS)
async def test_client_object_pickling_raises_clear_error(name: str) -> None:
    async with AsyncClient("127.0.0.1:1") as asynchronous:
        with Client("127.0.0.1:1") as blocking:
            # A blocking watch cannot be created without a cluster.
            for kv in [asynchronous] if name == "watch" else [asynchronous, blocking]:
                with pytest.raises(TypeError, match="create a client in each process"):
                    pickle.dumps(CLIENT_OBJECTS[name](kv))
