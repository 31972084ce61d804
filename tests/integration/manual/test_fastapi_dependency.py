"""Run the guide's lock dependency in FastAPI."""

import asyncio
import re
from pathlib import Path
from typing import Annotated, Any

from anyio.to_thread import current_default_thread_limiter
from fastapi import Depends, FastAPI
from httpx2 import ASGITransport
from httpx2 import AsyncClient as HttpClient

from kvorum import AsyncClient, Client, Lock
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster

GUIDE = Path(__file__).parents[3] / "docs/guide/coordination.md"
REQUESTS = 3


async def test_dependency_with_more_requests_than_threads_serves_all(
    cluster: Cluster, kv: AsyncClient
) -> None:
    blocks = re.findall(r"```python\n(.*?)```", GUIDE.read_text("utf-8"), re.DOTALL)
    (code,) = [block for block in blocks if "Depends(" in block]
    current_default_thread_limiter().total_tokens = 1
    app = FastAPI()
    with Client(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as blocking:
        names: dict[str, Any] = {"kv": kv if "async" in code else blocking}
        exec(code, names)
        account_lock = names["account_lock"]

        @app.post("/{account}")
        def deposit(lock: Annotated[Lock, Depends(account_lock)]) -> int:
            return blocking.increment("deposits", holding=lock)

        async with HttpClient(transport=ASGITransport(app), base_url="http://localhost") as http:
            responses = await asyncio.gather(*(http.post("/7") for _ in range(REQUESTS)))
    assert len({response.json() for response in responses}) == REQUESTS
