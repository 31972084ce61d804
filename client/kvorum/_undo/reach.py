"""How far back the history of a whole cluster reaches."""

import math
from collections.abc import Iterable
from datetime import UTC, datetime

from kvorum._types.status import NodeStatus


def undo_since(nodes: Iterable[NodeStatus]) -> str | None:
    """Return the first whole second that every partition can revert to, in ISO 8601, if known."""
    dated = [group for node in nodes for group in node.groups if group.history_since]
    if not dated:
        return None
    # Only compacted partitions set a limit. Any other partition can revert to a time before its
    # first write, when it was empty. Without a limit, report the cluster's first write.
    limits = [group.history_since for group in dated if group.compacted_revision]
    since = max(limits) if limits else min(group.history_since for group in dated)
    return datetime.fromtimestamp(math.ceil(since), UTC).isoformat()
