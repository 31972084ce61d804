"""A real etcd on loopback, as a reference for tests and benchmarks."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import grpc

from kvorum_proto import etcd_pb2 as etcd
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, free_ports
from tests.kit.etcd_stub import UNLIMITED, EtcdStub

CHANNEL_OPTIONS = (
    *UNLIMITED,
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 100),
)


def member_commands(directory: Path, count: int, program: str = "etcd") -> dict[str, list[str]]:
    """Return the commands that start an etcd cluster of `count` members, by client address."""
    ports = free_ports(2 * count)
    peers = [f"http://127.0.0.1:{port}" for port in ports[count:]]
    initial = ",".join(f"e{number}={peer}" for number, peer in enumerate(peers))
    commands = {}
    for number, peer in enumerate(peers):
        name, address = f"e{number}", f"127.0.0.1:{ports[number]}"
        url = f"http://{address}"
        command = [program, "--name", name, "--data-dir", str(directory / name)]
        command += ["--listen-client-urls", url, "--advertise-client-urls", url]
        command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        command += ["--initial-cluster", initial, "--initial-cluster-state", "new"]
        commands[address] = command
    return commands


@contextlib.contextmanager
def running_etcd(directory: Path, *options: str) -> Iterator[str]:
    """Run one etcd member with the extra command-line `options`, and yield its ``host:port`` once
    it serves reads. Its data and ``etcd.log`` are stored in `directory`.
    """
    directory.mkdir(parents=True, exist_ok=True)
    ((address, command),) = member_commands(directory, 1).items()
    with (directory / "etcd.log").open("ab") as log:
        process = subprocess.Popen(
            [*command, *options], stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    try:
        with grpc.insecure_channel(address, CHANNEL_OPTIONS) as channel:
            read = etcd.RangeRequest(key=b"ready")
            EtcdStub(channel).Range(read, wait_for_ready=True, timeout=WAIT_TIMEOUT_SECONDS)
        yield address
    finally:
        process.kill()
        process.wait()
