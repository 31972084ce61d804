"""Read the audit log of a real cluster."""

import json
from pathlib import Path
from typing import Any

from tests.kit.cluster import eventually

Line = dict[str, Any]


class Audit:
    """The audit log that all nodes of a cluster append to."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "audit.log"
        self.options = ("--audit-log", str(self._path), "--audit-prefixes", "billing/, team/")

    def lines(self, **fields: str) -> list[Line]:
        lines = map(json.loads, self._path.read_text().splitlines())
        return [line for line in lines if fields.items() <= {k: str(line[k]) for k in line}.items()]

    async def line(self, **fields: str) -> Line:
        """Wait for a line with these fields, and return the first."""

        async def is_written() -> bool:
            return bool(self.lines(**fields))

        await eventually(is_written, f"the audit log has a line with {fields}")
        return self.lines(**fields)[0]
