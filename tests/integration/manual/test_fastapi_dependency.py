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

GUIDE = Path(__file__).parents[3] / "docs/guide/locks.md"
REQUESTS = 3


def dependency_of_guide(kv: AsyncClient) -> Any:
    """Return the guide's dependency, declared as the comment in its example advises."""
    blocks = re.findall(r"```python\n(.*?)```", GUIDE.read_text("utf-8"), re.DOTALL)
    (code,) = [block for block in blocks if "Depends(" in block]
    (declaration,) = re.findall(r"# for (Depends\(.*\))", code)
    names: dict[str, Any] = {"kv": kv, "Depends": Depends}
    exec(code, names)
    return eval(declaration, names)


async def test_dependency_with_more_requests_than_threads_serves_all(
    cluster: Cluster, kv: AsyncClient
) -> None:
    account_lock = dependency_of_guide(kv)
    current_default_thread_limiter().total_tokens = 1
    app = FastAPI()
    with Client(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as blocking:

        @app.post("/{account}")
        def deposit(lock: Annotated[Lock, account_lock]) -> int:
            return blocking.increment("deposits", holding=lock)

        async with HttpClient(transport=ASGITransport(app), base_url="http://localhost") as http:
            responses = await asyncio.gather(*(http.post("/7") for _ in range(REQUESTS)))
    assert len({response.json() for response in responses}) == REQUESTS


async def test_dependency_whose_lock_is_broken_fails_the_request(kv: AsyncClient) -> None:
    account_lock = dependency_of_guide(kv)
    app = FastAPI()

    @app.post("/{account}")
    async def report(lock: Annotated[Lock, account_lock]) -> None:
        await kv.break_lock("account/7", lock.token)

    transport = ASGITransport(app, raise_app_exceptions=False)
    async with HttpClient(transport=transport, base_url="http://localhost") as http:
        assert (await http.post("/7")).status_code == 500
