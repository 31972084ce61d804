"""The client workload of a chaos run, as a pure function of a seed and the time.

All clients use the same few keys, so that operations conflict. Every written value is unique, so
that a read identifies its write. Every few seconds, all clients move to a new *generation* of keys.
Linearizability can be checked per object, so each generation, including its transactions and scans,
is one short history, and a run can last for hours. One operation in ten writes to the *ledger*,
whose keys are written only once and must all be present at the end if acknowledged.
"""

import random
from dataclasses import dataclass, field

from tests.simulator.checks.operations import (
    Decided,
    Delete,
    Found,
    Get,
    Increment,
    Operation,
    Outcome,
    Put,
    Scan,
    Transaction,
)

GENERATION_SECONDS = 4
REGISTERS = 3
LEDGER = b"ledger/"
GENERATIONS = b"generation/"
READS, INCREMENTS, TRANSACTIONS = 0.42, 0.12, 0.10


def generation_at(now_ns: int) -> int:
    """Return the number of the generation (set of keys) that is in use at `now_ns`."""
    return now_ns // (GENERATION_SECONDS * 1_000_000_000)


def prefix_of(generation: int) -> bytes:
    """Return the key prefix of `generation`.

    >>> prefix_of(7)
    b'generation/000000000007/'
    """
    return b"%s%012d/" % (GENERATIONS, generation)


def scan_of(generation: int) -> Scan:
    """Return a scan of all keys in `generation`."""
    prefix = prefix_of(generation)
    return Scan(prefix, prefix[:-1] + b"0")


def generation_of(operation: Operation) -> int | None:
    """Return the generation of `operation`, or None for a ledger write.

    >>> generation_of(Get(prefix_of(7) + b"counter")), generation_of(Put(b"ledger/1/2", b""))
    (7, None)
    """
    match operation:
        case Put(key=key) | Delete(key=key) | Increment(key=key) | Get(key=key):
            pass
        case Scan(start=key) | Transaction(expected=((key, _),)):
            pass
        case _:
            raise ValueError(f"the workload does not generate {operation}")
    if not key.startswith(GENERATIONS):
        return None
    return int(key[len(GENERATIONS) : len(GENERATIONS) + 12])


@dataclass(slots=True)
class Workload:
    """The operation generator of one worker. Its number ``client`` makes its values unique."""

    client: int
    generator: random.Random
    seen: dict[bytes, bytes | None] = field(default_factory=dict)
    """The last values that the worker read, used as compare-and-set expectations."""
    _written: int = 0
    _generation: int = -1

    def choose(self, now_ns: int) -> Operation:
        """Return the next operation."""
        generation = generation_at(now_ns)
        if generation != self._generation:
            self._generation = generation
            self.seen.clear()
        prefix, choice = prefix_of(generation), self.generator.random()
        if choice < READS:
            return self._read(prefix)
        if choice < READS + INCREMENTS:
            return Increment(prefix + b"counter", self.generator.randrange(1, 5))
        if choice < READS + INCREMENTS + TRANSACTIONS:
            return self._move(prefix)
        if self.generator.random() < 0.1 / (1 - READS - INCREMENTS - TRANSACTIONS):
            return Put(LEDGER + b"%04d/%08d" % (self.client, self._written), self._value())
        return self._write(self._register(prefix))

    def learn(self, outcome: Outcome | None) -> None:
        """Remember the values that were read, so that some compare-and-sets succeed."""
        parts = outcome.outcomes if isinstance(outcome, Decided) else (outcome,)
        for part in parts:
            if isinstance(part, Found):
                self.seen.update((item.key, item.value) for item in part.items)

    def _read(self, prefix: bytes) -> Operation:
        choice = self.generator.random()
        if choice < 0.6:
            return Get(self._register(prefix))
        return Get(prefix + b"counter") if choice < 0.8 else Scan(prefix, prefix[:-1] + b"0")

    def _write(self, key: bytes) -> Operation:
        choice = self.generator.random()
        if choice < 0.5:
            return Put(key, self._value())
        if choice < 0.9:
            return compare_and_set(key, self.seen.get(key), self._value())
        return Delete(key)

    def _move(self, prefix: bytes) -> Transaction:
        """Return a transaction that deletes one register and writes another, then scans.

        If the first register changed since it was last read, the transaction only scans.
        """
        numbers = self.generator.sample(range(REGISTERS), 2)
        source, target = (prefix + b"register/%d" % number for number in numbers)
        everything = Scan(prefix, prefix[:-1] + b"0")
        expected = self.seen.get(source)
        moves = (Delete(source), Put(target, self._value()), everything)
        return Transaction(((source, expected),), moves, (everything,))

    def _register(self, prefix: bytes) -> bytes:
        return prefix + b"register/%d" % self.generator.randrange(REGISTERS)

    def _value(self) -> bytes:
        self._written += 1
        return b"%d.%d" % (self.client, self._written)


def compare_and_set(key: bytes, expected: bytes | int | None, value: bytes) -> Transaction:
    """Return the model of the SDK's compare-and-set, which reads the item on a conflict."""
    return Transaction(((key, expected),), (Put(key, value),), (Scan(key, key + b"\0"),))


def is_compare_and_set(transaction: Transaction) -> bool:
    """Return whether `transaction` has the form that :func:`compare_and_set` creates.

    >>> is_compare_and_set(compare_and_set(b"key", None, b"1"))
    True
    """
    (key, expected), *_ = transaction.expected
    (first, *rest) = transaction.success
    return (
        isinstance(first, Put)
        and not rest
        and transaction == compare_and_set(key, expected, first.value)
    )
