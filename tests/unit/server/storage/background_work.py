"""Wait for RocksDB's background threads."""

import asyncio
from collections.abc import Callable

from tests.kit.cluster import eventually


def wait_until(condition: Callable[[], bool], what: str) -> None:
    """Wait until the engine's background threads make `condition` true."""

    async def holds() -> bool:
        return condition()

    asyncio.run(eventually(holds, what))
