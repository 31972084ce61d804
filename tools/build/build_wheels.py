"""``make wheels``: build and test a compiled wheel for each supported Python version.

Each wheel is built by its own interpreter and gets the oldest platform tag that its symbols allow.
It is then installed into a new environment, where it must run a node. If an interpreter is missing,
the script reports it at the end and exits with 1.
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
VERSIONS = ("3.11", "3.12", "3.13", "3.14")
MANAGED = (".pyenv/versions", ".local/share/uv/python")
HAS_VENV = "import ensurepip, sys, venv; print(*sys.version_info[:2], sep='.')"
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


def find_python(version: str) -> str | None:
    """Return an interpreter of `version` with venv support, from PATH, pyenv or uv."""
    program = f"python{version}"
    installed = [
        path for location in MANAGED for path in Path.home().glob(f"{location}/*/bin/{program}")
    ]
    for candidate in (program, "python3", sys.executable, *map(str, installed)):
        command = [candidate, "-c", HAS_VENV]
        try:
            done = subprocess.run(command, capture_output=True, text=True, check=False)
        except FileNotFoundError:
            continue
        if done.stdout.strip() == version:
            return candidate
    return None


def is_free(port: int) -> bool:
    """Return whether a local port is unused."""
    with socket.socket() as unused:
        try:
            unused.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def build(python: str, directory: Path) -> Path:
    """Build the wheel for one interpreter into dist/."""
    run(python, "-m", "venv", directory / "build")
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


def smoke_test(python: str, wheel: Path, directory: Path) -> None:
    """Install the wheel into a new environment, start a node, and write and read a key."""
    run(python, "-m", "venv", directory / "try")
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
    """Build all possible wheels and report the missing interpreters."""
    DIST.mkdir(exist_ok=True)
    missing = []
    for version in VERSIONS:
        python = find_python(version)
        if python is None:
            missing.append(version)
            continue
        print(f"Python {version}: compiling takes a few minutes ...", flush=True)
        with tempfile.TemporaryDirectory(prefix="kvorum-wheels-") as directory:
            wheel = build(python, Path(directory))
            smoke_test(python, wheel, Path(directory))
        print(f"Python {version}: a node ran from {wheel.relative_to(ROOT)}", flush=True)
    if missing:
        sys.exit(f"No wheel for Python {', '.join(missing)}: this machine has no such interpreter.")


if __name__ == "__main__":
    main()
