"""Back up and restore simulated pods in an empty network namespace; see ``pods.py``.

The directory also contains ``follow.yaml`` and ``restore-POD.yaml``, the containers of the
Deployment and of the Jobs.
"""

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path

import yaml

from tests.deploy.pods import Pods, environment_of, expand, main
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, eventually


def start(directory: Path, name: str) -> subprocess.Popen[bytes]:
    """Start the container `name`, with a directory as the archive."""
    container = yaml.safe_load((directory / f"{name}.yaml").read_text())
    container["env"] = [one for one in container["env"] if one["name"] != "ARCHIVE"]
    variables = environment_of(container, name) | {
        "ARCHIVE": str(directory / "archive"),
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
    }
    command = [expand(word, variables) for word in (*container["command"], *container["args"])]
    return subprocess.Popen(command, env=os.environ | variables, cwd=container.get("workingDir"))


async def back_up(pods: Pods, directory: Path) -> None:
    """Write a key, and run the Deployment as the user backup until the archive has the key."""
    await asyncio.to_thread(pods.run_cli, "auth", "enable", "--admin", "admin")
    for command in (
        "role add backup",
        "role grant backup --capability backup",
        "user add backup --role backup --certificate",
    ):
        await asyncio.to_thread(pods.run_cli, *command.split())
    async with pods.client() as kv:
        await kv.put("key", "saved")
        follower = start(directory, "follow")

        async def is_archived() -> bool:
            assert follower.poll() is None
            nodes = (await kv.cluster_status()).nodes
            return any(node.archive_lag_seconds is not None for node in nodes)

        try:
            await eventually(is_archived, "the archive is reported")
            follower.terminate()
            assert await asyncio.to_thread(follower.wait, WAIT_TIMEOUT_SECONDS) == 0
        finally:
            follower.kill()
        await kv.put("key", "lost")


async def back_up_and_restore(pods: Pods) -> list[str]:
    """Return the value of the key after the Jobs have replaced the data of all pods."""
    directory = Path(sys.argv[1])
    nodes = [pods.add() for _ in range(3)]
    await pods.ready()
    await back_up(pods, directory)
    for node in nodes:
        node.kill()
        node.data = node.data.rename(directory / f"data-{node.name}" / "data")
    jobs = [start(directory, f"restore-{node.name}") for node in nodes]
    assert [await asyncio.to_thread(job.wait) for job in jobs] == [0, 0, 0]
    for node in nodes:
        assert node.data.with_suffix(".old").is_dir()
        node.start()
    await pods.ready()
    async with pods.client() as kv:
        assert (await kv.put("other", "new")).revision > (time.time() - 3600) * 1e6
        item = await kv.get("key")
        assert item is not None
        return [item.value.decode()]


if __name__ == "__main__":
    main(Path(sys.argv[1]), back_up_and_restore)
