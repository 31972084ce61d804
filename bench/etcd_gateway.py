"""Query an etcd member through its HTTP gateway, which needs no client library."""

import json
import urllib.request
from typing import Any


def status_of(address: str) -> dict[str, Any] | None:
    """Return the member's status, or None if it does not respond."""
    return _request(address, "maintenance/status", {})


def _request(address: str, method: str, body: dict[str, str]) -> dict[str, Any] | None:
    data = json.dumps(body).encode()
    try:
        with urllib.request.urlopen(f"http://{address}/v3/{method}", data, timeout=2) as response:
            found: dict[str, Any] = json.load(response)
    except OSError, ValueError:
        return None
    return found
