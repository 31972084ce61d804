"""The commands of a transaction across two state machines."""

from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import (
    Operation,
    Put,
    Submission,
    TransactionId,
    TransactionPart,
)
from kvorum_server.config.options import Config
from tests.unit.server.kv.kv_harness import Harness

PRIMARY, OTHER = 1, 2
DEADLINE = 5000
CONFIG = Config(
    transaction_ms_max=10_000,
    transaction_outcome_retention_ms=1000,
    transactions_max=3,
    range_keys_max=4,
    lease_ttl_ms_min=10,
)


def identity(name: str = "t", not_after: int = DEADLINE) -> TransactionId:
    number = name.encode().ljust(16, b".")
    return TransactionId(number=number, primary=PRIMARY, not_after=not_after)


def puts(**values: str) -> TransactionPart:
    written = [Put(key=key.encode(), value=value.encode()) for key, value in values.items()]
    return TransactionPart(writes=[Operation(put=put) for put in written])


def prepare(part: TransactionPart, name: str = "t") -> Submission:
    return Submission(prepare=wire.Prepare(transaction=identity(name), part=part))


def decide(
    part: TransactionPart | None = None,
    name: str = "t",
    *,
    commit: bool = True,
    participants: tuple[int, ...] = (OTHER,),
) -> Submission:
    decision = wire.Decide(transaction=identity(name), commit=commit, participants=participants)
    if part is not None:
        decision.part.CopyFrom(part)
    return Submission(decide=decision)


def finish(name: str = "t", *, committed: bool = True) -> Submission:
    return Submission(finish=wire.Finish(transaction=identity(name), committed=committed))


def run_group_requests(sender: Harness, receiver: Harness, log_time: int) -> int:
    """Deliver the requests that group `sender` must send to group `receiver` to complete unfinished
    transactions. Pass the results back to `sender`, and return the number of requests.
    """
    deferred_requests = list(sender.machine.deferred_requests(log_time, ()))
    for deferred in deferred_requests:
        assert deferred.group == receiver.group
        conclusion = deferred.conclude(receiver.do(deferred.command))
        if conclusion is not None:
            sender.do(conclusion)
    return len(deferred_requests)
