"""Everything that programs may rely on in an earlier release still exists."""

import asyncio
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest

from tests.kit.cluster import Cluster, python_path
from tests.kit.shell import KVORUM

SCRIPT = Path(__file__).with_name("public_surface.py")
JSON_COMMANDS = ("put key value", "get key", "delete key", "status", "member list", "verify")
PAGES = ("/", "/livez", "/readyz", "/version", "/health", "/api/cluster", "/v1/kv/ready")


def output_of(modules, *command):
    environment = os.environ | {"PYTHONPATH": python_path(modules)}
    return subprocess.check_output(command, env=environment, text=True)


def json_fields(path, value):
    yield path
    if isinstance(value, dict):
        for name, member in value.items():
            yield from json_fields(f"{path}.{name}", member)
    elif isinstance(value, list):
        for member in value:
            yield from json_fields(f"{path}[]", member)


async def http_facts(address):
    facts = set()
    async with aiohttp.ClientSession(f"http://{address}") as http:
        for page in PAGES:
            async with http.get(page) as response:
                if response.status != 404:
                    facts.add(f"GET {page}")
        async with http.get("/metrics") as response:
            facts.update(re.findall(r"(?m)^# TYPE .*", await response.text()))
        async with http.get("/v1/openapi.json") as response:
            paths = (await response.json())["paths"] if response.ok else {}
    return facts | {f"{method} {path}" for path, methods in paths.items() for method in methods}


def surface(modules, directory):
    facts = set(output_of(modules, sys.executable, "-P", SCRIPT).splitlines())
    cluster = Cluster(directory, 1)
    cluster.nodes[0].modules = modules
    options = ("--endpoints", cluster.endpoints, "--timeout", "30", "--output", "json")
    try:
        cluster.start()
        asyncio.run(cluster.ready())
        for command in JSON_COMMANDS:
            printed = output_of(modules, *KVORUM, *options, *command.split())
            facts.update(json_fields(f"{command}: ", json.loads(printed)))
        if "version 0.1.0" not in facts:  # that release does not serve HTTP
            facts |= asyncio.run(http_facts(cluster.endpoints))
    finally:
        cluster.end()
    return facts


@pytest.fixture(scope="module")
def current(tmp_path_factory):
    return surface(None, tmp_path_factory.mktemp("current"))


def test_public_surface_of_release_still_exists(release, old, current, tmp_path):
    released = surface(old, tmp_path)
    assert {"kvorum.Client.put(value=)", "kvorum get", "server option listen"} <= released
    assert sorted(released - current) == [f"version {release.version}"]
