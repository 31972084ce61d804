"""The recorded scenarios. Each returns random images of its disk, and the check for them."""

import random
import signal
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from kvorum import KvorumError
from tests.kit.cluster import Cluster, eventually, run_program
from tests.kit.fork_server import KVORUM
from tests.power_loss.images import Image, read_files
from tests.power_loss.nodes import Nodes, last_line, listening, until_exit
from tests.power_loss.recording import Recording
from tests.power_loss.trace import Kind
from tests.power_loss.workload import write

DISK_ERRORS = (
    "write *.wal",
    "sync *.wal",
    "sync */log",
    "write *.sst",
    "sync *.sst",
    "write */MANIFEST-*",
    "sync */MANIFEST-*",
    "sync */state",
)
"""The calls that can fail, in the form of ``DISK_ERROR`` in ``disk.c``."""


@dataclass(frozen=True)
class Outcome:
    recording: Recording
    check: Callable[[Image], Awaitable[None]]
    first: int = 0
    """The number of records that precede the part of the trace that the scenario tests."""

    def images(self, count: int, rng: random.Random) -> Iterable[Image]:
        return self.recording.images(count, rng, self.first)


async def _write(cluster: Cluster, recording: Recording, count: int) -> None:
    async with cluster.client() as kv:
        await write(kv, recording.trace, count)


async def _reclaim(cluster: Cluster) -> None:
    async with cluster.client() as kv:
        await kv.reclaim_space()


async def _record_writes(nodes: Nodes, recording: Recording, count: int) -> None:
    with nodes.recorded(recording) as cluster:
        cluster.start()
        await listening(cluster)
        await _write(cluster, recording, count)


async def first_start(directory: Path, rng: random.Random) -> Outcome:
    """A node creates its data directory and accepts its first writes."""
    nodes = Nodes(directory, 1, f"--consensus={rng.choice(['raft', 'paxos'])}")
    recording = Recording(directory)
    await _record_writes(nodes, recording, 2)
    return Outcome(recording, nodes.check)


async def load(directory: Path, rng: random.Random) -> Outcome:
    """A node rotates its log, writes checkpoints and compacts, with a kill -9 and a shutdown."""
    nodes = Nodes(directory, 1, f"--partitions={rng.choice([1, 3])}")
    recording = Recording(directory)
    with nodes.recorded(recording) as cluster:
        (node,) = cluster.nodes
        node.start()
        await _write(cluster, recording, 1)
        with recording.trace.locked():
            first = len(recording.trace.records())
        await _write(cluster, recording, 60)
        with recording.trace.locked():
            node.kill()
        node.start()
        await _write(cluster, recording, 60)
        await _reclaim(cluster)
        node.signal(signal.SIGTERM)
        assert node.wait() == 0, node.log
    recording.require("REMOVE n#/log/#.wal", "SYNCED n#/state/#.sst", "REMOVE n#/state/#.sst")
    return Outcome(recording, nodes.check, first)


async def recovery(directory: Path, rng: random.Random) -> Outcome:
    """A node starts on the image of an earlier power loss."""
    nodes = Nodes(directory, 1)
    earlier = Recording(directory)
    await _record_writes(nodes, earlier, 60)
    (image,) = earlier.images(1, rng, len(earlier.records) // 2)
    recording = Recording(directory, image)
    await _record_writes(nodes, recording, 2)
    return Outcome(recording, nodes.check)


async def snapshot(directory: Path, rng: random.Random) -> Outcome:
    """One of three nodes misses writes and installs a snapshot. All lose power together."""
    nodes = Nodes(directory, 3, f"--consensus={rng.choice(['raft', 'paxos'])}")
    recording = Recording(directory)
    with nodes.recorded(recording) as cluster:
        cluster.start()
        await _write(cluster, recording, 10)
        await cluster.caught_up()
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        with recording.trace.locked():
            follower.kill()
        await _write(cluster, recording, 60)
        await _reclaim(cluster)
        with recording.trace.locked():
            first = len(recording.trace.records())
        installed = follower.log.count("snapshot installed")
        follower.start()

        async def has_installed() -> bool:
            return follower.log.count("snapshot installed") > installed

        await eventually(has_installed, "the follower has installed a snapshot")
        await _write(cluster, recording, 3)
    return Outcome(recording, nodes.check, first)


async def disk_error(directory: Path, rng: random.Random, call: str = "") -> Outcome:
    """One write or sync of a node fails with EIO. The node must stop with a one-line error."""
    nodes = Nodes(directory, 1)
    recording = Recording(directory)
    rule = f"{call or rng.choice(DISK_ERRORS)} {rng.randint(1, 12)}"
    with nodes.recorded(recording) as cluster:
        (node,) = cluster.nodes
        node.variables["DISK_ERROR"] = rule
        node.start()
        await until_exit(cluster, _write(cluster, recording, 1000))
        assert not node.running, f"the node ignored the failure of {rule}"
        assert node.wait() == 1, f"after the failure of {rule}: {node.log}"
        assert "Traceback" not in node.log, f"after the failure of {rule}: {node.log}"
        assert "Input/output error" in last_line(node), f"after the failure of {rule}: {node.log}"
    operations = [
        position
        for position, record in enumerate(recording.records)
        if record.kind is not Kind.ACKNOWLEDGED
    ]
    return Outcome(recording, nodes.check, max(operations, default=0))


async def certificates(directory: Path, rng: random.Random) -> Outcome:
    """``kvorum cert`` creates a CA in a new directory, and issues two certificates."""
    recording = Recording(directory)
    option = f"--directory={recording.root / 'new' / 'certificates'}"
    for command in (["ca"], *rng.sample([["node", "n1"], ["client", "alice"]], 2)):
        result = run_program(KVORUM, "cert", *command, option, **recording.trace.variables)
        assert result.returncode == 0, result.stderr
        for path, content in read_files(recording.root).items():
            if content is not None:
                recording.trace.acknowledge(path, content)
    recording.finish()
    recording.require("RENAME new/certificates/ca.key")
    return Outcome(recording, _check_files)


async def _check_files(image: Image) -> None:
    for path, content in image.acknowledged.items():
        assert image.files.get(path) == content, f"{path} is missing or incomplete"


async def failures(outcome: Outcome, count: int, rng: random.Random, directory: Path) -> list[str]:
    """Check `count` images, and describe the failed ones. They are saved in `directory`."""
    found = []
    for number, image in enumerate(outcome.images(count, rng)):
        try:
            await outcome.check(image)
        except (AssertionError, KvorumError) as error:
            # The threads of a node are not deterministic, so a seed does not repeat an image.
            saved = directory / f"failed-{number}"
            image.store(saved)
            found.append(f"{image.description}: {error}; the image is in {saved}")
    return found
