"""The private parts of the client library on which the server depends.

The backend runs the library on behalf of its callers, and needs more than the public interface. No
other module of the server may import a private module of ``kvorum``; ``.importlinter`` checks this.
Import public names directly from ``kvorum``.
"""

from kvorum._cluster.archives import archives_of
from kvorum._cluster.backup import stream_backup
from kvorum._cluster.members import _change as change_catalog
from kvorum._cluster.problems import groups_without_quorum
from kvorum._cluster.status import cluster_status, has_leaders
from kvorum._core.call import CommandCall, QueryCall, Request
from kvorum._core.log import SILENT
from kvorum._core.results import DONE, RANGE, Decoder
from kvorum._core.route import Route
from kvorum._core.routing import RoutingTable
from kvorum._core.watch_registry import QUIET_SECONDS, RETRYABLE_CODES
from kvorum._errors import from_wire
from kvorum._io.caller import Caller
from kvorum._io.channel import Dial, Dialled, Stream
from kvorum._io.environment import Environment
from kvorum._io.login import LoggedIn
from kvorum._io.tasks import shielded
from kvorum._kv.leases.lease_keeper import MANAGED_LEASE_MIN
from kvorum._kv.ranges.scans import RangeScan, get_at
from kvorum._kv.ranges.timeline import Timeline, item_at, key_or_prefix
from kvorum._kv.txn_reads import complete_reads, has_truncated_counts
from kvorum._operations import (
    FIRST_KEY,
    INT64_MAX,
    RESERVED,
    TXN_DEPTH_MAX,
    RecipeKey,
    as_key,
    as_ttl_ms,
    common_prefix,
    glob_of,
    prefix_end,
    range_of,
)
from kvorum._recipes.locks.inspection import _Ages as LockAges
from kvorum._recipes.locks.inspection import contenders_of
from kvorum._recipes.queues.info import JobState
from kvorum._recipes.queues.inspection import Inspection
from kvorum._recipes.queues.keys import Keys
from kvorum._recipes.recipe import recipe_prefix
from kvorum._undo.history import (
    Bulk,
    Change,
    Selection,
    Span,
    as_event,
    folded,
    is_series,
    signature_of,
    writes,
)
from kvorum._undo.plan import differences
from kvorum._undo.reach import undo_since
from kvorum._undo.removed_ttls import RemovedTtls, TtlClock
from kvorum._undo.revert import READ_KEYS_MAX
from kvorum._undo.selection import RevertSelection

__all__ = [
    "DONE",
    "FIRST_KEY",
    "INT64_MAX",
    "MANAGED_LEASE_MIN",
    "QUIET_SECONDS",
    "RANGE",
    "READ_KEYS_MAX",
    "RESERVED",
    "RETRYABLE_CODES",
    "SILENT",
    "TXN_DEPTH_MAX",
    "Bulk",
    "Caller",
    "Change",
    "CommandCall",
    "Decoder",
    "Dial",
    "Dialled",
    "Environment",
    "Inspection",
    "JobState",
    "Keys",
    "LockAges",
    "LoggedIn",
    "QueryCall",
    "RangeScan",
    "RecipeKey",
    "RemovedTtls",
    "Request",
    "RevertSelection",
    "Route",
    "RoutingTable",
    "Selection",
    "Span",
    "Stream",
    "Timeline",
    "TtlClock",
    "archives_of",
    "as_event",
    "as_key",
    "as_ttl_ms",
    "change_catalog",
    "cluster_status",
    "common_prefix",
    "complete_reads",
    "contenders_of",
    "differences",
    "folded",
    "from_wire",
    "get_at",
    "glob_of",
    "groups_without_quorum",
    "has_leaders",
    "has_truncated_counts",
    "is_series",
    "item_at",
    "key_or_prefix",
    "prefix_end",
    "range_of",
    "recipe_prefix",
    "shielded",
    "signature_of",
    "stream_backup",
    "undo_since",
    "writes",
]
