"""C libraries that tests and benchmarks preload into nodes, to change how the disk behaves."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path


def compile_library(source: Path, directory: Path) -> Path:
    """Compile the C file `source` into `directory`, for use with LD_PRELOAD."""
    if shutil.which("cc") is None:
        raise SystemExit(f"{source.name} needs a C compiler; install one as 'cc'")
    library = (directory / source.name).with_suffix(".so")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    return library


@contextlib.contextmanager
def preloading(source: Path, directory: Path) -> Iterator[None]:
    """Preload the C file `source` into the programs that are executed during the block."""
    os.environ["LD_PRELOAD"] = str(compile_library(source, directory))
    try:
        yield
    finally:
        del os.environ["LD_PRELOAD"]
