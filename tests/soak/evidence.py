"""The files in which a soak run records everything that its verdict needs.

Each file has one JSON object per line. Times are nanoseconds on the machine's monotonic clock.
"""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal, Self, TextIO

from tests.chaos import records
from tests.chaos.records import Record

APIS = ("sdk", "grpc", "etcd")
"""The APIs under load. The client number of a history record is an index into this tuple."""

WORKLOADS = (
    "documents",
    "transfers",
    "visitors",
    "cleanup",
    "fleet",
    "locks",
    "new keys",
    "relayed",
    *(f"{api} leases" for api in APIS),
)
"""The workloads that verify their own results and record each round as a Note."""


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement of a process, such as the memory of a node."""

    at_ns: int
    process: str
    metric: str
    value: float


@dataclass(frozen=True, slots=True)
class Event:
    """A change that the watcher of `api` received. A delete has version 0."""

    api: str
    revision: int
    key: str
    value: str
    version: int


@dataclass(frozen=True, slots=True)
class Note:
    """A period of the run, or the result of one round of a workload.

    The kind "run" marks the measured period, and "disruption" a planned operation such as a
    restart. An "error" is a failed request, and a "violation" is an incorrect result.
    """

    kind: Literal["run", "disruption", "success", "error", "violation"]
    subject: str
    begin_ns: int
    end_ns: int
    text: str = ""


class Recorder:
    """Appends entries to the files in `directory`, so that they use no memory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._files: dict[type, TextIO] = {}

    def add(self, entry: Record | Sample | Event | Note) -> None:
        """Append `entry` to the file for its type."""
        kind = type(entry)
        if kind not in self._files:
            # Line buffering keeps the lines of two processes from being mixed.
            self._files[kind] = path_of(self._directory, kind).open("a", buffering=1)
        line = entry.line() if isinstance(entry, Record) else json.dumps(asdict(entry)) + "\n"
        self._files[kind].write(line)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        for file in self._files.values():
            file.close()


@dataclass(frozen=True, slots=True)
class Evidence:
    """Everything that a run recorded."""

    history: list[Record]
    events: list[Event]
    samples: list[Sample]
    notes: list[Note]

    @classmethod
    def read(cls, directory: Path) -> Self:
        """Read the files in `directory`. A missing file counts as empty."""
        history = path_of(directory, Record)
        return cls(
            records.read([history] if history.exists() else []),
            _read(directory, Event),
            _read(directory, Sample),
            _read(directory, Note),
        )


def path_of(directory: Path, kind: type) -> Path:
    """Return the path of the file with the entries of type `kind`."""
    return directory / f"{kind.__name__.lower()}s.jsonl"


def _read[Entry: (Sample, Event, Note)](directory: Path, kind: type[Entry]) -> list[Entry]:
    path = path_of(directory, kind)
    if not path.exists():
        return []
    with path.open() as file:
        return [kind(**json.loads(line)) for line in file]
