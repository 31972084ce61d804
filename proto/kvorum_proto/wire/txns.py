"""Classifies txns and the parts of transactions, for the client and the server."""

from kvorum_proto.command_pb2 import Operation, TransactionPart, Txn


def is_read_only(txn: Txn) -> bool:
    return all(
        is_read_only(operation.txn) if operation.HasField("txn") else operation.HasField("range")
        for operation in txn.success[:] + txn.failure[:]
    )


def has_write_options(part: TransactionPart) -> bool:
    """Return whether `part` sets a TTL or a lease, or has a sequential put."""
    for write in part.writes:
        put = write.put
        if put.ttl_ms or put.lease or put.ignore_lease or put.sequential or write.increment.ttl_ms:
            return True
    return False


def is_unbounded_increment(write: Operation) -> bool:
    if not write.HasField("increment"):
        return False
    return not (write.increment.HasField("minimum") or write.increment.HasField("maximum"))
