"""Detect that all nodes have returned to old copies of their disks, which keeps the cluster's id.

The client records revisions that a node has shown, and that were therefore committed. A request
that is sent afterwards and passes through the log, or waits for a read index, cannot be served at a
lower revision. The detection fails once the cluster has reached those revisions again.
"""

from collections.abc import Iterable

from kvorum._core.call import CommandCall, Request
from kvorum._core.link import Link
from kvorum_proto.command_pb2 import Query
from kvorum_proto.kv_pb2 import Replies


class RollbackGuard:
    __slots__ = ("error", "revisions")

    def __init__(self) -> None:
        self.revisions: dict[int, int] = {}
        """The highest recorded revision of each group."""
        self.error = ""
        """The message of `WrongCluster`, once a rollback is proven."""

    def record(self, group: int, revision: int) -> None:
        self.revisions[group] = max(self.revisions.get(group, 0), revision)

    def apply_to(self, links: Iterable[Link]) -> None:
        """Require the recorded revisions of the requests that `links` send from now on."""
        for link in links:
            link.revisions_min = dict(self.revisions)
            link.checked_after = link.last_id

    def check(self, link: Link, replies: Replies) -> None:
        """Set `error` if `replies`, whose revision is too low for `link`, proves a rollback."""
        for number, result in zip(replies.ids, replies.results, strict=True):
            call = link.in_flight.get(number)
            is_served = number > link.checked_after and not result.HasField("error")
            if is_served and call is not None and _sees_all_commits(call):
                self.error = (
                    f"group {replies.group} went back from revision "
                    f"{link.revisions_min[replies.group]} to {replies.revision}, so its nodes run "
                    "on old copies of their disks; recover the cluster with 'kvorum-server recover "
                    "--force-new-cluster', and restart the application"
                )


def _sees_all_commits(call: Request) -> bool:
    if isinstance(call, CommandCall):
        # A leader can confirm these two before it has applied its log.
        return call.arm not in ("lease_keep_alive", "session_open")
    return bool(call.query.consistency == Query.LINEARIZABLE)
