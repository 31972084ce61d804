"""A machine that is set up as in deploy/systemd, with its files below a directory."""

import asyncio
import json
import shutil
import signal
import tomllib
from pathlib import Path

from tests.kit.cluster import Location, NodeProcess, loopback
from tests.kit.docs import ROOT

EXAMPLE = ROOT / "deploy/systemd/kvorum.toml"


class Machine(NodeProcess):
    """The node n`number` and its configuration file.

    Each machine has its own loopback address, so that its certificate must name its host.
    """

    def __init__(self, directory: Path, number: int) -> None:
        name = f"n{number}"
        self.host = f"127.0.1.{number}"
        self.root = directory / name
        self.etc = self.root / "etc/kvorum"
        self.configuration = self.etc / "kvorum.toml"
        address = loopback(1)[0].address.replace("127.0.0.1", self.host)
        super().__init__(name, Location(address), directory, ["--config", str(self.configuration)])
        self.data = self.root / "var/lib/kvorum/data"
        self.etc.mkdir(parents=True)
        self.data.parent.mkdir(parents=True)

    def localize(self, text: str) -> str:
        """Return `text` with the paths of a real machine replaced by those of this one."""
        for path in ("/etc/kvorum", "/var/lib/kvorum"):
            text = text.replace(path, f"{self.root}{path}")
        return text

    @property
    def settings(self) -> dict[str, object]:
        """The contents of the configuration file."""
        return tomllib.loads(self.configuration.read_text())

    def configure(self, **changes: object) -> None:
        """Edit the configuration file. None deletes a setting."""
        settings = self.settings | changes
        lines = [f"{key} = {json.dumps(value)}\n" for key, value in settings.items() if value]
        self.configuration.write_text("".join(lines))

    def install(self) -> None:
        """Install the example configuration file, with this node's name and address."""
        self.configuration.write_text(self.localize(EXAMPLE.read_text()))
        self.configure(
            name=self.name,
            listen=self.address,
            initial_cluster=None,
            tls_certificate=f"{self.etc}/{self.name}.pem",
            tls_key=f"{self.etc}/{self.name}.key",
        )

    async def stop(self) -> None:
        """Stop the node as systemd does."""
        assert self.running, f"{self.name} has exited:\n{self.log[-2000:]}"
        self.signal(signal.SIGTERM)
        assert await asyncio.to_thread(self.wait) == 0

    def corrupt_log(self) -> None:
        """Flip a bit in the middle of the oldest log file of the stopped node."""
        path = min((self.data / "log").glob("*.wal"))
        content = bytearray(path.read_bytes())
        content[len(content.rstrip(b"\0")) // 2] ^= 1
        path.write_bytes(content)

    def lose_disk(self) -> None:
        """Kill the node and delete its data directory."""
        self.end()
        shutil.rmtree(self.data)
