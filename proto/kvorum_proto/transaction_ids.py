"""How the id of a transaction is written: in errors of clients, and in the audit log of nodes."""

from kvorum_proto.command_pb2 import TransactionId


def text_of(identity: TransactionId) -> str:
    """A transaction's id for people and logs.

    >>> text_of(TransactionId(number=bytes(range(16)), primary=3, not_after=1700))
    '000102030405060708090a0b0c0d0e0f-3-1700'
    """
    return f"{identity.number.hex()}-{identity.primary}-{identity.not_after}"
