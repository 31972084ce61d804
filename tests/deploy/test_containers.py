"""The Dockerfile and the Compose file refer only to files, options and services that exist."""

import asyncio
import fnmatch
import os
import re
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest
import yaml

from kvorum import PermissionDenied
from kvorum_server.config.loading import load
from kvorum_server.config.options import Config
from tests.deploy.containers import DOCKERFILE, ComposeCluster, compose_file, variables_of_image
from tests.deploy.tools import DEPLOY
from tests.kit.cluster import eventually
from tests.kit.docs import ROOT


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
