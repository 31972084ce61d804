"""Derive a cluster's current problems from the status of its nodes. No I/O.

`kvorum doctor` and the dashboard both show these findings.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from kvorum._cluster.archives import archive_problems
from kvorum._cluster.limit_usage import limit_problems
from kvorum._core.routing import CATALOG_GROUP
from kvorum._types.status import (
    ClusterStatus,
    FaultTolerance,
    GroupStatus,
    NodeStatus,
    PeerStatus,
    Problem,
    Severity,
)
from kvorum_proto.agreement import VOTERS_MAX

LAG_MAX = 1000
"""The number of entries that a replica may lag before it is reported."""
LOOP_LAG_MS_MAX = 250.0
"""The event loop lag of a node, in milliseconds, above which a problem is reported.

Other nodes may consider a stalled node dead after the election timeout, which is at least 500 ms by
default.
"""
FREE_BYTES_MIN = 1 << 30
ADVISED_REPLICAS_MAX = 5
"""The most replicas to advise for several partitions, where further nodes add capacity instead."""
SEVERITIES = ("critical", "warning", "note")
COMPACTION_WARNING = (
    "deleting keys and compacting can discard the history; if you need 'kvorum revert', raise the "
    "quota or add disk space instead"
)


@dataclass(frozen=True, slots=True)
class Voters:
    """The voters of one group. `alive` are those that respond, and `needed` is the larger of the
    election quorum and the write quorum.
    """

    names: tuple[str, ...]
    alive: tuple[str, ...]
    needed: int


def problems_of(cluster: ClusterStatus) -> tuple[Problem, ...]:
    """Find the current problems of a cluster, as `kvorum doctor` does.

    Args:
        cluster: The result of `AsyncClient.cluster_status`.

    Returns:
        The problems, most severe first.

    Example::

        for problem in problems_of(await kv.cluster_status()):
            print(problem.severity, problem.text, problem.remedy)
    """
    # Replacing a member changes the membership of its groups, which requires their quorums.
    can_replace = bool(members_of(cluster)) and not groups_without_quorum(cluster)
    found = [
        *_of_members(cluster, can_replace),
        *_of_groups(cluster, can_replace),
        *(problem for node in cluster.nodes for problem in _of_alarms(node, can_replace)),
        *(problem for node in cluster.nodes for problem in _of_node(node, cluster.nodes)),
        *_of_quarantines(cluster),
        *_of_connections(cluster.nodes),
        *limit_problems(cluster),
        *archive_problems(cluster),
        *_of_zones(cluster),
        *_of_unused_members(cluster),
        *_of_versions(cluster.nodes),
    ]
    return tuple(sorted(found, key=lambda problem: SEVERITIES.index(problem.severity)))


problems_of.__module__ = "kvorum"


def fault_tolerance_of(cluster: ClusterStatus) -> FaultTolerance:
    """Compute how many more nodes can fail, as `kvorum status` does.

    The weakest group decides. Learners do not count, nor do voters that are unreachable from this
    client or from their leader, have a full, slow or hung disk, or are rebuilding their state.

    Args:
        cluster: The result of `AsyncClient.cluster_status`.

    Returns:
        The number of failures, and a sentence that states it. The number is None if writes to a
        group are already unavailable.

    Example::

        tolerance = fault_tolerance_of(await kv.cluster_status())
        if not tolerance.failures:
            print("do not restart a node now:", tolerance.text)
    """
    unavailable = set(_missing_partitions(cluster))
    spares = []
    stateless = _groups_without_state(cluster)
    stalled = {
        node.name
        for node in cluster.nodes
        if any(alarm.startswith(("disk hangs", "disk slow")) for alarm in node.alarms)
    }
    for group, state, leader in _voters(cluster):
        if leader is None or group in stateless:
            unavailable.add(group)
            continue
        spares.append(max(0, len(set(state.alive) - stalled) - state.needed))
        # Only the leader's own count includes broken links and both halves of a joint
        # configuration.
        if leader.spare_voters is not None:
            spares.append(leader.spare_voters)
    if unavailable or not spares:
        groups = _partitions(sorted(unavailable)) or "the cluster"
        return FaultTolerance(None, f"writes to {groups} are unavailable")
    failures = min(spares)
    if not failures:
        return FaultTolerance(0, "one more node failure can stop writes")
    noun = "failure" if failures == 1 else "failures"
    return FaultTolerance(failures, f"the cluster tolerates {failures} more node {noun}")


fault_tolerance_of.__module__ = "kvorum"


def _missing_partitions(cluster: ClusterStatus) -> list[int]:
    """Return the partitions of which no responding node has data."""
    known = {partition.group for node in cluster.nodes for partition in node.partitions}
    # A new replica knows no voter until it has received its first snapshot.
    held = {group for group, state, _ in _voters(cluster) if state.names}
    return sorted(known - held)


def members_of(cluster: ClusterStatus) -> dict[int, PeerStatus]:
    """Return the members by identity, according to the newest replica of the catalog."""

    def catalog_index(node: NodeStatus) -> int:
        # A node that is rebuilding its catalog reports its applied index, but no members.
        replicas = (replica for replica in node.groups if not replica.rebuilding)
        applied = (replica.applied for replica in replicas if replica.group == CATALOG_GROUP)
        return max(applied, default=0)

    newest = max(cluster.nodes, key=catalog_index, default=None)
    if newest is None:
        return {}
    return {member.identity: member for member in newest.members if not member.expected}


def groups_without_quorum(cluster: ClusterStatus) -> set[int]:
    return {
        group
        for group, state, leader in _voters(cluster)
        if leader is None and len(state.alive) < state.needed
    }


def _of_members(cluster: ClusterStatus, can_replace: bool) -> Iterator[Problem]:
    reasons = dict(cluster.unreachable)
    responsive = {node.identity for node in cluster.nodes}
    for member in members_of(cluster).values():
        if member.identity not in responsive and not member.leaving:
            reason = reasons.pop(member.address, f"{member.address} gives no status")
            replace = f", or 'kvorum member replace {member.name}' if it is lost"
            yield Problem(
                "warning",
                f"{member.name} does not answer{_since(member, cluster.nodes)}: {reason}",
                f"start it again{replace if can_replace else ''}",
            )
    # The remaining endpoints belong to no member that was reported above.
    for reason in reasons.values():
        yield Problem("warning", reason, "")


def _since(member: PeerStatus, nodes: Sequence[NodeStatus]) -> str:
    """Return how long `member` has been unreachable, as in " for 3 hours"; "" below two minutes."""
    seconds = min(
        (
            peer.silent_seconds
            for node in nodes
            for peer in node.members
            if peer.name == member.name
        ),
        default=0.0,
    )
    for length, unit in ((86_400, "days"), (3600, "hours"), (60, "minutes")):
        if seconds >= 2 * length:
            return f" for {seconds // length:.0f} {unit}"
    return ""


def _voters(cluster: ClusterStatus) -> Iterator[tuple[int, Voters, GroupStatus | None]]:
    """Yield each group's number, its voters and its leader.

    The leader is None unless the latest term has a leader and a write quorum responds.
    """
    members = members_of(cluster)
    responsive = {node.identity for node in cluster.nodes}
    for group, replicas in _replicas(cluster.nodes).items():
        newest = max(replicas, key=lambda replica: (replica.term, replica.log_last))
        voters = [replica.identity for replica in newest.replicas if replica.role == "voter"]
        names = {
            voter: members[voter].name if voter in members else f"{voter:016x}" for voter in voters
        }
        alive = tuple(sorted(names[voter] for voter in voters if voter in responsive))
        needed = max(newest.write_quorum, newest.election_quorum)
        state = Voters(tuple(sorted(names.values())), alive, needed)
        leaders = [
            replica
            for replica in replicas
            if replica.role == "leader" and replica.term == newest.term
        ]
        # An isolated leader may still report that role.
        has_leader = bool(leaders) and len(alive) >= newest.write_quorum
        yield group, state, leaders[0] if has_leader else None


def _of_groups(cluster: ClusterStatus, can_replace: bool) -> Iterator[Problem]:
    """Yield problems for the groups that cannot accept writes, or that one more failure would stop.
    Groups with the same voters are reported together.
    """
    leaderless: dict[Voters, list[int]] = defaultdict(list)
    fragile: dict[Voters, list[int]] = defaultdict(list)
    missing_groups = _missing_partitions(cluster)
    stateless = _groups_without_state(cluster)
    if stateless:
        yield Problem(
            "critical",
            f"every responding replica of {_partitions(stateless)} has quarantined its state; "
            "reads and writes are unavailable",
            "start any missing node, and restart the others, which takes back the states that are "
            "readable; if that fails, stop all nodes and run 'kvorum-server recover --data DIR "
            "--force-new-cluster --also OTHER_DIR'",
        )
    for group, state, leader in _voters(cluster):
        if group in stateless or group in missing_groups:
            continue
        if leader is None:
            leaderless[state].append(group)
        # A group whose voters all respond is not reported, even if it tolerates no failure.
        elif len(state.alive) <= state.needed and state.alive != state.names:
            fragile[state].append(group)
    if missing_groups:
        yield Problem(
            "critical",
            f"no responding node holds {_partitions(missing_groups)}; reads and writes are "
            "unavailable",
            "start the missing nodes; if a restored node was lost before it had sent its data, "
            "repeat the restore; otherwise see docs/operate/repair.md",
        )
    for state, groups in leaderless.items():
        yield _leaderless(state, groups)
    for state, groups in fragile.items():
        missing = sorted(set(state.names) - set(state.alive))
        yield Problem(
            # With a small write quorum, a leader can outlast the quorum that elects the next one.
            "critical" if len(state.alive) < state.needed else "warning",
            f"one more failure stops writes to {_partitions(groups)}: "
            f"only {_listed(state.alive)} of {len(state.names)} voters respond",
            f"restart {_listed(missing, 'or')}{', or replace it' if can_replace else ''}",
        )


def _groups_without_state(cluster: ClusterStatus) -> list[int]:
    """Return the groups in which no responding replica could send a snapshot to the others."""
    groups = _replicas(cluster.nodes).items()
    return sorted(
        group for group, replicas in groups if all(replica.rebuilding for replica in replicas)
    )


def _leaderless(state: Voters, groups: Sequence[int]) -> Problem:
    if len(state.alive) < state.needed:
        missing = sorted(set(state.names) - set(state.alive))
        return Problem(
            "critical",
            f"no quorum for {_partitions(groups)}: {state.needed} of {_listed(state.names)} are "
            f"needed, and {_responding(state.alive)}; writes are unavailable",
            f"start {_listed(missing, 'or')} again; if they are lost, see docs/operate/repair.md",
        )
    return Problem(
        "critical",
        f"no leader for {_partitions(groups)}, although {_listed(state.alive)} respond",
        "an election takes about a second; if this persists, check that the nodes can reach each "
        "other",
    )


def _responding(names: Sequence[str]) -> str:
    """Return a phrase that names the responding nodes.

    >>> _responding([]), _responding(["n1"]), _responding(["n1", "n2"])
    ('none responds', 'only n1 responds', 'only n1 and n2 respond')
    """
    if not names:
        return "none responds"
    verb = "responds" if len(names) == 1 else "respond"
    return f"only {_listed(names)} {verb}"


def _of_alarms(node: NodeStatus, can_replace: bool) -> Iterator[Problem]:
    for alarm in node.alarms:
        severity: Severity = (
            "warning" if alarm.startswith(("disk full", "disk slow")) else "critical"
        )
        remedy = _alarm_remedy(alarm, node.name, can_replace)
        yield Problem(severity, f"{node.name}: {alarm}", remedy)


def _alarm_remedy(alarm: str, name: str, can_replace: bool) -> str:
    if alarm.startswith("log quarantined"):
        if can_replace:
            return f"run 'kvorum member replace {name}'"
        return (
            "no quorum responds that could admit it; start any stopped members, and if a majority "
            "has lost its log, see 'Recovering without the log' in docs/operate/repair.md"
        )
    if alarm.startswith("certificates not renewed"):
        return (
            "install a certificate and key from a CA in tls_ca; check them with 'kvorum cert show'"
        )
    return COMPACTION_WARNING if "kvorum compact" in alarm else ""


def _of_node(node: NodeStatus, nodes: Sequence[NodeStatus]) -> Iterator[Problem]:
    if node.disk_free_bytes < FREE_BYTES_MIN:
        free = f"{node.disk_free_bytes / (1 << 20):,.0f} MiB of disk space left"
        if node.log_free_bytes >= FREE_BYTES_MIN:
            free += " for state/"
        elif node.state_free_bytes >= FREE_BYTES_MIN:
            free += " for log/"
        yield Problem(
            "warning",
            f"{node.name} has {free}; it rejects writes when space runs out",
            "free disk space, or give it a larger disk",
        )
    if node.loop_lag_ms > LOOP_LAG_MS_MAX:
        yield Problem(
            "warning",
            f"{node.name} stalled for {node.loop_lag_ms:,.0f} ms; other nodes may consider it dead",
            "give it more CPU or memory",
        )
    behind = {group: lag for group, lag in node.lags(nodes).items() if lag > LAG_MAX}
    if behind:
        entries = max(behind.values())
        groups = list(behind)
        yield Problem(
            "warning",
            f"{node.name} is {entries:,} entries behind in {_partitions(groups)}",
            "it catches up automatically unless its disk is too slow for the load",
        )


def _of_quarantines(cluster: ClusterStatus) -> Iterator[Problem]:
    """Yield a warning for each member that may lack the space for a state that it awaits, and state
    whether its quarantined data may be deleted. The status does not show whether such data exists.
    """
    members = members_of(cluster)
    state_bytes = max((node.state_bytes for node in cluster.nodes), default=0)
    for node in cluster.nodes:
        # A node that lost its log has rejoined with empty replicas, which are not `rebuilding`.
        awaited = [replica.group for replica in node.groups if not _has_state(replica)]
        is_full = any(alarm.startswith("disk full") for alarm in node.alarms)
        is_short = is_full or node.disk_free_bytes < state_bytes + FREE_BYTES_MIN
        # Until a node has rejoined, its quarantine keeps it from bootstrapping a new cluster.
        if not (awaited and is_short and node.identity in members):
            continue
        remedy = (
            f"it is safe to delete any quarantine-* directories of {node.name}, because a quorum "
            "has an intact state of every group"
        )
        if at_risk := _groups_without_intact_quorum(cluster):
            remedy = (
                f"keep any quarantine-* directories of {node.name}, because no quorum has an "
                f"intact state of {_partitions(at_risk)}; move them to another disk, or enlarge "
                "this one"
            )
        yield Problem(
            "warning",
            f"{node.name} may lack the disk space to receive the state of {_partitions(awaited)}",
            remedy,
        )


def _has_state(replica: GroupStatus) -> bool:
    return replica.applied > 0 and not replica.rebuilding


def _groups_without_intact_quorum(cluster: ClusterStatus) -> list[int]:
    """Return the groups that lack a leader or a quorum with a state, or whose states differ."""
    groups = _missing_partitions(cluster)
    for group, voters, leader in _voters(cluster):
        # Count by identity, because a replacement can have the name of the voter that it replaces.
        holders = {
            node.identity
            for node in cluster.nodes
            if any(replica.group == group and _has_state(replica) for replica in node.groups)
        }
        seats = leader.replicas if leader and not leader.differs else ()
        if sum(seat.role == "voter" and seat.identity in holders for seat in seats) < voters.needed:
            groups.append(group)
    return sorted(groups)


def _of_connections(nodes: Sequence[NodeStatus]) -> Iterator[Problem]:
    names = {node.identity: node.name for node in nodes}
    disconnected = {
        tuple(sorted((node.name, names[member.identity])))
        for node in nodes
        for member in node.members
        if member.identity in names and not member.connected
    }
    for first, second in sorted(disconnected):
        yield Problem(
            "warning",
            f"{first} and {second} both respond, but have no connection to each other",
            "check the firewalls between them and the addresses in 'kvorum member list'",
        )


def _of_zones(cluster: ClusterStatus) -> Iterator[Problem]:
    members = members_of(cluster)
    zones = {member.zone for member in members.values()}
    if len(zones) < 2:
        return
    risky: dict[str, list[int]] = defaultdict(list)
    for group, replicas in _replicas(cluster.nodes).items():
        newest = max(replicas, key=lambda replica: (replica.term, replica.log_last))
        voters = [replica.identity for replica in newest.replicas if replica.role == "voter"]
        spare = len(voters) - max(newest.write_quorum, newest.election_quorum)
        for zone in zones:
            inside = [voter for voter in voters if voter in members and members[voter].zone == zone]
            if zone and len(inside) > spare:  # "" means that a member has no zone
                risky[zone].append(group)
    for zone, groups in sorted(risky.items()):
        yield Problem(
            "warning",
            f"without zone {zone} there is no quorum for {_partitions(groups)}",
            "spread the voters over three zones",
        )


def _of_unused_members(cluster: ClusterStatus) -> Iterator[Problem]:
    """Yield a note if the partitions could tolerate more failures with the present members."""
    partitions = max((len(node.partitions) for node in cluster.nodes), default=0)
    settled = [
        state.names
        for group, state, leader in _voters(cluster)
        if group != CATALOG_GROUP and leader is not None and not leader.waiting
    ]
    if not settled or len(settled) != partitions:
        return
    members = [
        member for member in members_of(cluster).values() if not (member.learner or member.leaving)
    ]
    possible = min(len(members), VOTERS_MAX if partitions == 1 else ADVISED_REPLICAS_MAX)
    names = min(settled, key=len)
    # A group of n voters tolerates (n - 1) // 2 failures.
    if (len(names) - 1) // 2 >= (possible - 1) // 2:
        return
    share = f"only {len(names)} of {len(members)} nodes"
    text = f"the keys are on {share} ({_listed(names)})"
    if partitions > 1:
        text = f"each partition is on {share}"
    yield Problem(
        "note",
        f"{text}; the others add no fault tolerance",
        f"run 'kvorum cluster replicas {possible}'",
    )


def _of_versions(nodes: Sequence[NodeStatus]) -> Iterator[Problem]:
    by_version: dict[str, list[str]] = defaultdict(list)
    for node in nodes:
        by_version[node.version].append(node.name)
    if len(by_version) > 1:
        descriptions = [
            f"{version} on {_listed(sorted(names))}"
            for version, names in sorted(by_version.items())
        ]
        yield Problem("note", f"versions differ: {'; '.join(descriptions)}", "finish the upgrade")


def _replicas(nodes: Iterable[NodeStatus]) -> dict[int, list[GroupStatus]]:
    found: dict[int, list[GroupStatus]] = defaultdict(list)
    for node in nodes:
        for replica in node.groups:
            found[replica.group].append(replica)
    return dict(sorted(found.items()))


def _partitions(groups: Sequence[int]) -> str:
    """Name `groups` in a message, and shorten a long list.

    >>> _partitions([0]), _partitions([0, 1]), _partitions([1, 2, 3, 4, 5])
    ('the catalog', 'the catalog and partition 1', 'partitions 1, 2, 3 and 2 more')
    """
    numbers = [str(group) for group in groups if group != CATALOG_GROUP]
    shown = numbers if len(numbers) <= 4 else [*numbers[:3], f"{len(numbers) - 3} more"]
    parts = ["the catalog"] if CATALOG_GROUP in groups else []
    if numbers:
        noun = "partitions" if len(numbers) > 1 else "partition"
        parts.append(f"{noun} {_listed(shown)}")
    return " and ".join(parts)


def _listed(words: Sequence[str], last: str = "and") -> str:
    """Join `words` with commas, and the last two with the conjunction `last`.

    >>> _listed([]), _listed(["a"]), _listed(["a", "b", "c"], "or")
    ('nobody', 'a', 'a, b or c')
    """
    if len(words) < 2:
        return words[0] if words else "nobody"
    return f"{', '.join(words[:-1])} {last} {words[-1]}"
