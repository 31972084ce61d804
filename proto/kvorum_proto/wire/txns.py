"""Classifies txns, for the client and the server."""

from kvorum_proto.command_pb2 import Txn


def is_read_only(txn: Txn) -> bool:
    """Return whether both branches of `txn`, at any depth, have only ranges."""
    return all(
        is_read_only(operation.txn) if operation.HasField("txn") else operation.HasField("range")
        for operation in txn.success[:] + txn.failure[:]
    )
