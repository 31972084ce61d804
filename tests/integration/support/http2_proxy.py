"""HTTP/2 proxies (nghttpx and Traefik) for tests, which are skipped if one is not installed."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml


@contextlib.contextmanager
def http2_proxies(backends: dict[str, str]) -> Iterator[None]:
    """Run one proxy for each frontend and backend address (``host:port``) in `backends`."""
    if shutil.which("nghttpx") is None:
        pytest.skip("nghttpx is not installed: apt-get install nghttp2-proxy")
    with contextlib.ExitStack() as stack:
        for front, back in backends.items():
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


@contextlib.contextmanager
def traefik(front: str, back: str, ca: str, directory: Path) -> Iterator[None]:
    """Forward plaintext requests at `front` to `back` over TLS, offering HTTP/2 and HTTP/1.1."""
    if shutil.which("traefik") is None:
        pytest.skip("Traefik is not installed: micromamba install -c conda-forge traefik")
    balancer = {"servers": [{"url": f"https://{back}"}], "serversTransport": "node"}
    routes = {
        "routers": {"node": {"rule": "PathPrefix(`/`)", "service": "node"}},
        "services": {"node": {"loadBalancer": balancer}},
        "serversTransports": {"node": {"rootCAs": [ca]}},
    }
    routes_path, options_path = directory / "routes.yml", directory / "traefik.yml"
    options = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "entryPoints": {"front": {"address": front}},
        "providers": {"file": {"filename": str(routes_path), "watch": False}},
    }
    routes_path.write_text(yaml.safe_dump({"http": routes}))
    options_path.write_text(yaml.safe_dump(options))
    with subprocess.Popen(("traefik", f"--configFile={options_path}")) as process:
        try:
            yield
        finally:
            process.kill()
