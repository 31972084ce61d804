"""Builds a node's status. This needs no quorum and changes nothing.

All values are read in one synchronous call, so they are consistent with each other. They reflect
only this node's view, for example of the leader. The CLI compares the views of all nodes.
"""

import resource
import sys
import time
from typing import TYPE_CHECKING

from kvorum_proto.backup_pb2 import BackupHeader
from kvorum_proto.cluster_pb2 import (
    GroupStatus,
    LimitUsage,
    MemberStatus,
    ReplicaStatus,
    StatusRequest,
    StatusResponse,
)
from kvorum_proto.net.endpoints import is_loopback
from kvorum_proto.runtime.clock import boot_time
from kvorum_proto.wire.rules import FROZEN_ALARM
from kvorum_server.cluster_limits import CLUSTER_SETTINGS, limits_of
from kvorum_server.compilation import is_compiled
from kvorum_server.config.options import UINT32_MAX, UINT64_MAX
from kvorum_server.consensus.quorum import election_quorum, spare_voters, survives, write_quorum
from kvorum_server.consensus.ready import Status
from kvorum_server.multigroup.fitness import Fitness
from kvorum_server.multigroup.leadership import reachable
from kvorum_server.multigroup.raised_limits import highest_limits
from kvorum_server.node.health import HUNG_DISK, STALE_ACCOUNTS, plaintext_alarm
from kvorum_server.replica.replica import Replica
from kvorum_server.transport.open_files import open_files
from kvorum_server.types import CATALOG_GROUP, Configuration, ReplicaId

if TYPE_CHECKING:
    from kvorum_server.multigroup.replica_manager import ReplicaManager
    from kvorum_server.node.node import Node

IS_COMPILED = is_compiled()
PAGE_BYTES = resource.getpagesize()


def node_status(node: Node, request: StatusRequest | None = None) -> StatusResponse:
    core = node.core
    manager = node.core.manager
    bootstrap = manager.bootstrap
    engine = core.engine.stats()
    files, files_max = open_files()
    status = StatusResponse(
        cluster_id=bootstrap.cluster_id if bootstrap is not None else b"",
        identity=manager.identity,
        name=node.config.name,
        version=node.version,
        protocol=bootstrap.protocol if bootstrap is not None else node.config.protocol,
        level=manager.directory.level,
        groups=[
            group_status(
                replica,
                manager.directory.name_of(manager.directory.leader_of(group))
                if replica.consensus.has_leader_contact
                else "",
                core.backups.latest(group, manager.directory.catalog, time.time()),
                manager.fitness,
            )
            for group, replica in sorted(manager.replicas.items())
        ],
        members=member_statuses(node),
        disk_bytes=core.wal.disk_bytes + engine.disk_bytes,
        disk_free_bytes=core.free_bytes,
        log_free_bytes=core.log_free_bytes,
        state_free_bytes=core.state_free_bytes,
        resident_bytes=resident_bytes(),
        uptime_seconds=node.uptime_seconds,
        loop_lag_ms=core.tick_clock.worst_lag_seconds * 1000,
        alarms=alarms(manager, core.member.waiting_reason()),
        table=core.hello().table,
        log_bytes=core.wal.disk_bytes,
        state_bytes=engine.disk_bytes,
        client_streams=core.sessions.clients,
        watches=manager.watches,
        answered=core.sessions.answered,
        dns_answered=node.dns_counts.answered,
        dns_limited=node.dns_counts.limited,
        dns_malformed=node.dns_counts.malformed,
        in_flight=core.sessions.in_flight,
        write_pressure=core.engine.pressure(),
        election_timeout_ms=node.config.election_timeout_ms,
        open_files=files,
        open_files_max=min(files_max, UINT32_MAX),
        compiled=IS_COMPILED,
        wall_time=time.time(),
        clock_steps=node.clock_steps.count,
        activity=node.recent_activity() if request and request.activity else (),
    )
    _add_storage_quota(status, node)
    _add_security(status, node)
    _add_limits(status, node)
    add_archives(status, manager)
    return status


def add_archives(status: StatusResponse, manager: ReplicaManager) -> None:
    """Add the state of each continuous backup at ``status.wall_time``, and the lag of the one that
    is furthest behind relative to its interval.
    """
    catalog = manager.directory.catalog
    if catalog is None or not catalog.archives.by_location:
        return
    for location, report in sorted(catalog.archives.by_location.items()):
        # A wrong clock can put `time_us` in the future, but it does not affect the log time.
        report_age = (manager.replicas[CATALOG_GROUP].log_time - report.log_time) / 1000
        status.archives.add(
            location=location,
            lag_seconds=max(0.0, report_age, status.wall_time - report.time_us / 1e6),
            interval_seconds=report.interval_seconds,
            damage=report.damage,
            gap_start=report.gap_start_us / 1e6,
            gap_end=report.gap_end_us / 1e6,
        )
    worst = max(status.archives, key=lambda archive: archive.lag_seconds / archive.interval_seconds)
    status.archive_lag_seconds = worst.lag_seconds
    status.archive_interval_seconds = worst.interval_seconds


def _add_limits(status: StatusResponse, node: Node) -> None:
    status.limits.extend(cluster_usage(node.core.manager))
    for name, pools in node.usage().items():
        used, limit = max(pools, key=lambda pool: pool[0] / pool[1])
        status.limits.add(name=name, limit=min(limit, UINT64_MAX), used=used)


def cluster_usage(manager: ReplicaManager) -> list[LimitUsage]:
    """Return each cluster limit and its use in the fullest partition that this node leads. While a
    limit is being raised, a partition that still has the old value takes precedence.

    If the node leads no partition, return the catalog's limits without their use.
    """
    catalog = manager.directory.catalog
    led = [
        (group, replica.partition.config, replica.partition.usage())
        for group, replica in sorted(manager.replicas.items())
        if replica.is_leader and replica.partition is not None
    ]
    if not led:
        known = {} if catalog is None else limits_of(catalog.config)
        return [LimitUsage(name=name, limit=limit, group=0) for name, limit in known.items()]
    found = []
    for name in CLUSTER_SETTINGS:
        # Choose the lowest limit, and among equal limits the highest usage.
        ranks = [(getattr(config, name), -usage.get(name, 0)) for _, config, usage in led]
        group, config, usage = led[ranks.index(min(ranks))]
        limit = getattr(config, name)
        found.append(LimitUsage(name=name, limit=limit, used=usage.get(name), group=group))
    return found


def _add_storage_quota(status: StatusResponse, node: Node) -> None:
    status.storage_quota_bytes = node.config.storage_quota_bytes
    status.storage_used_bytes = node.core.engine.data_size().file_bytes
    status.storage_quota_exceeded = node.core.manager.space.is_over_quota


def _add_security(status: StatusResponse, node: Node) -> None:
    if restore_alarm := node.core.peers.restore_alarm():
        status.alarms.append(restore_alarm)
    if renewal_alarm := node.certificates.alarm():
        status.alarms.append(renewal_alarm)
    validity = node.certificates.validity()
    catalog = node.core.manager.directory.catalog
    status.certificate_serial = validity.serial
    status.certificate_begins, status.certificate_ends = validity.begins, validity.ends
    status.ca_begins, status.ca_ends = validity.ca_begins, validity.ca_ends
    status.accepts_plaintext = node.config.accepts_plaintext
    status.listens_beyond_loopback = not is_loopback(node.config.listen)
    status.etcd_tag = node.config.etcd_tag
    if catalog is not None:
        status.auth_enabled = catalog.accounts.enabled
        status.administrators = catalog.accounts.administrators
    if alarm := plaintext_alarm(node.core.manager):
        status.alarms.append(alarm)


def member_statuses(node: Node) -> list[MemberStatus]:
    """Return the status of each member, and then of each added node that has not joined yet."""
    manager = node.core.manager
    round_trips = node.round_trips()
    now = boot_time()
    catalog = manager.directory.catalog
    if catalog is None:
        return []
    present = {manager.identity, *manager.peers}
    members = [
        MemberStatus(
            identity=member.identity,
            name=member.name,
            address=member.address,
            connected=member.identity in present,
            learner=member.learner,
            leaving=bool(member.leaving_since),
            zone=member.zone,
            weight=member.weight,
            silent_seconds=0.0
            if member.identity in present
            else node.core.absences.silent_seconds(member.identity, now),
            round_trip_ms=1000 * round_trips.get(member.identity, 0.0),
        )
        for member in catalog.members()
    ]
    expected = [
        MemberStatus(
            name=newcomer.name,
            address=newcomer.address,
            learner=newcomer.learner,
            expected=True,
            replaces=manager.directory.name_of(newcomer.replaces),
        )
        for _, newcomer in sorted(catalog.roster.expected.items())
    ]
    return members + expected


def backup_header(manager: ReplicaManager, version: str) -> BackupHeader | None:
    """Return the backup header for this cluster, or None if the node has no cluster."""
    bootstrap = manager.bootstrap
    if bootstrap is None:
        return None
    catalog = manager.directory.catalog
    return BackupHeader(
        cluster_id=bootstrap.cluster_id,
        partitions=bootstrap.partitions,
        level=manager.directory.level,
        protocol=bootstrap.protocol,
        settings=highest_limits(manager.replicas.values()) or bootstrap.settings,
        version=version,
        replicas=0 if catalog is None else catalog.replicas,
        users=None if catalog is None else catalog.accounts.to_backup(bootstrap.cluster_id),
    )


def alarms(manager: ReplicaManager, waiting_reason: str) -> list[str]:
    """Return the node's alarms. `waiting_reason` applies while the node has no cluster."""
    found = []
    if manager.disk_full:
        directory = manager.space.status.directory
        found.append(f"disk full: writes are refused until space is free for {directory}")
    if manager.fitness.is_hung:
        found.append(HUNG_DISK)
    elif manager.fitness.cannot_vote(None):  # None means this node
        seconds = manager.fitness.own.sync_ms / 1000
        found.append(f"disk slow: a sync of the log takes {seconds:.1f} s; use a faster disk")
    catalog = manager.directory.catalog
    if manager.access.rejects_all and catalog is not None and catalog.accounts.enabled:
        found.append(STALE_ACCOUNTS)
    if rejection := manager.space.status.quota_rejection:
        found.append(rejection)
    machines = [catalog, *(replica.partition for replica in manager.replicas.values())]
    if any(machine is not None and machine.freeze.is_frozen for machine in machines):
        found.append(FROZEN_ALARM)
    if manager.bootstrap is None:
        found.append(waiting_reason)
    for group, replica in sorted(manager.replicas.items()):
        if not manager.disk_full and replica.quorum_is_full():
            found.append(
                f"group {group} refuses writes: too few of its nodes have free disk space for a "
                "quorum"
            )
        if replica.awaits_first_copy:
            found.append(f"group {group} refuses requests until its restored data is copied")
        if replica.consensus.rebuilding:
            found.append(
                f"group {group}: rebuilding the state; waiting for a snapshot from the leader"
            )
        check_result = replica.state_check.last_result
        if replica.is_leader and check_result is not None and check_result.differs:
            found.append(f"group {group}: {check_result.describe()}")
    return found


def group_status(replica: Replica, leader: str, backup_at: float, fitness: Fitness) -> GroupStatus:
    status = replica.consensus.status()
    machine = replica.machine.status()
    check_result = replica.state_check.last_result
    compared_index, compared_log_time = replica.state_check.agreed_at
    configuration = status.configuration
    voters = len(configuration.voters)
    since = machine.oldest_transaction_since
    group = GroupStatus(
        group=replica.group,
        replica=replica.replica,
        role=status.role.value,
        term=status.term,
        leader=leader,
        commit=status.commit,
        applied=status.applied,
        log_first=status.first_index,
        log_last=status.last_index,
        checkpoint=replica.checkpoint_index,
        revision=machine.revision,
        compacted_revision=machine.compacted_revision,
        log_time=machine.log_time,
        sessions=machine.sessions,
        leases=machine.leases,
        lag=max(0, status.commit - status.applied),
        rebuilding=replica.consensus.rebuilding,
        compared_index=compared_index,
        compared_log_time=compared_log_time,
        comparison="" if check_result is None else check_result.describe(),
        differs=check_result is not None and check_result.differs,
        replicas=replica_statuses(status),
        waiting=replica.waiting_for if replica.is_leader else "",
        write_quorum=write_quorum(configuration, voters),
        election_quorum=election_quorum(configuration, voters),
        transactions=machine.transactions,
        oldest_transaction_ms=0 if since is None else max(0, replica.log_time - since),
        log_bytes=status.log_bytes,
        backup_at=backup_at,
        awaits_copy=replica.awaits_first_copy,
        spare_voters=_spare_voters(replica, status, fitness)
        if status.role.value == "leader"
        else None,
    )
    if replica.is_leader and replica.partition is not None:
        group.expiry_lag_ms = replica.partition.expiry_lag_ms
    _add_history(group, replica)
    return group


def _add_history(group: GroupStatus, replica: Replica) -> None:
    if replica.consensus.rebuilding or replica.partition is None:
        return
    history = replica.partition.undo_history
    group.history_since = history.oldest_time_us() / 1e6
    group.history_bytes = history.size_bytes()
    group.undo_budget_bytes = history.budget_bytes
    group.undo_age_seconds = history.age_ms / 1000
    group.undo_reach_seconds = history.reach_ms(replica.log_time) / 1000


def _spare_voters(leader: Replica, status: Status, fitness: Fitness) -> int:
    """Return how many more voters can fail before the group of `leader` stops serving."""
    peers = {peer for peer in fitness.working_peers if not fitness.cannot_vote(peer)}
    members = reachable(leader, peers)
    if fitness.cannot_vote(None):
        members.pop(leader.replica, None)
    # A replica with a full disk stores no writes, and one that lost its state cannot lead.
    healthy = leader.consensus.with_state().intersection(members) - status.full_replicas
    spare = max(0, spare_voters(status.configuration, healthy))
    # Voters that cannot reach each other may fail to form a quorum even if there are enough.
    broken = fitness.broken_links(members)
    while spare and broken and not survives(status.configuration, healthy, broken, spare):
        spare -= 1
    return spare


def replica_statuses(status: Status) -> list[ReplicaStatus]:
    configuration = status.configuration
    return [
        ReplicaStatus(
            replica=member.replica,
            identity=member.identity,
            role=_role_of(member.replica, configuration),
            matched=status.matched.get(member.replica, 0),
            heard=member.replica in status.responsive_replicas,
        )
        for member in configuration.members
    ]


def _role_of(replica: ReplicaId, configuration: Configuration) -> str:
    if replica in configuration.voters:
        return "voter"
    return "outgoing" if replica in configuration.outgoing else "learner"


def resident_bytes() -> int:
    """Return the resident memory of this process: current on Linux, peak elsewhere."""
    try:
        with open("/proc/self/statm", encoding="ascii") as statm:
            return int(statm.read().split()[1]) * PAGE_BYTES
    except OSError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024  # only macOS reports bytes
