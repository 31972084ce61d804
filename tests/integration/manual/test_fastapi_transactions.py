"""Run the guide's FastAPI route with concurrent requests that conflict."""

import asyncio
import re
from collections import Counter
from pathlib import Path
from typing import Any

from httpx2 import ASGITransport
from httpx2 import AsyncClient as HttpClient

from kvorum import AsyncClient
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster

GUIDE = Path(__file__).parents[3] / "docs/guide/transactions.md"
REQUESTS = 20


async def deposit_concurrently(cluster: Cluster) -> tuple[Counter[int], int]:
    """Run the guide's example, and return the status codes and the balance."""
    blocks = re.findall(r"```python\n(.*?)```", GUIDE.read_text("utf-8"), re.DOTALL)
    (code,) = [block for block in blocks if "FastAPI()" in block]
    async with AsyncClient(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        await kv.put("balance", "0")
        names: dict[str, Any] = {"kv": kv}
        exec(code, names)
        # Like a real server, report the status that was sent, even if the application then raises.
        transport = ASGITransport(names["app"], raise_app_exceptions=False)
        async with HttpClient(transport=transport, base_url="http://localhost") as http:
            requests = [http.post("/deposits?amount=1") for _ in range(REQUESTS)]
            responses = await asyncio.gather(*requests)
        balance = await kv.get("balance")
    return Counter(response.status_code for response in responses), int(balance.value)


async def test_route_with_run_transaction_stores_every_deposit(cluster: Cluster) -> None:
    statuses, balance = await deposit_concurrently(cluster)
    assert statuses == {200: REQUESTS}
    assert balance == REQUESTS
