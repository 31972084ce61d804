"""Intents: a transaction's writes, converted to puts and deletes that cannot fail."""

import pytest

from kvorum_proto.command_pb2 import (
    CONFLICT,
    Delete,
    Increment,
    KeyRead,
    Operation,
    Put,
    TransactionPart,
)
from kvorum_server.config.options import Config
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.transactions.intents import Intents
from kvorum_server.kv.versions.scan import Budget
from tests.unit.server.kv.kv_harness import Harness


@pytest.fixture
def harness() -> Harness:
    harness = Harness()
    harness.put(b"count", b"7")
    return harness


def intents_of(harness: Harness) -> Intents:
    return harness.machine._transactions.intents


def test_increment_becomes_put_that_keeps_lease(harness: Harness) -> None:
    delete = Operation(delete=Delete(key=b"gone"))
    part = TransactionPart(
        writes=[Operation(increment=Increment(key=b"count", by=3)), delete],
    )
    put = Operation(put=Put(key=b"count", value=b"10", ignore_lease=True))
    assert intents_of(harness).make(part, Budget(Config())).writes == [put, delete]
    assert harness.get(b"count") == b"7", "intents change nothing before they are written"


def test_changed_read_is_a_conflict(harness: Harness) -> None:
    part = TransactionPart(reads=[KeyRead(key=b"count", mod_revision=1)])
    with pytest.raises(Rejection) as refused:
        intents_of(harness).validate(part, Budget(Config()))
    assert refused.value.error.code == CONFLICT
