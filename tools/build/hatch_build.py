"""Compiles the inner modules of the server whenever a wheel is built.

The turns of a node are typed Python without I/O, which ``build_core.py`` has mypyc turn into C. The
sources stay in the wheel, beside what was made of them. Where compiling fails, the wheel has the
sources alone, and the same modules run as they are. ``KVORUM_COMPILE=0`` leaves compiling out,
``KVORUM_COMPILE=required`` makes a failure one of the build. Editable installations run the
sources.
"""

import os
import platform
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SOURCES = ("server/kvorum_server", "proto/kvorum_proto")
TOOLS = ("mypy", "setuptools", "types-protobuf")
"""What compiling needs, in the versions of requirements/dev.txt: those that the tests have seen."""
MACHINES = ("x86_64", "aarch64", "arm64")
"""Those for which mypy's own dependencies have wheels; elsewhere pip would fail to build them."""


class CannotCompile(Exception):
    """Why the wheel has the sources alone, in one line."""


class CompileTurns(BuildHookInterface):  # type: ignore[type-arg]
    """See the module's text."""

    def dependencies(self) -> list[str]:
        """What the front end has to install first; nothing where that would be in vain."""
        try:
            if not _is_wanted():
                return []
            _try_compiler()
        except (CannotCompile, OSError):
            return []  # initialize() says why
        pins = Path(self.root, "requirements/dev.txt").read_text(encoding="utf-8").splitlines()
        return [pin for pin in pins if pin.partition("==")[0] in TOOLS]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compiles a copy of the sources; what comes out goes into the wheel."""
        if self.target_name != "wheel" or version != "standard" or not _is_wanted():
            return
        self._place = Path(tempfile.mkdtemp(prefix="kvorum-build-"))
        try:
            _try_compiler()
            self.app.display_info("Compiling the core of the node: a minute or two ...")
            self._compile()
        except (CannotCompile, OSError) as error:
            if _wish() == "required":
                shutil.rmtree(self._place)
                sys.exit(f"KVORUM_COMPILE=required, but the node cannot be compiled: {error}")
            self.app.display_warning(f"The node is not compiled and will be slower: {error}")
            return
        for compiled in self._place.rglob(f"*{sysconfig.get_config_var('EXT_SUFFIX')}"):
            place = compiled.relative_to(self._place)
            if place.parts[0] != "build":
                build_data["force_include"][str(compiled)] = str(place)
        build_data["pure_python"] = False
        build_data["infer_tag"] = True

    def _compile(self) -> None:
        for source in SOURCES:
            shutil.copytree(Path(self.root, source), self._place / Path(source).name)
        done = subprocess.run(
            [sys.executable, str(Path(self.root, "tools/build/build_core.py"))],
            cwd=self._place,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            show = self.app.display_info if _wish() == "required" else self.app.display_debug
            show(f"{done.stdout}{done.stderr}")
            raise CannotCompile(f"mypyc failed with: {_last_line(done.stderr or done.stdout)}")

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """The wheel is written."""
        if hasattr(self, "_place"):
            shutil.rmtree(self._place)


def _wish() -> str:
    return os.environ.get("KVORUM_COMPILE") or "1"


def _is_wanted() -> bool:
    if _wish() not in ("0", "1", "required"):
        sys.exit(f"KVORUM_COMPILE is {_wish()!r}; it must be 0, 1 or required")
    return _wish() != "0"


def _try_compiler() -> None:
    """Raises CannotCompile unless a C file that includes Python's headers compiles."""
    if sys.implementation.name != "cpython" or platform.machine() not in MACHINES:
        raise CannotCompile(f"not for {sys.implementation.name} on {platform.machine()}")
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")
    with tempfile.TemporaryDirectory(prefix="kvorum-build-") as directory:
        probe = Path(directory, "probe.c")
        probe.write_text("#include <Python.h>\n")
        headers = [f"-I{sysconfig.get_path(name)}" for name in ("include", "platinclude")]
        command = [*compiler, *headers, "-c", str(probe), "-o", f"{probe}.o"]
        try:
            done = subprocess.run(command, capture_output=True, text=True, check=False)
        except OSError as error:
            raise CannotCompile(f"no C compiler: {error}") from error
    if done.returncode:
        complaint = next((line for line in done.stderr.splitlines() if "error" in line), "")
        raise CannotCompile(
            f"the C compiler {shlex.join(compiler)!r} failed with Python's headers: "
            f"{complaint or f'exit code {done.returncode}'}"
        )


def _last_line(text: str) -> str:
    return (text.strip().splitlines() or ["nothing said"])[-1]
