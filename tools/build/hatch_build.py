"""A Hatch build hook that compiles the core modules into the wheel.

``build_core.py`` compiles them with mypyc, if ``KVORUM_COMPILE`` is ``1`` or ``required``. The
sources stay in the wheel, so with ``1`` the same modules run interpreted if compilation fails. With
``required``, a failure is fatal. Editable installations are not compiled.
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

SOURCES = ("client/kvorum", "server/kvorum_server", "proto/kvorum_proto")
TOOLS = ("mypy", "setuptools", "types-protobuf")
"""The build dependencies, pinned to the tested versions in requirements/dev.txt."""
MACHINES = ("x86_64", "aarch64", "arm64")
"""The architectures for which mypy's dependencies have wheels; elsewhere pip would fail."""
PROGRESS = "progress: "
"""The prefix of the progress lines that ``build_core.py`` prints."""


class CannotCompile(Exception):
    """Compilation is not possible. The message is a one-line reason."""


class CompileTurns(BuildHookInterface):  # type: ignore[type-arg]
    """The Hatch build hook that compiles the core modules with mypyc."""

    def dependencies(self) -> list[str]:
        """Return the additional build dependencies; none if compilation is off or impossible."""
        try:
            if not _is_wanted():
                return []
            _try_compiler()
        except CannotCompile, OSError:
            return []  # initialize() reports the reason
        pins = Path(self.root, "requirements/dev.txt").read_text(encoding="utf-8").splitlines()
        return [pin for pin in pins if pin.partition("==")[0] in TOOLS]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile a copy of the sources and add the extension modules to the wheel."""
        if self.target_name != "wheel" or version != "standard" or not _is_wanted():
            return
        self._build_directory = Path(tempfile.mkdtemp(prefix="kvorum-build-"))
        try:
            _try_compiler()
            self.app.display_info("Compiling the core of the node (three to four CPU minutes) ...")
            self._compile()
        except (CannotCompile, OSError) as error:
            if _compile_mode() == "required":
                shutil.rmtree(self._build_directory)
                sys.exit(f"KVORUM_COMPILE=required, but the node cannot be compiled: {error}")
            self.app.display_warning(f"The node is not compiled and will be slower: {error}")
            return
        for compiled in self._build_directory.rglob(f"*{sysconfig.get_config_var('EXT_SUFFIX')}"):
            relative_path = compiled.relative_to(self._build_directory)
            if relative_path.parts[0] != "build":
                build_data["force_include"][str(compiled)] = str(relative_path)
        build_data["pure_python"] = False
        build_data["infer_tag"] = True

    def _compile(self) -> None:
        for source in SOURCES:
            shutil.copytree(Path(self.root, source), self._build_directory / Path(source).name)
        output = ""
        with subprocess.Popen(
            [sys.executable, "-u", str(Path(self.root, "tools/build/build_core.py"))],
            cwd=self._build_directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as compiler:
            for line in compiler.stdout or ():
                if line.startswith(PROGRESS):
                    self.app.display_info(f"  {line.removeprefix(PROGRESS).rstrip()}")
                else:
                    output += line
        if compiler.returncode:
            show = (
                self.app.display_info if _compile_mode() == "required" else self.app.display_debug
            )
            show(output)
            raise CannotCompile(f"mypyc failed with: {_last_line(output)}")

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Delete the build directory."""
        if hasattr(self, "_build_directory"):
            shutil.rmtree(self._build_directory)


def _compile_mode() -> str:
    return os.environ.get("KVORUM_COMPILE") or "0"


def _is_wanted() -> bool:
    if _compile_mode() not in ("0", "1", "required"):
        sys.exit(f"KVORUM_COMPILE is {_compile_mode()!r}; it must be 0, 1 or required")
    return _compile_mode() != "0"


def _try_compiler() -> None:
    """Raise CannotCompile unless a C file that includes Python's headers compiles."""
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
        error_line = next((line for line in done.stderr.splitlines() if "error" in line), "")
        raise CannotCompile(
            f"the C compiler {shlex.join(compiler)!r} failed with Python's headers: "
            f"{error_line or f'exit code {done.returncode}'}"
        )


def _last_line(text: str) -> str:
    return (text.strip().splitlines() or ["no output"])[-1]
