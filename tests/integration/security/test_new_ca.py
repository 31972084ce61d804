"""CA rotation without downtime, following the steps in docs/operate/security.md."""

import re
import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest

from kvorum import TLS, AsyncClient, KvorumError, problems_of
from kvorum_cli.certificates import Certificate, make_ca, make_node, make_user, read_certificates
from kvorum_cli.main import run
from tests.integration.support.secure_node import tls_node
from tests.kit.certificates import Authority
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, eventually

PAGE = Path(__file__).resolve().parents[3] / "docs/operate/security.md"


def install(source: Path, target: Path) -> None:
    """Replace `target` atomically with a copy of `source`."""
    target.parent.mkdir(exist_ok=True)
    fresh = target.with_suffix(".new")
    shutil.copy(source, fresh)
    fresh.replace(target)


def options(node_directory: Path) -> list[str]:
    """Return the TLS options for a node whose files are in `node_directory`."""
    files = {"ca": "ca.pem", "certificate": "own.pem", "key": "own.key"}
    return [
        word
        for name, file in files.items()
        for word in (f"--tls-{name}", str(node_directory / file))
    ]


async def can_query(address: str, tls: TLS) -> bool:
    """Return whether the node at `address` and a client with `tls` accept each other."""
    async with AsyncClient(address, tls=tls, timeout=5) as kv:
        try:
            return bool(await kv.status(address))
        except KvorumError:
            return False


async def wait_until_all_respond(cluster: Cluster, tls: TLS, description: str) -> None:
    """Wait until every node and a client with `tls` accept each other's certificates."""
    for node in cluster.nodes:
        await eventually(partial(can_query, node.address, tls), f"{node.name} {description}")


async def all_are_connected(kv: AsyncClient) -> bool:
    """Return whether every node is connected to every other node."""
    members = [member for status in (await kv.cluster_status()).nodes for member in status.members]
    return len(members) == 9 and all(member.connected for member in members)


async def last_step(cluster: Cluster, tls: TLS) -> bytes | None:
    """Wait until all nodes are connected, and return the value of the key ``step``.

    The test writes this key to record its progress.
    """
    async with AsyncClient(cluster.endpoints, tls=tls, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        await eventually(partial(all_are_connected, kv), "all nodes are connected")
        item = await kv.get("step")
        return None if item is None else item.value


async def test_ca_is_rotated_on_a_running_cluster(tmp_path: Path) -> None:
    old, new, both = tmp_path / "old", tmp_path / "new", tmp_path / "both.pem"
    cluster = Cluster(tmp_path)
    for directory in (old, new):
        make_ca(directory)
        make_user(directory, "ann")
        for node in cluster.nodes:
            make_node(directory, node.name)
    both.write_bytes((new / "ca.pem").read_bytes() + (old / "ca.pem").read_bytes())
    before = TLS(both, old / "ann.pem", old / "ann.key")
    after = TLS(both, new / "ann.pem", new / "ann.key")
    only_new = TLS(new / "ca.pem", new / "ann.pem", new / "ann.key")
    node_directories = {node: tmp_path / f"of-{node.name}" for node in cluster.nodes}
    # The client's files are rotated too, because it opens a new connection after an election.
    of_ann = tmp_path / "of-ann"
    rotated = TLS(of_ann / "ca.pem", of_ann / "own.pem", of_ann / "own.key")
    owners = {"ann": of_ann} | {node.name: path for node, path in node_directories.items()}

    def certify(directory: Path) -> None:
        for name, own_directory in owners.items():
            for end in ("key", "pem"):
                install(directory / f"{name}.{end}", own_directory / f"own.{end}")

    def trust(authorities: Path) -> None:
        for own_directory in owners.values():
            install(authorities, own_directory / "ca.pem")

    async def is_forgotten() -> bool:
        return not any([await can_query(node.address, before) for node in cluster.nodes])

    trust(old / "ca.pem")
    certify(old)
    try:
        for node, node_directory in node_directories.items():
            node.start(*options(node_directory))
        async with AsyncClient(cluster.endpoints, tls=rotated, timeout=WAIT_TIMEOUT_SECONDS) as kv:
            await kv.put("step", "all know the old CA")
            assert not await can_query(cluster.nodes[0].address, after)
            trust(both)
            await wait_until_all_respond(cluster, after, "trusts both CAs")
            certify(new)
            await wait_until_all_respond(cluster, only_new, "has a new certificate")
            trust(new / "ca.pem")
            await eventually(is_forgotten, "no node trusts the old CA")
            await kv.put("step", "done")
        cluster.nodes[0].kill()
        cluster.nodes[0].start(*options(node_directories[cluster.nodes[0]]))
        assert await last_step(cluster, only_new) == b"done"
    finally:
        cluster.end()


def test_renewal_after_the_documented_rotations_uses_the_new_ca(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    section = PAGE.read_text().partition("### A new CA")[2].partition("\n### ")[0]
    commands = re.findall(r"(?:^ *\$ |Run `)([^`\n]+)", section, re.MULTILINE)
    monkeypatch.chdir(tmp_path)
    directory = Path("kvorum-certs")
    authority = make_ca(directory).certificate
    make_node(directory, "n1", ["db1"])
    for _ in range(2):
        for command in commands:
            if command.startswith("kvorum "):
                assert run(command.split()[1:]) == 0
            else:
                subprocess.run(["sh", "-c", command], check=True)
        previous = authority
        (authority,) = map(Certificate.of, read_certificates(directory / "ca.pem"))
        renewed = make_node(directory, "n1", force=True).certificate
        assert renewed.issuer == authority.name != previous.name
        assert "db1" in renewed.hosts


async def test_doctor_reports_a_certificate_from_an_untrusted_ca(tmp_path: Path) -> None:
    async with tls_node(tmp_path) as (node, kv, _):

        async def reports() -> list[str]:
            problems = problems_of(await kv.cluster_status())
            return [problem.text for problem in problems if "cannot restart" in problem.text]

        assert await reports() == []
        other = Authority(tmp_path / "other").node("n1")
        install(Path(other.certificate), Path(node.config.tls_certificate))
        install(Path(other.key), Path(node.config.tls_key))
        (report,) = await reports()
        assert "unknown CA" in report
        authorities = Path(node.config.tls_ca)
        authorities.write_bytes(authorities.read_bytes() + Path(other.ca).read_bytes())
        assert await reports() == []
