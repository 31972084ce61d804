"""The Dockerfile and the Compose file refer only to files, options and services that exist."""

import asyncio
import fnmatch
import os
import re
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import yaml

from kvorum import TLS, AsyncClient, PermissionDenied
from kvorum_server.config.loading import load
from kvorum_server.config.options import Config
from tests.deploy.tools import DEPLOY
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, eventually
from tests.kit.docs import ROOT

DOCKERFILE = (DEPLOY / "Dockerfile").read_text()


def compose_file() -> dict[str, Any]:
    """Return the parsed Compose file."""
    found: dict[str, Any] = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    return found


def variables_of_image() -> dict[str, str]:
    """Return the KVORUM_ variables that the image sets."""
    return dict(re.findall(r"\b(KVORUM_\w+)=(\S+)", DOCKERFILE))


def test_compose_nodes_are_configured_as_one_cluster() -> None:
    services = compose_file()["services"]
    nodes = {name: one for name, one in services.items() if "--name" in one.get("command", ())}
    configs: dict[str, Config] = {
        name: load(one["command"], variables_of_image() | one["environment"])
        for name, one in nodes.items()
    }
    assert len(nodes) == 3
    for name, config in configs.items():
        assert config.name == name
        assert f"{name}={name}:{config.listen.rpartition(':')[2]}" in config.initial_cluster.split(
            ","
        )
        assert nodes[name]["read_only"]
        assert nodes[name]["tmpfs"] == "/tmp", "kvorum-server verify needs it"
        assert nodes[name]["volumes"] == [f"{name}:{config.data.parent}", "tls:/tls:ro"]
        assert (config.tls_ca, config.tls_certificate) == ("/tls/ca.pem", f"/tls/{name}.pem")
    scraped = yaml.safe_load((DEPLOY / "prometheus/prometheus.yml").read_text())["scrape_configs"]
    assert scraped[0]["static_configs"][0]["targets"] == [f"{name}:7400" for name in nodes]


def test_one_service_builds_the_image_and_the_others_wait_without_pulling() -> None:
    services = compose_file()["services"]
    (builder,) = (name for name, service in services.items() if "build" in service)
    build = services[builder]["build"]
    assert (DEPLOY / build["context"] / build["dockerfile"]).read_text() == DOCKERFILE

    def needs_builder(name: str) -> bool:
        return name == builder or any(map(needs_builder, services[name].get("depends_on", ())))

    sharing = [name for name, one in services.items() if one["image"] == services[builder]["image"]]
    assert len(sharing) == 6
    for name in sharing:
        assert services[name]["pull_policy"] == "never", name
        assert needs_builder(name), name


def test_every_mounted_file_exists() -> None:
    volumes = [one for service in compose_file()["services"].values() for one in service["volumes"]]
    named = compose_file()["volumes"]
    mounted = [one.split(":")[0] for one in volumes]
    files = [one for one in mounted if one.startswith("./")]
    assert len(files) == 3
    assert all((DEPLOY / file).exists() for file in files)
    assert set(mounted) - set(files) == set(named)


class ComposeCluster(Cluster):
    """The nodes and one-off services of the Compose file, run as local processes."""

    def __init__(self, directory: Path) -> None:
        self.tls = directory / "tls"
        self.tls.mkdir()
        self._services = compose_file()["services"]
        assert self.run_once("certificates")
        super().__init__(directory)

    def start(self) -> None:
        """Start the nodes with the options from the Compose file."""
        for node in self.nodes:
            service = self._services[node.name]
            own = [word.replace("/tls/", f"{self.tls}/") for word in service["command"]]
            optional = service["environment"]["KVORUM_TLS_CLIENT_CERTIFICATES"]
            own += ["--queue-metrics-users", service["environment"]["KVORUM_QUEUE_METRICS_USERS"]]
            ca = f"--tls-ca={self.tls}/ca.pem"
            node.start(*own, ca, f"--tls-client-certificates={optional}")

    def run_once(self, name: str, endpoints: str = "", volume: Path | None = None) -> bool:
        """Run the script of the service `name`, and return whether it succeeded."""
        service = self._services[name]
        variables = {
            variable: value.replace("/tls/", f"{self.tls}/")
            for variable, value in service["environment"].items()
        }
        programs = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        (script,) = service["command"]
        command = [
            *service["entrypoint"],
            script.replace("$$", "$").replace("/tls/", f"{self.tls}/"),
        ]
        done = subprocess.run(
            command,
            cwd=volume or self.tls,
            env=variables | {"PATH": programs, "KVORUM_ENDPOINTS": endpoints},
            check=False,
        )
        return done.returncode == 0

    def client_of(self, user: str) -> AsyncClient:
        """Return a client with the certificate that the Compose file created for `user`."""
        files = [str(self.tls / name) for name in ("ca.pem", f"{user}.pem", f"{user}.key")]
        return AsyncClient(self.endpoints, tls=TLS(*files), timeout=WAIT_TIMEOUT_SECONDS)


@pytest.fixture
def composed(tmp_path: Path) -> Iterator[ComposeCluster]:
    """Yield the started Compose cluster."""
    cluster = ComposeCluster(tmp_path)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.end()


def test_volume_for_applications_has_only_the_ca_certificate(
    composed: ComposeCluster, tmp_path: Path
) -> None:
    assert compose_file()["services"]["ca"]["volumes"][0] == "ca:/var/lib/kvorum"
    volume = tmp_path / "ca"
    volume.mkdir()
    assert composed.run_once("ca", volume=volume)
    assert os.listdir(volume) == ["ca.pem"]
    assert (volume / "ca.pem").read_bytes() == (composed.tls / "ca.pem").read_bytes()


async def test_compose_cluster_enables_tls_and_auth(composed: ComposeCluster) -> None:
    async def users_exist() -> bool:
        return await asyncio.to_thread(composed.run_once, "users", composed.endpoints)

    for _ in range(2):  # each `up` runs both again
        assert composed.run_once("certificates")
        await eventually(users_exist, "the restarted `users` service succeeds")
    async with composed.client_of("admin") as admin, composed.client_of("prometheus") as watcher:
        assert (await admin.accounts()).enabled
        await admin.put("a", "1")
        assert len(await watcher.members()) == 3
        with pytest.raises(PermissionDenied, match="may read the key 'a'"):
            await watcher.get("a")
        await admin.queue("mail").put("job")
    context = ssl.create_default_context(cafile=composed.tls / "ca.pem")
    context.load_cert_chain(composed.tls / "prometheus.pem", composed.tls / "prometheus.key")

    async def reports_queue() -> bool:
        async with aiohttp.ClientSession() as http:
            pages = [
                await (await http.get(f"https://{node.address}/metrics", ssl=context)).text()
                for node in composed.nodes
            ]
        return 'kvorum_queue_jobs{queue="mail",state="waiting"} 1.0' in "".join(pages)

    await eventually(reports_queue, "the user of Prometheus gets the metrics of the queue")


def test_docker_build_context_contains_only_sources() -> None:
    """Every input of the wheel is tracked in Git and not excluded by ``.dockerignore``."""
    lines = (ROOT / ".dockerignore").read_text().splitlines()
    allowed = {line[1:] for line in lines if line.startswith("!")}
    assert "*" in lines
    tracked = subprocess.run(
        ["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True
    )
    top_directories = {Path(file).parts[0] for file in tracked.stdout.splitlines()}
    assert allowed <= top_directories
    wheel = re.findall(r'"(\w+)/kvorum\w*"', (ROOT / "pyproject.toml").read_text())
    assert {*wheel, "pyproject.toml", "tools", "requirements"} <= allowed
    assert not any(fnmatch.fnmatch(one, "tests*") for one in allowed)
