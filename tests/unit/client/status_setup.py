"""Build the status reports of nodes and their groups."""

from dataclasses import replace

from kvorum import GroupStatus, NodeStatus, PeerStatus, ReplicaStatus


def group(number: int, role: str, **fields: object) -> GroupStatus:
    replicas = tuple(ReplicaStatus(identity, identity, "voter") for identity in (1, 2, 3))
    return GroupStatus(
        group=number, replica=1, role=role, term=2, leader="n1", commit=9, applied=9, log_first=1,
        log_last=9, checkpoint=0, revision=5, compacted_revision=0, log_time_ms=0, sessions=0,
        leases=0, lag=0, replicas=replicas, write_quorum=2, election_quorum=2, **fields,  # type: ignore[arg-type]
    )  # fmt: skip


def node(identity: int, **fields: object) -> NodeStatus:
    role = "leader" if identity == 1 else "follower"
    members = tuple(PeerStatus(one, f"n{one}", f"h{one}:7400", True) for one in (1, 2, 3))
    status = NodeStatus(
        endpoint=f"h{identity}:7400", cluster_id=b"c", identity=identity, name=f"n{identity}",
        version="1.0", protocol="raft", level=8, groups=(group(0, role), group(1, role)),
        members=members, disk_bytes=0, disk_free_bytes=1 << 40, resident_bytes=0,
        uptime_seconds=1.0, loop_lag_ms=1.0, alarms=(),
    )  # fmt: skip
    return replace(status, **fields)  # type: ignore[arg-type]
