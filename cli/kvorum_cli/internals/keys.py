"""The parts of the SDK that the key commands need, including public classes. Importing one of
these from ``kvorum`` would load the whole library.
"""

import kvorum
from kvorum._errors import Conflict, InvalidRequest, KvorumError
from kvorum._io.connector import TLS
from kvorum._key_client import KeyClient
from kvorum._kv.enclosing import Block
from kvorum._kv.fence import Fence
from kvorum._kv.ttl import get_with_ttl
from kvorum._operations import REQUEST_BYTES_CEILING

__all__ = [
    "REQUEST_BYTES_CEILING",
    "TLS",
    "Conflict",
    "Fence",
    "InvalidRequest",
    "KeyClient",
    "KvorumError",
    "fence_context",
    "get_with_ttl",
    "script_fence",
]


def fence_context(fence: Fence) -> None:
    """If `fence` is exclusive, make it a default of all later writes in the current context."""
    _, kind, name, holder = fence._key.split(b"\0")
    is_shared = kind in (b"queue", b"semaphore") or holder.startswith(b"read/")
    if fence._job_group or not is_shared:
        # Only a node can detect the loss of another process's hold.
        Block().start(fence, (kind, name, fence._job_group), loss=lambda: None)


def script_fence(held: kvorum.Lock | kvorum.Job) -> Fence:
    """Return the fence of `held`, with the group of a job, which `fence_context` needs."""
    fence = held.fence
    group = held.group if isinstance(held, kvorum.Job) else None
    return Fence(fence._cluster, fence._key, fence._token, group or b"")
