"""``python -m bench.instructions``: count the instructions that one request costs each node.

Three nodes run under valgrind's callgrind, and one client sends its requests one after another.
Unlike CPU time, the counts hardly depend on other load, so they reveal a change of one percent.
They omit the kernel's work. Followers apply smaller batches under valgrind, which raises their
counts.

``--keep`` saves the profiles for ``callgrind_annotate --inclusive=yes``.
"""

import argparse
import asyncio
import re
import shutil
import subprocess
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path

import grpc

from bench.load import VALUE_BYTES
from kvorum import AsyncClient
from kvorum_proto.etcd_pb2 import PutRequest
from tests.kit.cluster import Cluster, Location, NodeProcess, loopback

NODES = 3
WARM_UP_REQUESTS = 50
START_TIMEOUT_SECONDS = 300
OPTIONS = ("--tick-ms", "500", "--slow-request-ms", "60000")
"""Long ticks keep the periodic work out of the counts, although valgrind slows the requests."""
VALUE = bytes(VALUE_BYTES)

Workload = Callable[[], Awaitable[object]]


def workloads(kv: AsyncClient, channel: grpc.aio.Channel) -> dict[str, Workload]:
    async def lock_cycle() -> None:
        async with kv.lock("lock", ttl=600):
            pass

    async def transfer() -> None:
        async with kv.transaction() as transaction:
            for key in ("source", "target"):
                await transaction.get(key)
                transaction.put(key, "0")

    etcd_put = channel.unary_unary("/etcdserverpb.KV/Put", PutRequest.SerializeToString)
    return {
        "put": lambda: kv.put("key", VALUE),
        "get": lambda: kv.get("key"),
        "lock": lock_cycle,
        "transfer": transfer,
        "etcd-put": lambda: etcd_put(PutRequest(key=b"key", value=VALUE)),
    }


def control(nodes: list[NodeProcess], option: str) -> None:
    pids = [str(node.pid) for node in nodes]
    subprocess.run(["callgrind_control", option, *pids], check=True, capture_output=True)


def take_profile(directory: Path, node: NodeProcess, name: str) -> int:
    """Rename the last dump of `node` to `name`, and return its number of instructions."""
    (dump,) = directory.glob(f"dump.{node.pid}.*")
    total = re.search(r"^totals: (\d+)", dump.rename(directory / name).read_text(), re.MULTILINE)
    assert total is not None, f"{name} is not a complete profile"
    return int(total[1])


async def measure(cluster: Cluster, directory: Path, requests: int) -> None:
    async with cluster.client(timeout=START_TIMEOUT_SECONDS) as kv:
        await kv.put("key", VALUE)
        leader = await cluster.leader()
        followers = [node for node in cluster.nodes if node is not leader]
        roles = {"leader": leader, "follower-1": followers[0], "follower-2": followers[1]}
        control(cluster.nodes, "--instr=on")
        print(f"| thousands of instructions | {' | '.join(roles)} | total |")
        print("|---" * (len(roles) + 2) + "|")
        async with grpc.aio.insecure_channel(leader.address) as channel:
            for name, request in workloads(kv, channel).items():
                for _ in range(WARM_UP_REQUESTS):
                    await request()
                control(cluster.nodes, "--zero")
                for _ in range(requests):
                    await request()
                control(cluster.nodes, "--dump")
                counts = [
                    take_profile(directory, node, f"{name}.{role}.callgrind") / requests / 1000
                    for role, node in roles.items()
                ]
                cells = " | ".join(f"{count:.0f}" for count in (*counts, sum(counts)))
                print(f"| {name} | {cells} |", flush=True)


def main() -> None:
    """Run the benchmark and print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--requests", type=int, default=300, help="requests of each kind")
    parser.add_argument(
        "--modules", type=Path, help="run the nodes with the packages in this folder"
    )
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="save the profiles there")
    options = parser.parse_args()
    if shutil.which("callgrind_control") is None:
        raise SystemExit("valgrind is not installed; install it (Debian: apt-get install valgrind)")
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        launcher = ("valgrind", "--tool=callgrind", "--instr-atstart=no")
        launcher += (f"--callgrind-out-file={directory}/dump.%p",)
        locations = [Location(location.address, launcher) for location in loopback(NODES)]
        cluster = Cluster(directory, options=OPTIONS, locations=locations)
        for node in cluster.nodes:
            node.modules = options.modules
        try:
            cluster.start()
            asyncio.run(measure(cluster, directory, options.requests))
        finally:
            cluster.end()
        if options.keep:
            options.keep.mkdir(parents=True, exist_ok=True)
            for profile in directory.glob("*.callgrind"):
                shutil.copy(profile, options.keep)


if __name__ == "__main__":
    main()
