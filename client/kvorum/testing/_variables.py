"""Replace the `KVORUM_*` environment variables, which may name a real cluster."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvorum._core.endpoints import ENDPOINTS_VARIABLE


def set_variables(endpoints: str, *, keep_namespace: bool) -> Callable[[], None]:
    """Set KVORUM_ENDPOINTS and unset the other KVORUM_* variables, also for new child processes.

    With `keep_namespace`, KVORUM_NAMESPACE stays set. Return a function that undoes the changes.
    """
    earlier = {
        name: os.environ.pop(name)
        for name in list(os.environ)
        if name.startswith("KVORUM_") and not (keep_namespace and name == "KVORUM_NAMESPACE")
    }
    os.environ[ENDPOINTS_VARIABLE] = endpoints
    # A child of multiprocessing's fork server has the variables with which that server started, so
    # such children are spawned instead. `set_start_method` would not affect an existing or explicit
    # context, and would make the application's own call of that function fail.
    from multiprocessing.context import ForkServerProcess, SpawnProcess  # not on Windows

    earlier_popen = vars(ForkServerProcess)["_Popen"]
    ForkServerProcess._Popen = vars(SpawnProcess)["_Popen"]  # type: ignore[method-assign]

    def undo() -> None:
        ForkServerProcess._Popen = earlier_popen  # type: ignore[method-assign]
        os.environ.pop(ENDPOINTS_VARIABLE, None)
        os.environ.update(earlier)

    return undo


@contextmanager
def variables_for(endpoints: str, *, keep_namespace: bool) -> Iterator[None]:
    """Apply `set_variables` during the block."""
    undo = set_variables(endpoints, keep_namespace=keep_namespace)
    try:
        yield
    finally:
        undo()
