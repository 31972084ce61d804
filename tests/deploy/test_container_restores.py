"""The manual's restore procedures for containers, with local processes in place of containers."""

import asyncio
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from tests.deploy.containers import DOCKERFILE, ComposeCluster, compose_file, variables_of_image
from tests.integration.life.manual import Section
from tests.kit.cluster import Cluster, NodeProcess, running_cluster

(ENTRYPOINT,) = re.findall(r'^ENTRYPOINT \["(\S+)"\]', DOCKERFILE, re.MULTILINE)

pytestmark = pytest.mark.slow


def in_container(node: NodeProcess, words: Sequence[str], variables: Mapping[str, str]) -> str:
    """Run `words` with only the variables of the image and `variables`, on the volume of `node`.

    A final "< FILE" pipes that file to the program, as Docker does.
    """
    directory, piped = node.data.parent, b""
    if words[-2:-1] == ["<"]:
        words, piped = words[:-2], (directory / words[-1]).read_bytes()
    environment = variables_of_image() | dict(variables)
    environment["KVORUM_DATA"] = environment["KVORUM_DATA"].replace(
        "/var/lib/kvorum/data", str(node.data)
    )
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(words, input=piped, env=environment, capture_output=True, check=False)
    assert done.returncode == 0, f"{words}\n{done.stdout.decode()}{done.stderr.decode()}"
    return done.stdout.decode()


def run_compose_command(cluster: ComposeCluster, command: str) -> str:
    """Emulate `command`, and return its output."""
    nodes = {node.name: node for node in cluster.nodes}
    match shlex.split(command):
        case ["export", "COMPOSE_FILE=deploy/compose.yaml"]:
            return ""
        case ["docker", "compose", "stop", *names]:
            for name in names:
                nodes[name].end()
            return ""
        case ["docker", "compose", "up", "--detach"]:
            cluster.start()
            return ""
        case ["docker", "compose", "exec", "-T", name, *words]:
            assert nodes[name].running
        case ["docker", "compose", "exec", name, *words] if "<" not in words:
            assert nodes[name].running
        case ["docker", "compose", "run", "--rm", "-T", "--entrypoint", program, name, *words]:
            words.insert(0, program)
        case ["docker", "compose", "run", "--rm", name, *words] if "<" not in words:
            words.insert(0, ENTRYPOINT)
        case _:
            pytest.fail(f"cannot emulate {command!r}")
    variables = {
        variable: value.replace("/tls/", f"{cluster.tls}/")
        for variable, value in compose_file()["services"][name]["environment"].items()
    }
    local = {"KVORUM_ENDPOINTS": cluster.endpoints, "KVORUM_INITIAL_CLUSTER": cluster.initial}
    assert local.keys() <= variables.keys()
    return in_container(nodes[name], words, variables | local)


def run_docker_command(node: NodeProcess, command: str) -> None:
    """Emulate `command` on the machine of `node`, whose container is the one in deploy.md."""
    started = Section("deploy.md", "Docker").command("^docker run --detach")
    container = re.findall(r"--name (\S+)", started)[0]
    (image,) = re.findall(r" (kvorum:[\d.]+) ", started)
    generic = command.replace(image, "IMAGE")
    generic = re.sub(rf"(stop|start|--volumes-from) {container}\b", r"\1 NODE", generic)
    match shlex.split(generic.replace(" --volumes-from NODE ", " VOLUMES ")):
        case ["docker", "stop", "NODE"]:
            node.end()
        case ["docker", "start", "NODE"]:
            node.start()
        case ["docker", "run", "--rm", "VOLUMES", "IMAGE", *words] if "<" not in words:
            in_container(node, [ENTRYPOINT, *words], {})
        case ["docker", "run", "--rm", "--interactive", "VOLUMES", "--entrypoint", *words]:
            assert words.pop(1) == "IMAGE"
            in_container(node, words, {})
        case _:
            pytest.fail(f"cannot emulate {command!r}")


async def save_and_change(cluster: Cluster, directory: Path) -> None:
    async with cluster.client() as kv:
        await kv.put("key", "saved")
        await kv.backup(directory / "nightly.kvb")
        await kv.put("key", "lost")


async def check_restored(cluster: Cluster) -> None:
    async with cluster.client() as kv:
        item = await kv.get("key")
        assert item is not None
        assert item.value == b"saved"
        assert len(await kv.members()) == 3


@pytest.mark.rotated
async def test_compose_procedure_restores_after_the_loss_of_a_volume(tmp_path: Path) -> None:
    cluster = ComposeCluster(tmp_path)
    try:
        cluster.start()
        await cluster.ready()
        assert await asyncio.to_thread(cluster.run_once, "users", cluster.endpoints)
        await save_and_change(cluster, tmp_path)
        output = ""
        for command in Section("backup.md", "Restore with Compose").block():
            output += await asyncio.to_thread(run_compose_command, cluster, command)
            if " stop " in command:
                shutil.rmtree(cluster.nodes[0].data)
        assert "would lose 1 later change of the running cluster" in output
        await check_restored(cluster)
    finally:
        cluster.end()


async def test_docker_procedure_restores_the_old_members(tmp_path: Path) -> None:
    stop, restore, reset, start = Section("backup.md", "Restore with Docker").block()
    async with running_cluster(tmp_path, 3) as cluster:
        await save_and_change(cluster, tmp_path)
        first, *others = nodes = cluster.nodes
        for command, machines in (stop, nodes), (restore, [first]), (reset, others), (start, nodes):
            for node in machines:
                run_docker_command(node, command)
        await check_restored(cluster)
