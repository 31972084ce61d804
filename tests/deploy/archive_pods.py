"""Back up and restore simulated pods in an empty network namespace; see ``pods.py``.

The directory also contains ``follow.yaml``, the Deployment's container. For each restore,
it has the containers ``RUN-POD.yaml`` of the Jobs, and the Service's name in ``RUN.service``.
"""

import asyncio
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import yaml

from tests.deploy.pods import DOMAIN, Pods, environment_of, expand, main
from tests.deploy.tools import DEPLOY
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, eventually

MANUAL = (DEPLOY.parent / "docs/operate/kubernetes.md").read_text()
KEYS = [f"key{number}" for number in range(40)]


@contextmanager
def running(directory: Path, name: str, *executed: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run the container `name`, or the command `executed` in it, with a directory as the archive.
    The output is in ``NAME.log``.
    """
    container = yaml.safe_load((directory / f"{name}.yaml").read_text())
    container["env"] = [one for one in container["env"] if one["name"] != "ARCHIVE"]
    variables = environment_of(container, name)
    variables["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    if container["envFrom"]:
        variables["ARCHIVE"] = str(directory / "archive")
    command = [expand(word, variables) for word in (*container["command"], *container["args"])]
    with (
        (directory / f"{name}.log").open("wb") as log,
        subprocess.Popen(
            executed or command,
            env=os.environ | variables,
            cwd=container.get("workingDir"),
            stdout=log,
            stderr=log,
            process_group=0,
        ) as process,
    ):
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, 9)
            print(name, (directory / f"{name}.log").read_text())


async def exit_code(process: subprocess.Popen[bytes]) -> int:
    return await asyncio.to_thread(process.wait, WAIT_TIMEOUT_SECONDS)


async def create_cluster(pods: Pods) -> None:
    """Bootstrap three pods with four partitions, and scale to five."""
    for _ in range(3):
        pods.add("--partitions=4")
    await pods.ready()
    async with pods.client() as kv:

        async def is_settled() -> bool:
            known = await kv.membership()
            return known.settled and not known.expected

        for _ in range(2):
            node = pods.add("--partitions=4")
            await kv.add_member(node.name, f"{node.name}.kvorum.{DOMAIN}:7400")
            await eventually(is_settled, f"{node.name} is a member")


async def back_up(pods: Pods, directory: Path) -> None:
    """Write keys, and run the Deployment as the user backup until the archive has them."""
    await asyncio.to_thread(pods.run_cli, "auth", "enable", "--admin", "admin")
    (command,) = re.findall(r"kvorum (user add backup .*)", MANUAL)
    await asyncio.to_thread(pods.run_cli, *command.split())
    async with pods.client() as kv:
        for key in KEYS:
            await kv.put(key, "saved")
        with running(directory, "follow") as follower:

            async def is_archived() -> bool:
                assert follower.poll() is None
                nodes = (await kv.cluster_status()).nodes
                return any(node.archive_lag_seconds is not None for node in nodes)

            await eventually(is_archived, "the archive is reported")
            follower.terminate()
            assert await exit_code(follower) == 0
        await kv.put(KEYS[0], "lost")


async def run_jobs(pods: Pods, directory: Path, run: str) -> list[int | None]:
    """Start the Job of kvorum-0 last. Return the exit codes, with None for a Job that waits."""
    pods.publish((directory / f"{run}.service").read_text(), "127.0.0.1")
    first, *others = (f"{run}-{node.name}" for node in pods.nodes)
    with ExitStack() as stack:
        resets = [stack.enter_context(running(directory, name)) for name in others]

        async def are_waiting() -> bool:
            return all("waiting" in (directory / f"{name}.log").read_text() for name in others)

        await eventually(are_waiting, "the other Jobs wait")
        if code := await exit_code(stack.enter_context(running(directory, first))):
            return [code, *(job.poll() for job in resets)]
        return [code, *[await exit_code(job) for job in resets]]


def contents(pods: Pods) -> dict[Path, bytes]:
    files = (file for node in pods.nodes for file in node.data.rglob("*"))
    return {file: file.read_bytes() for file in files if file.is_file()}


async def back_up_and_restore(pods: Pods) -> list[str]:
    """Return the values of the keys after the Jobs have replaced the data of all pods."""
    directory = Path(sys.argv[1])
    await create_cluster(pods)
    await back_up(pods, directory)
    (check,) = re.findall(r"sh -c '(.*) --to \S+ --dry-run'", MANUAL)
    with running(directory, "follow", "sh", "-c", f"{check} --dry-run") as dry_run:
        assert await exit_code(dry_run) == 0
    assert "lose 1 later change of the running cluster" in (directory / "follow.log").read_text()
    for node in pods.nodes:
        node.kill()
        node.data = node.data.rename(directory / f"data-{node.name}" / "data")
    before = contents(pods)
    code, *waiting = await run_jobs(pods, directory, "early")
    assert code
    assert "starts at" in (directory / "early-kvorum-0.log").read_text()
    assert waiting == [None] * 4
    assert contents(pods) == before
    for _ in range(2):  # an operator repeats all Jobs if one has failed
        assert await run_jobs(pods, directory, "latest") == [0] * 5
    assert all((node.data / "old-1/log").is_dir() for node in pods.nodes)
    await start_empty_pods_first(pods)
    async with pods.client() as kv:
        assert (await kv.put("other", "new")).revision > (time.time() - 3600) * 1e6
        membership = await kv.membership()
        assert (len(await kv.members()), membership.replicas) == (5, 3)
        items = [await kv.get(key) for key in KEYS]
        return sorted({item.value.decode() if item else "missing" for item in items})


async def start_empty_pods_first(pods: Pods) -> None:
    """Let DNS list exactly KVORUM_DISCOVERY_NODES empty pods, before the other two start."""
    first, *empty, last = pods.nodes
    pods.list_in_service(empty)
    for node in empty:
        node.start()

    async def have_found_each_other() -> bool:
        assert all(node.running for node in empty)
        found = ",".join(f"{node.name}={node.name}.kvorum.{DOMAIN}:7400" for node in empty)
        return all(found in node.log_path.read_text() for node in empty)

    await eventually(have_found_each_other, "the empty pods find each other in DNS")
    pods.list_in_service(pods.nodes)
    first.start()
    last.start()
    await pods.ready()


if __name__ == "__main__":
    main(Path(sys.argv[1]), back_up_and_restore)
