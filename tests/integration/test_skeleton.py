"""The benchmark's ceiling server is built from kvorum components and must keep working."""

from pathlib import Path

import pytest

from bench.yardsticks import Ceiling
from kvorum import AsyncClient, Conflict


async def test_ceiling_server_accepts_every_kind_of_write(tmp_path: Path) -> None:
    ceiling = Ceiling(tmp_path)
    try:
        await ceiling.start()
        async with AsyncClient(await ceiling.endpoints(), timeout=30) as client:
            first = await client.put("a", "1")
            assert (await client.put("a", "2")).revision == first.revision + 1
            assert await client.increment("n", 3) == 3
            await client.compare_and_set("a", "3", expected="2")
            with pytest.raises(Conflict):
                await client.compare_and_set("a", "4", expected="2")
        assert len(ceiling.processes) == 3
    finally:
        ceiling.end()
