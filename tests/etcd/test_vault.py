"""Vault with its etcd storage backend in high-availability mode."""

import json
from pathlib import Path
from typing import Any

import aiohttp

from tests.kit.cluster import Cluster, eventually, free_ports
from tests.kit.programs import require
from tests.kit.server_process import ServerProcess, until_listening


class Vault(ServerProcess):
    """One Vault server that stores its data in `cluster`."""

    def __init__(self, name: str, directory: Path, cluster: Cluster) -> None:
        self.address, cluster_address = (f"127.0.0.1:{port}" for port in free_ports(2))
        # Vault gets one node and discovers the others through the member list.
        storage = {"address": f"http://{cluster.nodes[0].address}", "ha_enabled": "true"}
        listener = {"address": self.address, "cluster_address": cluster_address}
        config = {
            "storage": {"etcd": storage | {"lock_timeout": "5s"}},
            "listener": {"tcp": listener | {"tls_disable": True}},
            "api_addr": f"http://{self.address}",
            "cluster_addr": f"https://{cluster_address}",
            "disable_mlock": True,
        }
        path = directory / f"{name}.json"
        path.write_text(json.dumps(config))
        command = [require("vault"), "server", f"-config={path}"]
        super().__init__(name, command, directory / f"{name}.log")

    async def call(self, method: str, path: str, token: str = "", **body: object) -> Any:
        """Call the HTTP API, assert that it succeeds, and return the decoded response."""
        url, headers = f"http://{self.address}/v1/{path}", {"X-Vault-Token": token}
        async with aiohttp.request(method, url, json=body or None, headers=headers) as response:
            assert response.ok, await response.text()
            return await response.json(content_type=None)

    async def is_active(self) -> bool:
        """Return whether this server is unsealed and holds the lock."""
        async with aiohttp.request("GET", f"http://{self.address}/v1/sys/health") as response:
            return response.status == 200


async def test_standby_takes_over_with_all_secrets_after_active_server_is_killed(
    cluster: Cluster, tmp_path: Path
) -> None:
    first, second = Vault("first", tmp_path, cluster), Vault("second", tmp_path, cluster)
    with first.started(), second.started():
        await until_listening(first.address)
        created = await first.call("PUT", "sys/init", secret_shares=1, secret_threshold=1)
        (key,), token = created["keys"], created["root_token"]
        await first.call("PUT", "sys/unseal", key=key)
        await eventually(first.is_active, "the first server is active")
        await first.call("POST", "sys/mounts/secret", token, type="kv")
        for name in ("a", "b", "deleted"):
            await first.call("PUT", f"secret/{name}", token, value=name)
        await first.call("DELETE", "secret/deleted", token)

        await until_listening(second.address)
        await second.call("PUT", "sys/unseal", key=key)

        async def is_waiting_for_lock() -> bool:
            async with cluster.client() as kv:
                return await kv.count(prefix="/vault/core/lock/") == 2

        await eventually(is_waiting_for_lock, "the second server waits for the lock")
        leader = await second.call("GET", "sys/leader")
        assert (leader["is_self"], leader["leader_address"]) == (False, f"http://{first.address}")

        first.kill()
        await eventually(second.is_active, "the second server is active")
        assert (await second.call("LIST", "secret", token))["data"] == {"keys": ["a", "b"]}
        assert (await second.call("GET", "secret/a", token))["data"] == {"value": "a"}
        await second.call("PUT", "secret/a", token, value="changed")
        assert (await second.call("GET", "secret/a", token))["data"] == {"value": "changed"}
