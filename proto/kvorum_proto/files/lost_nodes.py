"""The file in a recovered node's data directory that lists the nodes the recovery excluded.

``kvorum-server recover`` writes it. ``kvorum up`` reads it to avoid restarting those nodes, which
could form a majority and continue as the old cluster.
"""

import contextlib
import json
from collections.abc import Iterable
from pathlib import Path

from kvorum_proto.files.staged_file import write_durably

FILE = "lost-nodes.json"


def write_lost_nodes(data: Path, names: Iterable[str]) -> None:
    """Record the excluded `names` in the data directory `data`.

    Write errors are ignored, so that a full disk cannot make the recovery fail.
    """
    with contextlib.suppress(OSError):
        write_durably(data / FILE, json.dumps({"lost": sorted(names)}).encode() + b"\n")


def read_lost_nodes(data: Path) -> frozenset[str]:
    """Return the excluded nodes, or an empty set if `data` has no readable record."""
    try:
        return frozenset(map(str, json.loads((data / FILE).read_bytes())["lost"]))
    except OSError, ValueError, KeyError, TypeError:
        return frozenset()


def forget_lost_nodes(data: Path) -> None:
    """Delete the file once it has been processed, so that the node names can be reused."""
    (data / FILE).unlink(missing_ok=True)
