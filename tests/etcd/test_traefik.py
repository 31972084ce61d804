"""Traefik with its etcd configuration provider."""

from functools import partial
from pathlib import Path

import aiohttp

from kvorum import AsyncClient
from tests.kit.cluster import Cluster, eventually, free_ports
from tests.kit.programs import require
from tests.kit.server_process import ServerProcess, until_listening

ROUTER = "traefik/http/routers/test"


async def test_routes_follow_the_keys(cluster: Cluster, kv: AsyncClient, tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = [
        require("traefik"),
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
        f"--entrypoints.web.address={address}",
        f"--providers.etcd.endpoints={cluster.endpoints}",
        "--providers.providersthrottleduration=100ms",
    ]

    async def has_status(path: str, status: int) -> bool:
        async with aiohttp.request("GET", f"http://{address}{path}") as response:
            return response.status == status

    # Traefik's built-in service `noop` responds with 418, so the test needs no backend.
    await kv.put(f"{ROUTER}/service", "noop@internal")
    await kv.put(f"{ROUTER}/rule", "Path(`/old`)")
    with ServerProcess("traefik", command, tmp_path / "traefik.log").started():
        await until_listening(address)
        await eventually(partial(has_status, "/old", 418), "Traefik has read the route")
        await kv.put(f"{ROUTER}/rule", "Path(`/new`)")
        await eventually(partial(has_status, "/new", 418), "Traefik has seen the change")
        assert await has_status("/old", 404)
