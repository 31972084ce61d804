"""JSON serialization of client operations, so that histories outlive their processes.

Unlike the checker's ``Call``, a record also covers operations that failed without effect, which the
report counts. Times are nanoseconds on the machine's monotonic clock, which is shared
across namespaces.

Model values (operations, outcomes, items) are written as ``["Put", key, value]``, tuples as
``["tuple", ...]``, and bytes as Latin-1 strings.
"""

import dataclasses
import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from tests.simulator.checks import operations
from tests.simulator.checks.linearizability import NEVER, Call

TYPES: dict[str, Callable[..., object]] = {
    kind.__name__: kind
    for kind in (
        operations.Put,
        operations.Delete,
        operations.Increment,
        operations.Get,
        operations.Scan,
        operations.DeleteRange,
        operations.Transaction,
        operations.Item,
        operations.Written,
        operations.Deleted,
        operations.Incremented,
        operations.Found,
        operations.Decided,
        operations.Rejected,
    )
}
TUPLE = "tuple"


@dataclass(frozen=True, slots=True)
class Record:
    """One operation with its start time, end time and result.

    An acknowledged operation has an ``outcome``; any other has an ``error``. ``unknown`` means that
    the operation may have been applied despite the error.
    """

    client: int
    begin_ns: int
    end_ns: int
    operation: operations.Operation
    outcome: operations.Outcome | None = None
    error: str = ""
    unknown: bool = False

    def __post_init__(self) -> None:
        assert self.begin_ns <= self.end_ns
        assert (self.outcome is None) == bool(self.error)
        assert self.error or not self.unknown

    @property
    def call(self) -> Call | None:
        """The operation as a call for the checker, or None if it had no effect."""
        if self.unknown:
            return Call(self.client, self.begin_ns, NEVER, self.operation, None)
        if self.outcome is None:
            return None
        return Call(self.client, self.begin_ns, self.end_ns, self.operation, self.outcome)

    def line(self) -> str:
        """Return the record as a line of JSON."""
        fields = {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}
        return json.dumps({name: _encode(value) for name, value in fields.items()}) + "\n"

    @classmethod
    def of(cls, line: str) -> Record:
        """Parse a record from a line of JSON.

        >>> record = Record(1, 5, 9, operations.Put(b"key", b"1"), operations.Written(0))
        >>> Record.of(record.line()) == record
        True
        """
        fields = json.loads(line)
        for name in ("operation", "outcome"):
            fields[name] = _decode(fields[name])
        return cls(**fields)


def _encode(value: object) -> object:
    if isinstance(value, bytes):
        return value.decode("latin-1")
    if isinstance(value, tuple):
        return [TUPLE, *map(_encode, value)]
    if dataclasses.is_dataclass(value):
        fields = (getattr(value, field.name) for field in dataclasses.fields(value))
        return [type(value).__name__, *map(_encode, fields)]
    return value


def _decode(value: object) -> object:
    if isinstance(value, str):
        return value.encode("latin-1")
    if not isinstance(value, list):
        return value
    name, *parts = value
    inner = tuple(map(_decode, parts))
    return inner if name == TUPLE else TYPES[cast(str, name)](*inner)


def read(paths: Iterable[Path]) -> list[Record]:
    """Return the records in all `paths`, sorted by start time."""
    return sorted(_lines(paths), key=lambda record: record.begin_ns)


def _lines(paths: Iterable[Path]) -> Iterator[Record]:
    for path in paths:
        with path.open() as file:
            yield from map(Record.of, file)
