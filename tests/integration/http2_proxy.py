"""An HTTP/2-only proxy (nghttpx) for tests, which are skipped if it is not installed."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator

import pytest


@contextlib.contextmanager
def http2_proxies(ways: dict[str, str]) -> Iterator[None]:
    """Run one proxy for each frontend and backend address (``host:port``) in `ways`."""
    if shutil.which("nghttpx") is None:
        pytest.skip("nghttpx is not installed: apt-get install nghttp2-proxy")
    with contextlib.ExitStack() as stack:
        for front, back in ways.items():
            command = (
                "nghttpx",
                "--conf=/dev/null",
                "--workers=1",
                "--single-process",
                f"--frontend={front.replace(':', ',')};no-tls",
                f"--backend={back.replace(':', ',')};;proto=h2",
            )
            process = stack.enter_context(
                subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            )
            stack.callback(process.terminate)
        yield
