"""Query an etcd member through its HTTP gateway, which needs no client library."""

import base64
import json
import urllib.request
from typing import Any


def status_of(address: str) -> dict[str, Any] | None:
    """Return the member's status, or None if it does not respond."""
    return _request(address, "maintenance/status", {})


def revision_of(address: str) -> int:
    """Return the current revision."""
    answer = _request(address, "kv/range", {"key": base64.b64encode(b"any").decode()})
    assert answer is not None, f"etcd does not answer on {address}"
    return int(answer["header"]["revision"])


def _request(address: str, method: str, body: dict[str, str]) -> dict[str, Any] | None:
    data = json.dumps(body).encode()
    try:
        with urllib.request.urlopen(f"http://{address}/v3/{method}", data, timeout=2) as answer:
            found: dict[str, Any] = json.load(answer)
    except (OSError, ValueError):
        return None
    return found
