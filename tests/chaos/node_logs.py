"""Extract leadership periods and errors from the nodes' logs.

Nodes log one JSON event per line. Error events and lines that are not JSON, such as tracebacks,
count as violations. Non-JSON lines after the "stopped" event are ignored, because gRPC may report
calls that it cancels at shutdown; the exit code is checked elsewhere.

Leadership is read from the logs because a partitioned or paused node cannot be queried, and a
response would arrive late.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path


@dataclass(slots=True)
class Leadership:
    """A leadership period in monotonic nanoseconds. ``end_ns`` is None while it lasts."""

    node: str
    term: int
    begin_ns: int
    end_ns: int | None = None


@dataclass(slots=True)
class NodeLog:
    """The log of one node, read incrementally.

    Adding ``wall_offset_ns`` to a wall-clock time gives the monotonic time.
    """

    node: str
    path: Path
    wall_offset_ns: int
    group: int = 1
    leaderships: list[Leadership] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    serving: bool = False
    """Whether the process is serving. Before that, SIGTERM may kill it without a clean exit."""
    _stopped: bool = False
    _position: int = 0
    _partial_line: str = ""

    def read(self) -> None:
        """Process the lines added since the last call."""
        if not self.path.exists():
            return
        with self.path.open("rb") as file:
            file.seek(self._position)
            data = file.read()
        self._position += len(data)
        *lines, self._partial_line = (self._partial_line + data.decode(errors="replace")).split(
            "\n"
        )
        for line in lines:
            self._parse_line(line)

    def _parse_line(self, line: str) -> None:
        try:
            event = json.loads(line)
        except ValueError:
            event = None
        if not isinstance(event, dict):
            if line.strip() and not self._stopped:
                self.errors.append(line)
            return
        if event.get("level") in ("error", "critical"):
            self.errors.append(line)
        at_ns = _nanoseconds(str(event["timestamp"])) + self.wall_offset_ns
        if event["event"] == "stopped":
            self._stopped = True
        elif event["event"] == "serving":
            self.serving, self._stopped = True, False
            self.deposed(at_ns)
        elif event["event"] == "role" and event["group"] == self.group:
            self._role(str(event["role"]), int(event["term"]), at_ns)

    def _role(self, role: str, term: int, at_ns: int) -> None:
        self.deposed(at_ns)
        if role == "leader":
            self.leaderships.append(Leadership(self.node, term, at_ns))

    def ended(self, at_ns: int) -> None:
        """Record that the process has exited."""
        self.read()
        self.serving = False
        self.deposed(at_ns)

    def deposed(self, at_ns: int) -> None:
        """End the node's current leadership period, if any."""
        if self.leaderships and self.leaderships[-1].end_ns is None:
            self.leaderships[-1].end_ns = max(at_ns, self.leaderships[-1].begin_ns)


def _nanoseconds(timestamp: str) -> int:
    """Convert an ISO 8601 timestamp to nanoseconds since the Unix epoch.

    >>> _nanoseconds("1970-01-01T00:00:01.500000Z")
    1500000000
    """
    moment = datetime.fromisoformat(timestamp.replace("Z", "+00:00"))
    return round(moment.timestamp() * 1_000_000) * 1000


def leader_of(logs: Sequence[NodeLog]) -> str | None:
    """Return the node with the highest term among those that still consider themselves leader."""
    current = [
        log.leaderships[-1]
        for log in logs
        if log.leaderships and log.leaderships[-1].end_ns is None
    ]
    return max(current, key=lambda leadership: leadership.term).node if current else None
