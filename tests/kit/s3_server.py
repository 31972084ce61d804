"""A real S3 server on loopback: SeaweedFS with one bucket and dummy credentials."""

import contextlib
import json
import subprocess
import time
from pathlib import Path
from typing import Self

from obstore.exceptions import BaseError
from obstore.store import S3Store

from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, free_ports
from tests.kit.programs import require

BUCKET = "bucket"
ACCESS_KEY, SECRET_KEY, REGION = "dummy-access-key", "dummy-secret-key", "us-east-1"
PORT_OPTIONS = (
    *("s3.port", "s3.port.grpc", "s3.port.iceberg", "master.port", "master.port.grpc"),
    *("volume.port", "volume.port.grpc", "filer.port", "filer.port.grpc"),
)
OPTIONS = (
    *("-dir=.", "-s3", "-s3.config=s3.json", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
    *("-master.telemetry=false", "-master.volumeSizeLimitMB=64", "-volume.max=200"),
    *("-volume.minFreeSpace=0", "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
)


class S3Server:
    """Runs within a ``with`` block. Its data and ``weed.log`` are stored in `directory`."""

    def __init__(self, directory: Path) -> None:
        program, ports = require("weed"), free_ports(len(PORT_OPTIONS))
        self._command = [program, "-logtostderr", "server", *OPTIONS]
        self._command += [f"-{name}={port}" for name, port in zip(PORT_OPTIONS, ports, strict=True)]
        self._directory = directory
        self._ports = ports
        self._process: subprocess.Popen[bytes] | None = None
        self.url = f"s3://{BUCKET}"
        self.environment = {
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
            "AWS_REGION": REGION,
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{ports[0]}",
        }
        credentials = {"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}
        # An administrator's first put creates the bucket.
        identity = {"name": "test", "credentials": [credentials], "actions": ["Admin"]}
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self.kill)
            self.start()
            on_failure.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def store(self) -> S3Store:
        """Return a client for the bucket that does not retry."""
        return S3Store(
            BUCKET,
            access_key_id=ACCESS_KEY,
            secret_access_key=SECRET_KEY,
            region=REGION,
            endpoint=self.environment["AWS_ENDPOINT_URL"],
            client_options={"allow_http": True},
            retry_config={"max_retries": 0},
        )

    def start(self) -> None:
        """Start the server unless it is running, and wait until it accepts a put."""
        log = self._directory / "weed.log"
        if self._process is None:
            with log.open("ab") as output:
                self._process = subprocess.Popen(
                    self._command,
                    cwd=self._directory,
                    env={"HOME": str(self._directory)},  # weed would use the AWS_ variables
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                )
        store, deadline = self.store(), time.monotonic() + 3 * WAIT_TIMEOUT_SECONDS
        while self._process.returncode is None and time.monotonic() < deadline:
            with contextlib.suppress(BaseError, OSError):
                store.put("ready", b"ready")
                store.delete("ready")
                return
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(0.1)
        raise AssertionError(f"SeaweedFS did not start:\n{log.read_text()[-4000:]}")

    def kill(self) -> None:
        """Send SIGKILL. `start` resumes with the same ports and objects."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
            for port in self._ports:  # no option moves these sockets
                for path in Path("/tmp").glob(f"seaweedfs-*-grpc-{port}.sock"):
                    path.unlink()
