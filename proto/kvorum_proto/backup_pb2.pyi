from kvorum_proto import command_pb2 as _command_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BackupHeader(_message.Message):
    __slots__ = ("cluster_id", "created_ms", "partitions", "level", "protocol", "settings", "version", "users", "omitted", "replicas", "freeze_epoch")
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    OMITTED_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    FREEZE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    created_ms: int
    partitions: int
    level: int
    protocol: str
    settings: _containers.ScalarMap[str, int]
    version: str
    users: BackupUsers
    omitted: BackupOmissions
    replicas: int
    freeze_epoch: int
    def __init__(self, cluster_id: _Optional[bytes] = ..., created_ms: _Optional[int] = ..., partitions: _Optional[int] = ..., level: _Optional[int] = ..., protocol: _Optional[str] = ..., settings: _Optional[_Mapping[str, int]] = ..., version: _Optional[str] = ..., users: _Optional[_Union[BackupUsers, _Mapping]] = ..., omitted: _Optional[_Union[BackupOmissions, _Mapping]] = ..., replicas: _Optional[int] = ..., freeze_epoch: _Optional[int] = ...) -> None: ...

class BackupOmissions(_message.Message):
    __slots__ = ("groups",)
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, groups: _Optional[_Iterable[int]] = ...) -> None: ...

class BackupUsers(_message.Message):
    __slots__ = ("enabled", "users", "roles", "last_number", "revoked_certificates", "kept_owners", "removed_names", "cluster_id", "version")
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    LAST_NUMBER_FIELD_NUMBER: _ClassVar[int]
    REVOKED_CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    KEPT_OWNERS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_NAMES_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    users: _containers.RepeatedCompositeFieldContainer[_command_pb2.User]
    roles: _containers.RepeatedCompositeFieldContainer[_command_pb2.Role]
    last_number: int
    revoked_certificates: _containers.RepeatedCompositeFieldContainer[_command_pb2.RevokedCertificate]
    kept_owners: _containers.RepeatedScalarFieldContainer[int]
    removed_names: _containers.RepeatedScalarFieldContainer[str]
    cluster_id: bytes
    version: int
    def __init__(self, enabled: _Optional[bool] = ..., users: _Optional[_Iterable[_Union[_command_pb2.User, _Mapping]]] = ..., roles: _Optional[_Iterable[_Union[_command_pb2.Role, _Mapping]]] = ..., last_number: _Optional[int] = ..., revoked_certificates: _Optional[_Iterable[_Union[_command_pb2.RevokedCertificate, _Mapping]]] = ..., kept_owners: _Optional[_Iterable[int]] = ..., removed_names: _Optional[_Iterable[str]] = ..., cluster_id: _Optional[bytes] = ..., version: _Optional[int] = ...) -> None: ...

class BackupGroup(_message.Message):
    __slots__ = ("group", "revision", "compacted_revision", "index", "term", "log_time")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_REVISION_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LOG_TIME_FIELD_NUMBER: _ClassVar[int]
    group: int
    revision: int
    compacted_revision: int
    index: int
    term: int
    log_time: int
    def __init__(self, group: _Optional[int] = ..., revision: _Optional[int] = ..., compacted_revision: _Optional[int] = ..., index: _Optional[int] = ..., term: _Optional[int] = ..., log_time: _Optional[int] = ...) -> None: ...

class BackupCount(_message.Message):
    __slots__ = ("group", "items", "item_bytes", "leases")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    ITEM_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    group: int
    items: int
    item_bytes: int
    leases: int
    def __init__(self, group: _Optional[int] = ..., items: _Optional[int] = ..., item_bytes: _Optional[int] = ..., leases: _Optional[int] = ...) -> None: ...

class BackupTrailer(_message.Message):
    __slots__ = ("counts",)
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    counts: _containers.RepeatedCompositeFieldContainer[BackupCount]
    def __init__(self, counts: _Optional[_Iterable[_Union[BackupCount, _Mapping]]] = ...) -> None: ...
