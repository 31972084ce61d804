"""The parts of the SDK that the key commands need, including public classes. Importing one of
these from ``kvorum`` would load the whole library.
"""

import kvorum
from kvorum._errors import Conflict, InvalidRequest, KvorumError
from kvorum._io.connector import TLS
from kvorum._key_client import KeyClient
from kvorum._kv.fences.enclosing import unfenced
from kvorum._kv.fences.fence import Fence
from kvorum._kv.fences.inherited import (
    FENCES_VARIABLE,
    child_variables,
    inherited_fences,
    is_exclusive,
)
from kvorum._kv.ttl import get_with_ttl
from kvorum._operations import REQUEST_BYTES_CEILING

__all__ = [
    "FENCES_VARIABLE",
    "REQUEST_BYTES_CEILING",
    "TLS",
    "Conflict",
    "Fence",
    "InvalidRequest",
    "KeyClient",
    "KvorumError",
    "child_variables",
    "get_with_ttl",
    "inherited_fences",
    "is_exclusive",
    "script_fence",
    "unfenced",
]


def script_fence(held: kvorum.Lock | kvorum.Job) -> Fence:
    """Return the fence of `held`, marked if it is a job that fences writes by default."""
    fence = held.fence
    subject = held._subject if isinstance(held, kvorum.Job) else b""
    return Fence(fence._cluster, fence._key, fence._token, subject)
