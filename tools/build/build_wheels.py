"""``make wheels``: build and test a compiled wheel.

The wheel gets the oldest platform tag that its symbols allow. It is then installed into a new
environment, where it must run a node.
"""

import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DIST = ROOT / "dist"
PORTS = range(21_000, 32_000)
"""Below the range of ephemeral ports."""
IS_COMPILED = "from kvorum_server.compilation import is_compiled; assert is_compiled()"
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith(("KVORUM_", "PYTHON")) and name != "MAKEFLAGS"
}


def run(*command: str | Path, **variables: str) -> str:
    """Run a command outside the repository and return its output. Raise if it fails."""
    return subprocess.run(
        [str(part) for part in command],
        cwd=tempfile.gettempdir(),
        env=ENVIRONMENT | variables,
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    ).stdout


def is_free(port: int) -> bool:
    """Return whether a local port is unused."""
    with socket.socket() as unused:
        try:
            unused.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def build(directory: Path) -> Path:
    """Build the wheel into dist/."""
    run(sys.executable, "-m", "venv", directory / "build")
    built = directory / "wheel"
    pip = (directory / "build/bin/python", "-m", "pip", "--quiet")
    run(*pip, "wheel", "--no-deps", "--wheel-dir", built, ROOT, KVORUM_COMPILE="required")
    (wheel,) = built.iterdir()
    if sys.platform != "linux":
        return Path(shutil.copy(wheel, DIST))
    repaired = directory / "repaired"
    tools = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    repair = (sys.executable, "-m", "auditwheel", "repair")
    run(*repair, "--wheel-dir", repaired, wheel, PATH=tools)
    (wheel,) = repaired.iterdir()
    return Path(shutil.copy(wheel, DIST))


def smoke_test(wheel: Path, directory: Path) -> None:
    """Install the wheel into a new environment, start a node, and write and read a key."""
    run(sys.executable, "-m", "venv", directory / "try")
    programs = directory / "try/bin"
    run(programs / "python", "-m", "pip", "--quiet", "install", f"{wheel}[server]")
    run(programs / "python", "-c", IS_COMPILED)
    port = next(port for port in PORTS if is_free(port))
    location = ("--data", directory / "data")
    endpoint = {"KVORUM_ENDPOINTS": f"127.0.0.1:{port}"}
    try:
        run(
            programs / "kvorum",
            "up",
            "--detach",
            "--nodes",
            "1",
            "--base-port",
            str(port),
            *location,
        )
        run(programs / "kvorum", "put", "greeting", "hello", **endpoint)
        found = run(programs / "kvorum", "get", "greeting", **endpoint)
        assert found == "hello\n", found
    finally:
        run(programs / "kvorum", "down", *location)


def main() -> None:
    """Build the wheel and test it."""
    DIST.mkdir(exist_ok=True)
    print("Compiling takes a few minutes ...", flush=True)
    with tempfile.TemporaryDirectory(prefix="kvorum-wheels-") as directory:
        wheel = build(Path(directory))
        smoke_test(wheel, Path(directory))
    print(f"A node ran from {wheel.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
