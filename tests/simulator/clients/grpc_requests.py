"""Translation between the operations of ``operations.py`` and the messages of ``store.proto``."""

from google.protobuf.message import Message

from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from tests.simulator.checks.operations import (
    Delete,
    Get,
    Increment,
    Operation,
    Put,
    Scan,
    Transaction,
)
from tests.simulator.checks.translation import submission_of
from tests.simulator.world.scheduler import MILLISECOND

UNARY_OPERATIONS = (Get, Put, Delete, Increment, Transaction)
"""The operations for which ``kvorum.v1.Store`` has a unary method."""


def request_for(
    operation: Operation, staleness: int | None, request_id: str
) -> tuple[str, Message]:
    """Return the method and the request for one of the ``UNARY_OPERATIONS``."""
    match operation:
        case Get(key, revision):
            bound = None if staleness is None else staleness // MILLISECOND
            return "Get", api.GetRequest(key=key, revision=revision, max_staleness_ms=bound)
        case Put(key, value):
            return "Put", api.PutRequest(key=key, value=value, request_id=request_id)
        case Delete(key):
            return "Delete", api.DeleteRequest(key=key, request_id=request_id)
        case Increment(key, by, minimum, maximum):
            return "Increment", api.IncrementRequest(
                key=key, by=by, minimum=minimum, maximum=maximum, request_id=request_id
            )
        case Transaction(((key, expected),), (Put(written, value),), (Scan(start, end),)) if (
            key == written == start and end == key + b"\0"
        ):
            return "CompareAndSet", api.CompareAndSetRequest(
                key=key,
                value=value,
                expected_value=expected if isinstance(expected, bytes) else None,
                expected_revision=expected if isinstance(expected, int) else None,
                keep_ttl=False,  # as the put of the txn that the model knows
                request_id=request_id,
            )
        case Transaction():
            txn = submission_of(operation).txn
            return "Txn", api.TxnRequest(
                compares=txn.compares,
                success=txn.success,
                failure=txn.failure,
                request_id=request_id,
            )
        case _:
            raise ValueError(f"no unary method performs {operation}")


def result_of(method: str, response: bytes) -> wire.Result:
    """Return the command result that the response of `method` represents."""
    result = wire.Result()
    if method != "CompareAndSet":
        getattr(result, method.lower()).MergeFromString(response)
        return result
    decided = api.CompareAndSetResult.FromString(response)
    result.txn.succeeded, result.txn.revision = decided.succeeded, decided.revision
    if decided.succeeded:
        result.txn.results.add(put=wire.PutResult())
    else:
        items = [decided.current] if decided.HasField("current") else []
        result.txn.results.add(range=wire.RangeResult(items=items))
    return result
