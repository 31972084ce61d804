from kvorum_proto import backup_pb2 as _backup_pb2
from kvorum_proto import command_pb2 as _command_pb2
from kvorum_proto import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RelayRequest(_message.Message):
    __slots__ = ("address", "method")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    address: str
    method: str
    def __init__(self, address: _Optional[str] = ..., method: _Optional[str] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ("activity",)
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    activity: bool
    def __init__(self, activity: _Optional[bool] = ...) -> None: ...

class GroupStatus(_message.Message):
    __slots__ = ("group", "replica", "role", "term", "leader", "commit", "applied", "log_first", "log_last", "checkpoint", "revision", "compacted_revision", "log_time", "sessions", "lag", "rebuilding", "compared_index", "compared_log_time", "comparison", "differs", "replicas", "waiting", "leases", "write_quorum", "election_quorum", "transactions", "log_bytes", "backup_at", "oldest_transaction_ms", "spare_voters", "history_since", "history_bytes", "undo_budget_bytes", "undo_age_seconds", "undo_reach_seconds", "expiry_lag_ms", "awaits_copy")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    LOG_FIRST_FIELD_NUMBER: _ClassVar[int]
    LOG_LAST_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_REVISION_FIELD_NUMBER: _ClassVar[int]
    LOG_TIME_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    REBUILDING_FIELD_NUMBER: _ClassVar[int]
    COMPARED_INDEX_FIELD_NUMBER: _ClassVar[int]
    COMPARED_LOG_TIME_FIELD_NUMBER: _ClassVar[int]
    COMPARISON_FIELD_NUMBER: _ClassVar[int]
    DIFFERS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    WRITE_QUORUM_FIELD_NUMBER: _ClassVar[int]
    ELECTION_QUORUM_FIELD_NUMBER: _ClassVar[int]
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    LOG_BYTES_FIELD_NUMBER: _ClassVar[int]
    BACKUP_AT_FIELD_NUMBER: _ClassVar[int]
    OLDEST_TRANSACTION_MS_FIELD_NUMBER: _ClassVar[int]
    SPARE_VOTERS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_SINCE_FIELD_NUMBER: _ClassVar[int]
    HISTORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    UNDO_BUDGET_BYTES_FIELD_NUMBER: _ClassVar[int]
    UNDO_AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    UNDO_REACH_SECONDS_FIELD_NUMBER: _ClassVar[int]
    EXPIRY_LAG_MS_FIELD_NUMBER: _ClassVar[int]
    AWAITS_COPY_FIELD_NUMBER: _ClassVar[int]
    group: int
    replica: int
    role: str
    term: int
    leader: str
    commit: int
    applied: int
    log_first: int
    log_last: int
    checkpoint: int
    revision: int
    compacted_revision: int
    log_time: int
    sessions: int
    lag: int
    rebuilding: bool
    compared_index: int
    compared_log_time: int
    comparison: str
    differs: bool
    replicas: _containers.RepeatedCompositeFieldContainer[ReplicaStatus]
    waiting: str
    leases: int
    write_quorum: int
    election_quorum: int
    transactions: int
    log_bytes: int
    backup_at: float
    oldest_transaction_ms: int
    spare_voters: int
    history_since: float
    history_bytes: int
    undo_budget_bytes: int
    undo_age_seconds: float
    undo_reach_seconds: float
    expiry_lag_ms: int
    awaits_copy: bool
    def __init__(self, group: _Optional[int] = ..., replica: _Optional[int] = ..., role: _Optional[str] = ..., term: _Optional[int] = ..., leader: _Optional[str] = ..., commit: _Optional[int] = ..., applied: _Optional[int] = ..., log_first: _Optional[int] = ..., log_last: _Optional[int] = ..., checkpoint: _Optional[int] = ..., revision: _Optional[int] = ..., compacted_revision: _Optional[int] = ..., log_time: _Optional[int] = ..., sessions: _Optional[int] = ..., lag: _Optional[int] = ..., rebuilding: _Optional[bool] = ..., compared_index: _Optional[int] = ..., compared_log_time: _Optional[int] = ..., comparison: _Optional[str] = ..., differs: _Optional[bool] = ..., replicas: _Optional[_Iterable[_Union[ReplicaStatus, _Mapping]]] = ..., waiting: _Optional[str] = ..., leases: _Optional[int] = ..., write_quorum: _Optional[int] = ..., election_quorum: _Optional[int] = ..., transactions: _Optional[int] = ..., log_bytes: _Optional[int] = ..., backup_at: _Optional[float] = ..., oldest_transaction_ms: _Optional[int] = ..., spare_voters: _Optional[int] = ..., history_since: _Optional[float] = ..., history_bytes: _Optional[int] = ..., undo_budget_bytes: _Optional[int] = ..., undo_age_seconds: _Optional[float] = ..., undo_reach_seconds: _Optional[float] = ..., expiry_lag_ms: _Optional[int] = ..., awaits_copy: _Optional[bool] = ...) -> None: ...

class ReplicaStatus(_message.Message):
    __slots__ = ("replica", "identity", "role", "matched", "heard")
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    MATCHED_FIELD_NUMBER: _ClassVar[int]
    HEARD_FIELD_NUMBER: _ClassVar[int]
    replica: int
    identity: int
    role: str
    matched: int
    heard: bool
    def __init__(self, replica: _Optional[int] = ..., identity: _Optional[int] = ..., role: _Optional[str] = ..., matched: _Optional[int] = ..., heard: _Optional[bool] = ...) -> None: ...

class MemberStatus(_message.Message):
    __slots__ = ("identity", "name", "address", "connected", "learner", "leaving", "expected", "replaces", "zone", "weight", "round_trip_ms", "silent_seconds")
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_FIELD_NUMBER: _ClassVar[int]
    LEARNER_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIP_MS_FIELD_NUMBER: _ClassVar[int]
    SILENT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    identity: int
    name: str
    address: str
    connected: bool
    learner: bool
    leaving: bool
    expected: bool
    replaces: str
    zone: str
    weight: int
    round_trip_ms: float
    silent_seconds: float
    def __init__(self, identity: _Optional[int] = ..., name: _Optional[str] = ..., address: _Optional[str] = ..., connected: _Optional[bool] = ..., learner: _Optional[bool] = ..., leaving: _Optional[bool] = ..., expected: _Optional[bool] = ..., replaces: _Optional[str] = ..., zone: _Optional[str] = ..., weight: _Optional[int] = ..., round_trip_ms: _Optional[float] = ..., silent_seconds: _Optional[float] = ...) -> None: ...

class StatusResponse(_message.Message):
    __slots__ = ("cluster_id", "identity", "name", "version", "protocol", "level", "groups", "members", "disk_bytes", "disk_free_bytes", "resident_bytes", "uptime_seconds", "loop_lag_ms", "alarms", "table", "log_bytes", "state_bytes", "client_streams", "watches", "answered", "dns_answered", "dns_limited", "dns_malformed", "in_flight", "write_pressure", "activity", "election_timeout_ms", "open_files", "open_files_max", "compiled", "wall_time", "clock_steps", "certificate_ends", "ca_ends", "certificate_begins", "ca_begins", "certificate_serial", "accepts_plaintext", "auth_enabled", "administrators", "etcd_tag", "storage_quota_bytes", "storage_used_bytes", "storage_quota_exceeded", "limits", "archive_lag_seconds", "archive_interval_seconds", "archives", "log_free_bytes", "state_free_bytes", "listens_beyond_loopback")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    DISK_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    RESIDENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    UPTIME_SECONDS_FIELD_NUMBER: _ClassVar[int]
    LOOP_LAG_MS_FIELD_NUMBER: _ClassVar[int]
    ALARMS_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    LOG_BYTES_FIELD_NUMBER: _ClassVar[int]
    STATE_BYTES_FIELD_NUMBER: _ClassVar[int]
    CLIENT_STREAMS_FIELD_NUMBER: _ClassVar[int]
    WATCHES_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_FIELD_NUMBER: _ClassVar[int]
    DNS_ANSWERED_FIELD_NUMBER: _ClassVar[int]
    DNS_LIMITED_FIELD_NUMBER: _ClassVar[int]
    DNS_MALFORMED_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
    WRITE_PRESSURE_FIELD_NUMBER: _ClassVar[int]
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    ELECTION_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    OPEN_FILES_FIELD_NUMBER: _ClassVar[int]
    OPEN_FILES_MAX_FIELD_NUMBER: _ClassVar[int]
    COMPILED_FIELD_NUMBER: _ClassVar[int]
    WALL_TIME_FIELD_NUMBER: _ClassVar[int]
    CLOCK_STEPS_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_ENDS_FIELD_NUMBER: _ClassVar[int]
    CA_ENDS_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_BEGINS_FIELD_NUMBER: _ClassVar[int]
    CA_BEGINS_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_SERIAL_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_PLAINTEXT_FIELD_NUMBER: _ClassVar[int]
    AUTH_ENABLED_FIELD_NUMBER: _ClassVar[int]
    ADMINISTRATORS_FIELD_NUMBER: _ClassVar[int]
    ETCD_TAG_FIELD_NUMBER: _ClassVar[int]
    STORAGE_QUOTA_BYTES_FIELD_NUMBER: _ClassVar[int]
    STORAGE_USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    STORAGE_QUOTA_EXCEEDED_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    ARCHIVE_LAG_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ARCHIVE_INTERVAL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ARCHIVES_FIELD_NUMBER: _ClassVar[int]
    LOG_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    STATE_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    LISTENS_BEYOND_LOOPBACK_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    identity: int
    name: str
    version: str
    protocol: str
    level: int
    groups: _containers.RepeatedCompositeFieldContainer[GroupStatus]
    members: _containers.RepeatedCompositeFieldContainer[MemberStatus]
    disk_bytes: int
    disk_free_bytes: int
    resident_bytes: int
    uptime_seconds: float
    loop_lag_ms: float
    alarms: _containers.RepeatedScalarFieldContainer[str]
    table: _kv_pb2.PartitionTable
    log_bytes: int
    state_bytes: int
    client_streams: int
    watches: int
    answered: int
    dns_answered: int
    dns_limited: int
    dns_malformed: int
    in_flight: int
    write_pressure: float
    activity: _containers.RepeatedCompositeFieldContainer[Activity]
    election_timeout_ms: int
    open_files: int
    open_files_max: int
    compiled: bool
    wall_time: float
    clock_steps: int
    certificate_ends: float
    ca_ends: float
    certificate_begins: float
    ca_begins: float
    certificate_serial: str
    accepts_plaintext: bool
    auth_enabled: bool
    administrators: int
    etcd_tag: str
    storage_quota_bytes: int
    storage_used_bytes: int
    storage_quota_exceeded: bool
    limits: _containers.RepeatedCompositeFieldContainer[LimitUsage]
    archive_lag_seconds: float
    archive_interval_seconds: float
    archives: _containers.RepeatedCompositeFieldContainer[ArchiveStatus]
    log_free_bytes: int
    state_free_bytes: int
    listens_beyond_loopback: bool
    def __init__(self, cluster_id: _Optional[bytes] = ..., identity: _Optional[int] = ..., name: _Optional[str] = ..., version: _Optional[str] = ..., protocol: _Optional[str] = ..., level: _Optional[int] = ..., groups: _Optional[_Iterable[_Union[GroupStatus, _Mapping]]] = ..., members: _Optional[_Iterable[_Union[MemberStatus, _Mapping]]] = ..., disk_bytes: _Optional[int] = ..., disk_free_bytes: _Optional[int] = ..., resident_bytes: _Optional[int] = ..., uptime_seconds: _Optional[float] = ..., loop_lag_ms: _Optional[float] = ..., alarms: _Optional[_Iterable[str]] = ..., table: _Optional[_Union[_kv_pb2.PartitionTable, _Mapping]] = ..., log_bytes: _Optional[int] = ..., state_bytes: _Optional[int] = ..., client_streams: _Optional[int] = ..., watches: _Optional[int] = ..., answered: _Optional[int] = ..., dns_answered: _Optional[int] = ..., dns_limited: _Optional[int] = ..., dns_malformed: _Optional[int] = ..., in_flight: _Optional[int] = ..., write_pressure: _Optional[float] = ..., activity: _Optional[_Iterable[_Union[Activity, _Mapping]]] = ..., election_timeout_ms: _Optional[int] = ..., open_files: _Optional[int] = ..., open_files_max: _Optional[int] = ..., compiled: _Optional[bool] = ..., wall_time: _Optional[float] = ..., clock_steps: _Optional[int] = ..., certificate_ends: _Optional[float] = ..., ca_ends: _Optional[float] = ..., certificate_begins: _Optional[float] = ..., ca_begins: _Optional[float] = ..., certificate_serial: _Optional[str] = ..., accepts_plaintext: _Optional[bool] = ..., auth_enabled: _Optional[bool] = ..., administrators: _Optional[int] = ..., etcd_tag: _Optional[str] = ..., storage_quota_bytes: _Optional[int] = ..., storage_used_bytes: _Optional[int] = ..., storage_quota_exceeded: _Optional[bool] = ..., limits: _Optional[_Iterable[_Union[LimitUsage, _Mapping]]] = ..., archive_lag_seconds: _Optional[float] = ..., archive_interval_seconds: _Optional[float] = ..., archives: _Optional[_Iterable[_Union[ArchiveStatus, _Mapping]]] = ..., log_free_bytes: _Optional[int] = ..., state_free_bytes: _Optional[int] = ..., listens_beyond_loopback: _Optional[bool] = ...) -> None: ...

class ArchiveStatus(_message.Message):
    __slots__ = ("location", "lag_seconds", "interval_seconds", "damage", "gap_start", "gap_end")
    LOCATION_FIELD_NUMBER: _ClassVar[int]
    LAG_SECONDS_FIELD_NUMBER: _ClassVar[int]
    INTERVAL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    GAP_START_FIELD_NUMBER: _ClassVar[int]
    GAP_END_FIELD_NUMBER: _ClassVar[int]
    location: str
    lag_seconds: float
    interval_seconds: float
    damage: str
    gap_start: float
    gap_end: float
    def __init__(self, location: _Optional[str] = ..., lag_seconds: _Optional[float] = ..., interval_seconds: _Optional[float] = ..., damage: _Optional[str] = ..., gap_start: _Optional[float] = ..., gap_end: _Optional[float] = ...) -> None: ...

class LimitUsage(_message.Message):
    __slots__ = ("name", "limit", "used", "group")
    NAME_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    USED_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    name: str
    limit: int
    used: int
    group: int
    def __init__(self, name: _Optional[str] = ..., limit: _Optional[int] = ..., used: _Optional[int] = ..., group: _Optional[int] = ...) -> None: ...

class Activity(_message.Message):
    __slots__ = ("ended_seconds_ago", "seconds", "answered", "refused", "median_ms", "slow_ms", "slow_sync_ms")
    ENDED_SECONDS_AGO_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    MEDIAN_MS_FIELD_NUMBER: _ClassVar[int]
    SLOW_MS_FIELD_NUMBER: _ClassVar[int]
    SLOW_SYNC_MS_FIELD_NUMBER: _ClassVar[int]
    ended_seconds_ago: float
    seconds: float
    answered: int
    refused: int
    median_ms: float
    slow_ms: float
    slow_sync_ms: float
    def __init__(self, ended_seconds_ago: _Optional[float] = ..., seconds: _Optional[float] = ..., answered: _Optional[int] = ..., refused: _Optional[int] = ..., median_ms: _Optional[float] = ..., slow_ms: _Optional[float] = ..., slow_sync_ms: _Optional[float] = ...) -> None: ...

class TransferRequest(_message.Message):
    __slots__ = ("group", "target")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    group: int
    target: str
    def __init__(self, group: _Optional[int] = ..., target: _Optional[str] = ...) -> None: ...

class TransferResponse(_message.Message):
    __slots__ = ("leader",)
    LEADER_FIELD_NUMBER: _ClassVar[int]
    leader: str
    def __init__(self, leader: _Optional[str] = ...) -> None: ...

class CompareRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CompareResponse(_message.Message):
    __slots__ = ("groups",)
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, groups: _Optional[_Iterable[int]] = ...) -> None: ...

class ReclaimRequest(_message.Message):
    __slots__ = ("compacted_revisions",)
    class CompactedRevisionsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    COMPACTED_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    compacted_revisions: _containers.ScalarMap[int, int]
    def __init__(self, compacted_revisions: _Optional[_Mapping[int, int]] = ...) -> None: ...

class ReclaimProgress(_message.Message):
    __slots__ = ("bytes_before", "bytes_now", "done", "error", "bytes_held")
    BYTES_BEFORE_FIELD_NUMBER: _ClassVar[int]
    BYTES_NOW_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    BYTES_HELD_FIELD_NUMBER: _ClassVar[int]
    bytes_before: int
    bytes_now: int
    done: bool
    error: str
    bytes_held: int
    def __init__(self, bytes_before: _Optional[int] = ..., bytes_now: _Optional[int] = ..., done: _Optional[bool] = ..., error: _Optional[str] = ..., bytes_held: _Optional[int] = ...) -> None: ...

class BackupRequest(_message.Message):
    __slots__ = ("group", "revision_min", "can_confirm", "confirmation", "with_remaining")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    REVISION_MIN_FIELD_NUMBER: _ClassVar[int]
    CAN_CONFIRM_FIELD_NUMBER: _ClassVar[int]
    CONFIRMATION_FIELD_NUMBER: _ClassVar[int]
    WITH_REMAINING_FIELD_NUMBER: _ClassVar[int]
    group: int
    revision_min: int
    can_confirm: bool
    confirmation: bool
    with_remaining: bool
    def __init__(self, group: _Optional[int] = ..., revision_min: _Optional[int] = ..., can_confirm: _Optional[bool] = ..., confirmation: _Optional[bool] = ..., with_remaining: _Optional[bool] = ...) -> None: ...

class BackupChunk(_message.Message):
    __slots__ = ("error", "start", "items", "count", "checksum", "last", "leases")
    ERROR_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    error: _command_pb2.Error
    start: BackupStart
    items: bytes
    count: int
    checksum: bytes
    last: bool
    leases: bytes
    def __init__(self, error: _Optional[_Union[_command_pb2.Error, _Mapping]] = ..., start: _Optional[_Union[BackupStart, _Mapping]] = ..., items: _Optional[bytes] = ..., count: _Optional[int] = ..., checksum: _Optional[bytes] = ..., last: _Optional[bool] = ..., leases: _Optional[bytes] = ...) -> None: ...

class BackupStart(_message.Message):
    __slots__ = ("header", "group", "awaits_confirmation")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    AWAITS_CONFIRMATION_FIELD_NUMBER: _ClassVar[int]
    header: _backup_pb2.BackupHeader
    group: _backup_pb2.BackupGroup
    awaits_confirmation: bool
    def __init__(self, header: _Optional[_Union[_backup_pb2.BackupHeader, _Mapping]] = ..., group: _Optional[_Union[_backup_pb2.BackupGroup, _Mapping]] = ..., awaits_confirmation: _Optional[bool] = ...) -> None: ...
