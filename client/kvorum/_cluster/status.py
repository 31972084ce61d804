"""Requests to individual nodes: status, state comparison and leadership transfer.

Operators need a node's own view even when the cluster has no quorum, so these unary calls bypass
`_core.dispatch`, its retries and its search for a leader.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from kvorum._errors import PermissionDenied, Unauthenticated, Unavailable
from kvorum._io.channel import Dial, PinnedEndpoint, failure_of, request
from kvorum._io.tasks import cancel_and_wait, start_task
from kvorum._types.maintenance import StateComparison
from kvorum._types.membership import Partition
from kvorum._types.status import (
    Activity,
    ArchiveStatus,
    ClusterStatus,
    GroupStatus,
    LimitUsage,
    NodeStatus,
    PeerStatus,
    ReplicaStatus,
)
from kvorum_proto import cluster_pb2 as wire
from kvorum_proto.wire.stream import StreamBroken

COMPARE_POLL_SECONDS = 0.1
LATE_HASH_SECONDS = 10.0
"""How long a comparison waits for a reachable replica that missed the leader's time limit."""
LEADER_POLL_SECONDS = 0.05


def _group(message: wire.GroupStatus) -> GroupStatus:
    return GroupStatus(
        group=message.group,
        replica=message.replica,
        role=message.role,
        term=message.term,
        leader=message.leader,
        commit=message.commit,
        applied=message.applied,
        log_first=message.log_first,
        log_last=message.log_last,
        checkpoint=message.checkpoint,
        revision=message.revision,
        compacted_revision=message.compacted_revision,
        log_time_ms=message.log_time,
        sessions=message.sessions,
        leases=message.leases,
        lag=message.lag,
        rebuilding=message.rebuilding,
        comparison=message.comparison,
        differs=message.differs,
        compared_index=message.compared_index,
        compared_log_time_ms=message.compared_log_time,
        waiting=message.waiting,
        replicas=tuple(
            ReplicaStatus(replica.replica, replica.identity, replica.role, replica.matched)
            for replica in message.replicas
        ),
        write_quorum=message.write_quorum,
        election_quorum=message.election_quorum,
        transactions=message.transactions,
        backup_at=message.backup_at,
        history_since=message.history_since,
        history_bytes=message.history_bytes,
        undo_budget_bytes=message.undo_budget_bytes,
        undo_age_seconds=message.undo_age_seconds,
        undo_reach_seconds=message.undo_reach_seconds,
        awaits_copy=message.awaits_copy,
        spare_voters=message.spare_voters if message.HasField("spare_voters") else None,
    )


def _peer(message: wire.MemberStatus) -> PeerStatus:
    return PeerStatus(
        message.identity,
        message.name,
        message.address,
        message.connected,
        learner=message.learner,
        leaving=message.leaving,
        expected=message.expected,
        replaces=message.replaces,
        zone=message.zone,
        weight=message.weight or 1,
        round_trip_ms=message.round_trip_ms,
        silent_seconds=message.silent_seconds,
    )


def _activity(message: wire.Activity) -> Activity:
    return Activity(
        message.ended_seconds_ago,
        message.seconds,
        message.answered,
        message.refused,
        message.median_ms,
        message.slow_ms,
        message.slow_sync_ms,
    )


def _limit(node: str, message: wire.LimitUsage) -> LimitUsage:
    used = message.used if message.HasField("used") else None
    group = message.group if message.HasField("group") else None
    return LimitUsage(message.name, message.limit, used, node, group)


def _archive(message: wire.ArchiveStatus) -> ArchiveStatus:
    return ArchiveStatus(
        message.location,
        message.lag_seconds,
        message.interval_seconds,
        message.damage,
        message.gap_start,
        message.gap_end,
    )


def _node(endpoint: str, message: wire.StatusResponse) -> NodeStatus:
    has_archive = message.HasField("archive_lag_seconds")
    return NodeStatus(
        endpoint=endpoint,
        cluster_id=message.cluster_id,
        identity=message.identity,
        name=message.name,
        version=message.version,
        protocol=message.protocol,
        level=message.level,
        groups=tuple(map(_group, message.groups)),
        members=tuple(map(_peer, message.members)),
        disk_bytes=message.disk_bytes,
        disk_free_bytes=message.disk_free_bytes,
        log_free_bytes=message.log_free_bytes,
        state_free_bytes=message.state_free_bytes,
        resident_bytes=message.resident_bytes,
        uptime_seconds=message.uptime_seconds,
        loop_lag_ms=message.loop_lag_ms,
        alarms=tuple(message.alarms),
        partitions=tuple(
            Partition(row.group, row.token_first, row.token_last, row.leader, tuple(row.replicas))
            for row in message.table.partitions
        ),
        answered=message.answered,
        dns_answered=message.dns_answered,
        dns_limited=message.dns_limited,
        dns_malformed=message.dns_malformed,
        log_bytes=message.log_bytes,
        state_bytes=message.state_bytes,
        client_streams=message.client_streams,
        watches=message.watches,
        in_flight=message.in_flight,
        write_pressure=message.write_pressure,
        activity=tuple(map(_activity, message.activity)),
        election_timeout_ms=message.election_timeout_ms,
        open_files=message.open_files,
        open_files_max=message.open_files_max,
        compiled=message.compiled,
        wall_time=message.wall_time,
        clock_steps=message.clock_steps,
        certificate_ends=message.certificate_ends,
        ca_ends=message.ca_ends,
        certificate_begins=message.certificate_begins,
        ca_begins=message.ca_begins,
        certificate_serial=message.certificate_serial,
        accepts_plaintext=message.accepts_plaintext,
        listens_beyond_loopback=message.listens_beyond_loopback,
        etcd_tag=message.etcd_tag if message.HasField("etcd_tag") else None,
        storage_quota_bytes=message.storage_quota_bytes,
        storage_used_bytes=message.storage_used_bytes,
        storage_quota_exceeded=message.storage_quota_exceeded,
        auth_enabled=message.auth_enabled,
        administrators=message.administrators,
        limits=tuple(_limit(message.name, limit) for limit in message.limits),
        archive_lag_seconds=message.archive_lag_seconds if has_archive else None,
        archive_interval_seconds=message.archive_interval_seconds,
        archives=tuple(map(_archive, message.archives)),
    )


async def node_status(
    dial: Dial, endpoint: str, timeout: float, *, activity: bool = False
) -> NodeStatus:
    """Raise `Unavailable` if the node does not respond, `Unauthenticated` if the credentials are
    missing or invalid, and `PermissionDenied` if the user lacks the permission."""
    payload = wire.StatusRequest(activity=activity).SerializeToString()
    try:
        response = await request(dial, endpoint, "Cluster/Status", payload, timeout)
    except StreamBroken as broken:
        raise failure_of(broken, f"the node at {endpoint} gave no status: {broken}") from None
    return _node(endpoint, wire.StatusResponse.FromString(response))


def endpoint_of(node: NodeStatus) -> str:
    """Return the endpoint for further calls to `node`.

    An endpoint other than the node's own address may be a load balancer, so it is pinned to the
    member: whichever node receives a call relays it to that member. Pinning is unnecessary with a
    single member.
    """
    own = next((member.address for member in node.members if member.identity == node.identity), "")
    if own in ("", node.endpoint) or len(node.members) == 1:
        return node.endpoint
    pinned = PinnedEndpoint(node.endpoint)
    pinned.member = own
    return pinned


def foreign_reason(node: NodeStatus, cluster_id: bytes) -> str | None:
    """Return an error message if both cluster IDs are known and differ."""
    if not cluster_id or node.cluster_id in (b"", cluster_id):
        return None
    return f"belongs to another cluster, {node.cluster_id.hex()}"


async def cluster_status(
    dial: Dial,
    endpoints: Sequence[str],
    timeout: float,
    cluster_id: bytes = b"",
    *,
    activity: bool = False,
    until: Callable[[ClusterStatus], bool] | None = None,
) -> ClusterStatus:
    """Query the status of all `endpoints` concurrently, then of the other members that they report.

    A node counts as unreachable if its cluster ID is not `cluster_id`. If `cluster_id` is empty,
    use the first ID that an endpoint reports. Raise `PermissionDenied` or `Unauthenticated` if a
    node rejects the client and no node returns its status. Stop waiting for the other nodes when
    the responses so far satisfy `until`.
    """
    calls: dict[str, asyncio.Task[NodeStatus]] = {}
    status = ClusterStatus((), ())
    query = partial(node_status, dial, timeout=timeout, activity=activity)
    try:
        while until is None or not until(status):
            for endpoint in (*endpoints, *_missing_members(status)):
                if endpoint not in calls:
                    calls[endpoint] = start_task(query(endpoint))
            pending = [call for call in calls.values() if not call.done()]
            if not pending:
                break
            # Without a cluster ID, wait for all endpoints. Their order must decide which cluster is
            # meant, not the fastest response.
            is_eager = until is not None and bool(cluster_id or status.nodes)
            when = asyncio.FIRST_COMPLETED if is_eager else asyncio.ALL_COMPLETED
            await asyncio.wait(pending, return_when=when)
            status = _combine(calls, cluster_id)
    finally:
        responses = await cancel_and_wait(*calls.values())
    for response in reversed(responses):
        if isinstance(response, PermissionDenied | Unauthenticated) and not status.nodes:
            raise response
    return status


def _missing_members(status: ClusterStatus) -> list[str]:
    """Return the addresses of the members that have not responded."""
    found = {node.identity for node in status.nodes}
    members = [member for node in status.nodes for member in node.members if not member.expected]
    return sorted({member.address for member in members if member.identity not in found})


def _combine(calls: Mapping[str, asyncio.Task[NodeStatus]], cluster_id: bytes) -> ClusterStatus:
    """Return the results of the completed `calls`, which are keyed by endpoint."""
    nodes: dict[int, NodeStatus] = {}
    unreachable: dict[str, str] = {}
    for endpoint, call in calls.items():
        if not call.done():
            continue
        if isinstance(call.exception(), Unavailable | PermissionDenied | Unauthenticated):
            unreachable[endpoint] = str(call.exception())
            continue
        node = call.result()
        cluster_id = cluster_id or node.cluster_id
        if reason := foreign_reason(node, cluster_id):
            unreachable[endpoint] = f"{endpoint} {reason}"
        else:
            nodes.setdefault(node.identity, node)
    return ClusterStatus(tuple(nodes.values()), tuple(unreachable.items()))


async def compare_states(
    dial: Dial,
    endpoints: Sequence[str],
    timeout: float,
    wait_timeout: float,
    cluster_id: bytes = b"",
) -> tuple[StateComparison, ...]:
    """Check whether the replicas of each group store identical data. Retry after leader changes.

    `timeout` limits each request. Raise `Unavailable` if a group has no result within
    `wait_timeout`.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + wait_timeout
    queried: dict[int, tuple[int, int]] = {}
    """The term and last log index of each group's leader when this call first saw that leader. Only
    a result at a later index reflects the state after this call started.
    """
    requested: set[tuple[int, int, int]] = set()
    """For each request that a leader received: the group, the term, and the log index of the result
    that the leader reported at that time.
    """
    found: dict[int, StateComparison] = {}
    wait_until: dict[int, float] = {}
    """By group: until when to wait for a running replica that the result does not include yet."""
    while True:
        status = await cluster_status(dial, endpoints, timeout, cluster_id)
        leaders = _leaders(status)
        to_query: dict[str, set[tuple[int, int, int]]] = {}
        is_waiting = False
        for group, (endpoint, name, replica) in leaders.items():
            if replica.awaits_copy:
                # The only replica would equal itself, so wait for the copy.
                if loop.time() >= deadline:
                    finding = f"only {name} has the restored data, which is still being copied"
                    found[group] = StateComparison(group, name, False, finding, has_quorum=False)
                continue
            term, log_end = queried.get(group, (0, 0))
            if term != replica.term:
                queried[group] = (replica.term, replica.log_last)
            elif _finding_index(replica) > log_end:
                found[group] = _comparison(name, replica)
                until = wait_until.setdefault(group, min(deadline, loop.time() + LATE_HASH_SECONDS))
                if loop.time() < until and _awaits_late_hash(replica, status):
                    is_waiting = True
            # A leader ignores the request while an earlier comparison runs. The result of that
            # comparison is too old, but it changes `attempt`, so the request is sent again.
            attempt = (group, replica.term, _finding_index(replica))
            if group not in found and attempt not in requested:
                to_query.setdefault(endpoint, set()).add(attempt)
        for endpoint, attempts in to_query.items():
            if await _request_comparison(dial, endpoint, timeout):
                requested |= attempts
        groups = {replica.group for node in status.nodes for replica in node.groups}
        if groups and groups <= found.keys():
            if not is_waiting:
                return tuple(found[group] for group in sorted(groups))
        elif loop.time() >= deadline:
            group = min(groups - found.keys(), default=0)
            reason = "gave no result" if group in leaders else "has no leader"
            raise Unavailable(
                f"cannot compare the replicas: timed out after {wait_timeout:g} s because group "
                f"{group} {reason}; try again"
            )
        await asyncio.sleep(COMPARE_POLL_SECONDS)


async def _request_comparison(dial: Dial, endpoint: str, timeout: float) -> bool:
    """Request a comparison from the leader at `endpoint`. Return False if it is unreachable."""
    payload = wire.CompareRequest().SerializeToString()
    try:
        await request(dial, endpoint, "Cluster/CompareStates", payload, timeout)
    except StreamBroken as broken:
        error = failure_of(broken, "")
        if not isinstance(error, Unavailable):
            raise error from None
        return False
    return True


def _finding_index(replica: GroupStatus) -> int:
    """Return the log index of the last comparison that `replica` reports, or 0 if none."""
    # The result has the form "entry 42: ...".
    place = replica.comparison.partition(":")[0]
    return int(place.removeprefix("entry ")) if place else 0


def _awaits_late_hash(leader: GroupStatus, status: ClusterStatus) -> bool:
    """Return whether the result at `leader` lacks a replica, although all of them are running."""
    replicas = [
        replica for node in status.nodes for replica in node.groups if replica.group == leader.group
    ]
    running = sum(not replica.rebuilding for replica in replicas)
    # The server's `replica/state_check.py` appends ", no response from ..." to the result. Every
    # release starts that clause with ", no ".
    return ", no " in leader.comparison and not leader.differs and running >= len(leader.replicas)


def _comparison(leader: str, replica: GroupStatus) -> StateComparison:
    # `compared_index` is the index of the last comparison in which a majority agreed.
    has_quorum = replica.differs or replica.compared_index == _finding_index(replica)
    return StateComparison(
        replica.group, leader, replica.differs, replica.comparison, has_quorum=has_quorum
    )


def _leaders(status: ClusterStatus) -> dict[int, tuple[str, str, GroupStatus]]:
    """Return the endpoint, node name and replica status of each group's leader."""
    leaders = [
        (replica, node)
        for node in status.nodes
        for replica in node.groups
        if replica.role == "leader"
    ]
    # If two nodes claim to lead, the one with the higher term wins.
    leaders.sort(key=lambda leader: leader[0].term)
    return {replica.group: (endpoint_of(node), node.name, replica) for replica, node in leaders}


async def transfer_leadership(
    dial: Dial,
    endpoints: Sequence[str],
    group: int,
    target: str,
    timeout: float,
    cluster_id: bytes = b"",
) -> None:
    """Send a transfer request to the leader of `group`, waiting for an election if necessary.

    Raises `Unavailable` if no leader is found within `timeout` seconds.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    until = partial(has_leaders, [group])
    query = partial(cluster_status, dial, endpoints, timeout, cluster_id, until=until)
    while (leader := leader_of(group, await query())) is None:
        if loop.time() >= deadline:
            raise Unavailable(
                f"no reachable node leads group {group}; try again when one is elected"
            )
        await asyncio.sleep(LEADER_POLL_SECONDS)
    payload = wire.TransferRequest(group=group, target=target).SerializeToString()
    try:
        await request(dial, leader, "Cluster/TransferLeadership", payload, timeout)
    except StreamBroken as broken:
        raise failure_of(
            broken,
            f"the request to transfer leadership of group {group} from {leader} failed: {broken}",
        ) from None


def has_leaders(groups: Iterable[int], status: ClusterStatus) -> bool:
    """Return whether each of `groups` has a leader whose term a majority of its voters reports.

    A node's own claim to lead is not enough, because the node may have been deposed.
    """
    leaders = _leaders(status)
    terms = {
        (node.identity, replica.group): replica.term
        for node in status.nodes
        for replica in node.groups
    }
    for group in groups:
        if group not in leaders:
            return False
        _, _, leader = leaders[group]
        voters = [replica.identity for replica in leader.replicas if replica.role != "learner"]
        agreeing = [voter for voter in voters if terms.get((voter, group)) == leader.term]
        if 2 * len(agreeing) <= len(voters):
            return False
    return True


def leader_of(group: int, status: ClusterStatus) -> str | None:
    """Return the endpoint of the leader of `group`, or None if no node claims to lead."""
    leader = _leaders(status).get(group)
    return None if leader is None else leader[0]
