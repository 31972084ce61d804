"""A real kube-apiserver on loopback and an HTTP client for it, for tests and benchmarks."""

import asyncio
import contextlib
import json
import secrets
import ssl
from collections.abc import AsyncIterator, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Any

import aiohttp

from kvorum_proto.net.tls import TlsFiles
from tests.kit.certificates import Authority
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, free_ports
from tests.kit.server_process import ServerProcess

START_TIMEOUT_SECONDS = 90
POLL_SECONDS = 0.1

Object = dict[str, Any]
"""A Kubernetes object, list or watch event, decoded from JSON."""


class ApiServer(ServerProcess):
    """One kube-apiserver process that stores its data at `endpoints` (comma-separated addresses).

    `program` is the path of kube-apiserver, and `options` are added to its command line. With
    `store_tls`, it connects to the store with TLS and presents that client certificate.
    """

    def __init__(
        self,
        program: str,
        directory: Path,
        endpoints: str,
        options: Sequence[str] = (),
        store_tls: TlsFiles | None = None,
    ) -> None:
        files = Authority(directory).server("127.0.0.1")
        (port,) = free_ports(1)
        self.url, self.ca, self.token = f"https://127.0.0.1:{port}", files.ca, secrets.token_hex()
        self.directory = directory
        (directory / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        scheme = "https" if store_tls else "http"
        settings = {
            "etcd-servers": ",".join(f"{scheme}://{one}" for one in endpoints.split(",")),
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "secure-port": port,
            "endpoint-reconciler-type": "none",  # endpoints may not be loopback addresses
            "service-cluster-ip-range": "10.0.0.0/24",
            "tls-cert-file": files.certificate,
            "tls-private-key-file": files.key,
            "token-auth-file": directory / "tokens",
            "service-account-issuer": self.url,
            "service-account-key-file": files.certificate,
            "service-account-signing-key-file": files.key,
        }
        if store_tls:
            settings["etcd-cafile"] = store_tls.ca
            settings["etcd-certfile"] = store_tls.certificate
            settings["etcd-keyfile"] = store_tls.key
        command = [program, *(f"--{name}={value}" for name, value in settings.items()), *options]
        self.log_path = directory / "kube-apiserver.log"
        super().__init__("kube-apiserver", command, self.log_path)

    async def ready(self) -> None:
        """Wait until the readiness checks pass and the default namespace exists."""
        async with asyncio.timeout(START_TIMEOUT_SECONDS), self.client() as client:
            for path in ("/readyz", "/api/v1/namespaces/default"):
                while not await client.is_ok(path):
                    assert self.running, f"kube-apiserver exited; see {self.log_path}"
                    await asyncio.sleep(POLL_SECONDS)

    @contextlib.asynccontextmanager
    async def client(self) -> AsyncIterator[ApiClient]:
        """Yield a client with all permissions."""
        async with aiohttp.ClientSession(
            self.url,
            connector=aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=self.ca)),
            headers={"Authorization": f"Bearer {self.token}"},
            timeout=aiohttp.ClientTimeout(sock_read=2 * WAIT_TIMEOUT_SECONDS),
        ) as session:
            yield ApiClient(session)


class ApiError(Exception):
    """The API server returned the HTTP error `status`."""

    def __init__(self, status: int, body: str) -> None:
        super().__init__(f"{status}: {body}")
        self.status = status


class ApiClient:
    """Calls the Kubernetes API. Keyword arguments become query parameters."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self.session = session

    async def is_ok(self, path: str) -> bool:
        """Return whether a GET of `path` succeeds."""
        try:
            async with self.session.get(path) as response:
                await response.read()  # so that the connection returns to the pool
                return response.ok
        except aiohttp.ClientConnectionError:
            return False

    async def call(
        self, method: str, path: str, body: Object | None = None, **query: str | int
    ) -> Object:
        """Send one request and return the response. Raise ApiError if it fails."""
        async with self.session.request(method, path, json=body, params=query) as response:
            await raise_for_status(response)
            result: Object = await response.json()
        return result

    @contextlib.asynccontextmanager
    async def watch(self, path: str, version: str) -> AsyncIterator[AsyncIterator[Object]]:
        """Yield the events of the collection `path` after the resource version `version`."""
        query = {"watch": "true", "resourceVersion": version}
        async with self.session.get(path, params=query) as response:
            await raise_for_status(response)
            try:
                yield (json.loads(line) async for line in response.content)
            finally:
                # A graceful TLS shutdown could outlast the event loop and leak the socket.
                if response.connection and response.connection.transport:
                    response.connection.transport.abort()


async def raise_for_status(response: aiohttp.ClientResponse) -> None:
    """Raise ApiError with the server's explanation if `response` is an error."""
    if response.status >= HTTPStatus.BAD_REQUEST:
        raise ApiError(response.status, await response.text())


def config_map(name: str, value: str = "") -> Object:
    """Return a ConfigMap with `value` under the key ``value``."""
    metadata, data = {"name": name}, {"value": value}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}
