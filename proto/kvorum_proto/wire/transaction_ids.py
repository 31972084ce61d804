"""The ids and tickets of transactions, for clients and nodes."""

from kvorum_proto.command_pb2 import TransactionId

WRITE_DELAY_MS_MAX = 2000
"""The longest time for which a reservation blocks plain writes. A slow transaction must not
make them exceed the default timeout of five seconds.
"""

RESERVATION_MS_MAX = 10_000
"""How long a reservation may make other commands wait, even if its client keeps renewing it."""

NUMBER_BYTES = 16
TICKET_BYTES = 8


def ticket_of(number: bytes) -> bytes:
    """Return the ticket of the transaction whose `TransactionId` has this `number`.

    Each retry has a new number. If that number begins with the same ticket, the retry keeps the
    transaction's reservation.
    """
    return number[:TICKET_BYTES]


def text_of(identity: TransactionId) -> str:
    """Format a transaction ID for messages and logs.

    >>> text_of(TransactionId(number=bytes(range(16)), primary=3, not_after=1700))
    '000102030405060708090a0b0c0d0e0f-3-1700'
    """
    return f"{identity.number.hex()}-{identity.primary}-{identity.not_after}"
