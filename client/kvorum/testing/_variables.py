"""Replace the `KVORUM_*` environment variables, which may name a real cluster."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from kvorum._core.endpoints import ENDPOINTS_VARIABLE


def set_variables(endpoints: str, *, keep_namespace: bool) -> dict[str, str]:
    """Set KVORUM_ENDPOINTS, unset the other KVORUM_* variables, and return their earlier values.

    With `keep_namespace`, KVORUM_NAMESPACE stays set.
    """
    earlier = {
        name: os.environ.pop(name)
        for name in list(os.environ)
        if name.startswith("KVORUM_") and not (keep_namespace and name == "KVORUM_NAMESPACE")
    }
    os.environ[ENDPOINTS_VARIABLE] = endpoints
    return earlier


@contextmanager
def variables_for(endpoints: str, *, keep_namespace: bool) -> Iterator[None]:
    """Apply `set_variables` during the block."""
    earlier = set_variables(endpoints, keep_namespace=keep_namespace)
    try:
        yield
    finally:
        os.environ.pop(ENDPOINTS_VARIABLE, None)
        os.environ.update(earlier)
