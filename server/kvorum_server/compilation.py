"""Detect whether the server's performance-critical modules run as C extensions or as plain Python.

``tools/build/hatch_build.py`` compiles those modules on request, only for speed.
"""

from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec


def is_compiled() -> bool:
    core = find_spec("kvorum_server.multigroup.replica_manager")
    assert core is not None
    assert core.origin is not None
    return core.origin.endswith(tuple(EXTENSION_SUFFIXES))


def compilation_warning(compiled: bool | None = None) -> str | None:
    """Return a warning unless the core is compiled. `compiled` overrides the detection.

    >>> compilation_warning(compiled=True) is None
    True
    """
    if compiled is None:
        compiled = is_compiled()
    if compiled:
        return None
    return (
        "the core of this node is interpreted, so requests use more CPU time and throughput is "
        "lower; for production, install the wheel that 'make wheels' builds: see 'Compilation' in "
        "docs/guide/install.md"
    )
