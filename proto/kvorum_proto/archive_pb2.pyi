from kvorum_proto import backup_pb2 as _backup_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ArchiveObject(_message.Message):
    __slots__ = ("name", "checksum", "size_bytes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    name: str
    checksum: bytes
    size_bytes: int
    def __init__(self, name: _Optional[str] = ..., checksum: _Optional[bytes] = ..., size_bytes: _Optional[int] = ...) -> None: ...

class ArchiveBase(_message.Message):
    __slots__ = ("file", "first_segment", "time_us", "revisions")
    FILE_FIELD_NUMBER: _ClassVar[int]
    FIRST_SEGMENT_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    REVISIONS_FIELD_NUMBER: _ClassVar[int]
    file: ArchiveObject
    first_segment: int
    time_us: int
    revisions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, file: _Optional[_Union[ArchiveObject, _Mapping]] = ..., first_segment: _Optional[int] = ..., time_us: _Optional[int] = ..., revisions: _Optional[_Iterable[int]] = ...) -> None: ...

class SegmentGroup(_message.Message):
    __slots__ = ("after", "through", "floor", "start", "cut", "log_time", "change_digest", "ttl_renewed_at", "log_origin_us", "idle_since")
    AFTER_FIELD_NUMBER: _ClassVar[int]
    THROUGH_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    CUT_FIELD_NUMBER: _ClassVar[int]
    LOG_TIME_FIELD_NUMBER: _ClassVar[int]
    CHANGE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    TTL_RENEWED_AT_FIELD_NUMBER: _ClassVar[int]
    LOG_ORIGIN_US_FIELD_NUMBER: _ClassVar[int]
    IDLE_SINCE_FIELD_NUMBER: _ClassVar[int]
    after: int
    through: int
    floor: int
    start: int
    cut: int
    log_time: int
    change_digest: bytes
    ttl_renewed_at: int
    log_origin_us: int
    idle_since: int
    def __init__(self, after: _Optional[int] = ..., through: _Optional[int] = ..., floor: _Optional[int] = ..., start: _Optional[int] = ..., cut: _Optional[int] = ..., log_time: _Optional[int] = ..., change_digest: _Optional[bytes] = ..., ttl_renewed_at: _Optional[int] = ..., log_origin_us: _Optional[int] = ..., idle_since: _Optional[int] = ...) -> None: ...

class ArchivePeriod(_message.Message):
    __slots__ = ("start_us", "end_us")
    START_US_FIELD_NUMBER: _ClassVar[int]
    END_US_FIELD_NUMBER: _ClassVar[int]
    start_us: int
    end_us: int
    def __init__(self, start_us: _Optional[int] = ..., end_us: _Optional[int] = ...) -> None: ...

class SegmentHeader(_message.Message):
    __slots__ = ("cluster_id", "number", "previous", "since_us", "time_us", "clock_offset_us", "run_start", "groups", "base", "bytes_since_base", "oldest_segment", "catalog", "catalog_digest", "body", "keep_us", "previous_run_end_us", "earlier_revision_max", "gap_times", "is_gap_measured", "steady_time_us")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    SINCE_US_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    CLOCK_OFFSET_US_FIELD_NUMBER: _ClassVar[int]
    RUN_START_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    BYTES_SINCE_BASE_FIELD_NUMBER: _ClassVar[int]
    OLDEST_SEGMENT_FIELD_NUMBER: _ClassVar[int]
    CATALOG_FIELD_NUMBER: _ClassVar[int]
    CATALOG_DIGEST_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    KEEP_US_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_RUN_END_US_FIELD_NUMBER: _ClassVar[int]
    EARLIER_REVISION_MAX_FIELD_NUMBER: _ClassVar[int]
    GAP_TIMES_FIELD_NUMBER: _ClassVar[int]
    IS_GAP_MEASURED_FIELD_NUMBER: _ClassVar[int]
    STEADY_TIME_US_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    number: int
    previous: bytes
    since_us: int
    time_us: int
    clock_offset_us: int
    run_start: int
    groups: _containers.RepeatedCompositeFieldContainer[SegmentGroup]
    base: ArchiveBase
    bytes_since_base: int
    oldest_segment: int
    catalog: _backup_pb2.BackupHeader
    catalog_digest: bytes
    body: ArchiveObject
    keep_us: int
    previous_run_end_us: int
    earlier_revision_max: int
    gap_times: _containers.RepeatedCompositeFieldContainer[ArchivePeriod]
    is_gap_measured: bool
    steady_time_us: int
    def __init__(self, cluster_id: _Optional[bytes] = ..., number: _Optional[int] = ..., previous: _Optional[bytes] = ..., since_us: _Optional[int] = ..., time_us: _Optional[int] = ..., clock_offset_us: _Optional[int] = ..., run_start: _Optional[int] = ..., groups: _Optional[_Iterable[_Union[SegmentGroup, _Mapping]]] = ..., base: _Optional[_Union[ArchiveBase, _Mapping]] = ..., bytes_since_base: _Optional[int] = ..., oldest_segment: _Optional[int] = ..., catalog: _Optional[_Union[_backup_pb2.BackupHeader, _Mapping]] = ..., catalog_digest: _Optional[bytes] = ..., body: _Optional[_Union[ArchiveObject, _Mapping]] = ..., keep_us: _Optional[int] = ..., previous_run_end_us: _Optional[int] = ..., earlier_revision_max: _Optional[int] = ..., gap_times: _Optional[_Iterable[_Union[ArchivePeriod, _Mapping]]] = ..., is_gap_measured: _Optional[bool] = ..., steady_time_us: _Optional[int] = ...) -> None: ...
