"""Whether the core of this node was compiled when it was installed; ``hatch_build.py`` does it."""

from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec


def is_compiled() -> bool:
    """Whether the turns of this node run as C; what is interpreted does the same, slower."""
    core = find_spec("kvorum_server.multigroup.replica_manager")
    assert core is not None
    assert core.origin is not None
    return core.origin.endswith(tuple(EXTENSION_SUFFIXES))


def compilation_warning(compiled: bool | None = None) -> str:
    """What an interpreted node costs, and what to do; empty where it is compiled.

    >>> compilation_warning(compiled=True)
    ''
    """
    if is_compiled() if compiled is None else compiled:
        return ""
    return (
        "the core of this node is interpreted, so requests take more processor time and a busy "
        "node serves fewer; where there is a C compiler with Python's headers, install kvorum "
        "again, not editable, with KVORUM_COMPILE=required and pip's --no-cache-dir"
    )
