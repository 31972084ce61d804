"""Read the Dockerfile and the Compose file, and run their containers as local processes."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

from kvorum import TLS, AsyncClient
from tests.deploy.tools import DEPLOY
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster

DOCKERFILE = (DEPLOY / "Dockerfile").read_text()


def compose_file() -> dict[str, Any]:
    """Return the parsed Compose file."""
    found: dict[str, Any] = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    return found


def variables_of_image() -> dict[str, str]:
    """Return the KVORUM_ variables that the image sets."""
    return dict(re.findall(r"\b(KVORUM_\w+)=(\S+)", DOCKERFILE))


class ComposeCluster(Cluster):
    """The nodes and one-off services of the Compose file, run as local processes."""

    def __init__(self, directory: Path) -> None:
        self.tls = directory / "tls"
        self.tls.mkdir()
        self._services = compose_file()["services"]
        assert self.run_once("certificates")
        super().__init__(directory)
        self.client_tls = self._tls_of("admin")

    def start(self) -> None:
        """Start the nodes with the options from the Compose file."""
        for node in self.nodes:
            service = self._services[node.name]
            own = [word.replace("/tls/", f"{self.tls}/") for word in service["command"]]
            optional = service["environment"]["KVORUM_TLS_CLIENT_CERTIFICATES"]
            own += ["--queue-metrics-users", service["environment"]["KVORUM_QUEUE_METRICS_USERS"]]
            ca = f"--tls-ca={self.tls}/ca.pem"
            node.start(*own, ca, f"--tls-client-certificates={optional}")

    def run_once(self, name: str, endpoints: str = "", volume: Path | None = None) -> bool:
        """Run the script of the service `name`, and return whether it succeeded."""
        service = self._services[name]
        variables = {
            variable: value.replace("/tls/", f"{self.tls}/")
            for variable, value in service["environment"].items()
        }
        programs = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        (script,) = service["command"]
        command = [
            *service["entrypoint"],
            script.replace("$$", "$").replace("/tls/", f"{self.tls}/"),
        ]
        done = subprocess.run(
            command,
            cwd=volume or self.tls,
            env=variables | {"PATH": programs, "KVORUM_ENDPOINTS": endpoints},
            check=False,
        )
        return done.returncode == 0

    def client_of(self, user: str) -> AsyncClient:
        """Return a client with the certificate that the Compose file created for `user`."""
        return AsyncClient(self.endpoints, tls=self._tls_of(user), timeout=WAIT_TIMEOUT_SECONDS)

    def _tls_of(self, user: str) -> TLS:
        return TLS(*(str(self.tls / name) for name in ("ca.pem", f"{user}.pem", f"{user}.key")))
