"""The transaction, groups and outcomes that tests of the commit coordinator share."""

from kvorum import (
    KvorumError,
    UnknownOutcome,
)
from kvorum._errors import from_wire
from kvorum_proto.command_pb2 import (
    PENDING,
    Result,
    TransactionId,
    TransactionOutcome,
)
from kvorum_server.config.options import Config

PRIMARY, OTHER = 1, 2
IDENTITY = TransactionId(number=b"t" * 16, primary=PRIMARY, not_after=5000)
LOST = UnknownOutcome("the stream broke")
CONFIG = Config(transaction_ms_max=10_000)


def outcome_or_error(result: Result) -> TransactionOutcome | KvorumError:
    if result.HasField("error"):
        return from_wire(result.error)
    if result.HasField("recover"):
        return result.recover.outcome
    return result.decide.outcome if result.HasField("decide") else PENDING
