"""How far back the history of a whole cluster reaches."""

import math
from collections.abc import Iterable
from datetime import UTC, datetime

from kvorum._types import NodeStatus


def undo_since(nodes: Iterable[NodeStatus]) -> str | None:
    """Return the first whole second that every partition can revert to, in ISO 8601, if known."""
    dated = [group for node in nodes for group in node.groups if group.history_since]
    if not dated:
        return None
    # A partition that was never compacted was empty before its first write.
    limits = [group.history_since for group in dated if group.compacted_revision]
    since = max(limits) if limits else min(group.history_since for group in dated)
    return datetime.fromtimestamp(math.ceil(since), UTC).isoformat()
