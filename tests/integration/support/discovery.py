"""Start nodes that find each other through DNS, and follow their logs."""

from collections.abc import Sequence
from pathlib import Path

from tests.kit.cluster import (
    NodeProcess,
    eventually,
    loopback,
)


def discovering(directory: Path, names: Sequence[str], server: str) -> list[NodeProcess]:
    """Return nodes that discover each other through the DNS server at `server`."""
    arguments = ["--discovery-srv", f"srv://{server}/_kvorum._tcp.kvorum.test"]
    return [
        NodeProcess(name, location, directory, arguments)
        for name, location in zip(names, loopback(len(names)), strict=True)
    ]


async def wait_for_log_line(node: NodeProcess, text: str) -> None:
    """Wait until the log of `node` contains `text`."""

    async def is_logged() -> bool:
        assert node.running, node.log
        return text in node.log

    await eventually(is_logged, f"{node.name} logs {text!r}")
