"""The status of a sample node with a catalog group and one partition."""

from dataclasses import replace

from kvorum import GroupStatus, NodeStatus, Partition

CATALOG = GroupStatus(
    group=0, replica=1, role="follower", term=1, leader="n2", commit=1, applied=1, log_first=1,
    log_last=1, checkpoint=0, revision=0, compacted_revision=0, log_time_ms=0, sessions=0, leases=0,
    lag=0,
)  # fmt: skip
DATA = replace(
    CATALOG,
    group=1,
    role="leader",
    term=2,
    leader="n1",
    commit=18,
    applied=18,
    log_last=18,
    revision=9,
)
ALL = Partition(1, 0, (1 << 64) - 1, "127.0.0.1:7400", ("127.0.0.1:7400", "127.0.0.1:7401"))
NODE = NodeStatus(
    endpoint="127.0.0.1:7400", cluster_id=bytes.fromhex("c1f300aabbccddee11223344556677aa"),
    identity=1, name="n1", version="0.1.0", protocol="raft", level=8, groups=(CATALOG, DATA),
    members=(), disk_bytes=1_200_000, disk_free_bytes=10**12, resident_bytes=10**8,
    uptime_seconds=1.5, loop_lag_ms=0.2, alarms=(), partitions=(ALL,),
)  # fmt: skip
