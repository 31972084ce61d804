"""The names that the manual of the previous release shows still exist."""

import asyncio
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import aiohttp

from tests.integration.support.released import RELEASES, ROOT, installed
from tests.kit.cluster import Cluster, python_path
from tests.kit.shell import KVORUM

SCRIPT = Path(__file__).with_name("public_surface.py")
JSON_COMMANDS = ("put key value", "get key", "delete key", "status", "member list", "verify")
PAGES = ("/", "/livez", "/readyz", "/version", "/health", "/api/cluster", "/v1/kv/ready")
MANUAL = ("README.md", "docs", ":!docs/develop", "proto/kvorum_proto/store.proto")
WORD = "[A-Za-z_][A-Za-z0-9_-]*"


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
        facts |= asyncio.run(http_facts(cluster.endpoints))
    finally:
        cluster.end()
    return facts


def words_of_manual(release):
    """Return the words of the user's manual of `release`."""
    command = ["git", "grep", "-hIoE", WORD, release.commit, "--", *MANUAL]
    return set(subprocess.check_output(command, cwd=ROOT, text=True).split())


def test_names_in_the_manual_of_the_previous_release_still_exist(tmp_path_factory):
    release = RELEASES[-1]
    released = surface(installed(release), tmp_path_factory.mktemp("released"))
    words = words_of_manual(release)
    shown = {fact for fact in released if words.issuperset(re.findall(WORD, fact))}
    assert shown >= {
        "kvorum.Client.put(value=)",
        "kvorum.Client.raise_level",
        "kvorum cluster level",
        "server option initial_level",
    }
    current = surface(None, tmp_path_factory.mktemp("current"))
    assert sorted(shown - current) == [f"version {release.version}"]
