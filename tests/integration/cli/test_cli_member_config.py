"""``member add`` and ``member replace`` print the options for a configuration file."""

import asyncio
import tomllib

from kvorum_cli.main import run
from kvorum_server.config.loading import load
from tests.kit.cluster import UNREACHABLE, running_cluster
from tests.kit.shell import Shell


async def test_printed_options_configure_the_same_node_as_the_command(tmp_path, capsysbinary):
    arguments = ("member", "add", "n2", UNREACHABLE)
    async with running_cluster(tmp_path, 1) as cluster:
        assert await asyncio.to_thread(run, ["--endpoints", cluster.endpoints, *arguments]) == 0
        output, error = (text.decode() for text in capsysbinary.readouterr())
        result = await asyncio.to_thread(Shell(cluster.endpoints, capsysbinary).json, *arguments)
    file = tmp_path / "kvorum.toml"
    file.write_text(error.partition("\n")[2])
    _, *flags = output.splitlines()[-1].split()
    assert load(["--config", str(file)], {}) == load(flags, {})
    assert result["config"] == tomllib.loads(file.read_text())
