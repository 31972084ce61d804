from kvorum_proto import command_pb2 as _command_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ClientHello(_message.Message):
    __slots__ = ("wire_version", "cluster_id", "namespace", "credential")
    WIRE_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    CREDENTIAL_FIELD_NUMBER: _ClassVar[int]
    wire_version: int
    cluster_id: bytes
    namespace: str
    credential: bytes
    def __init__(self, wire_version: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., namespace: _Optional[str] = ..., credential: _Optional[bytes] = ...) -> None: ...

class Proposal(_message.Message):
    __slots__ = ("group", "ids", "commands", "urgent", "deadlines")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    URGENT_FIELD_NUMBER: _ClassVar[int]
    DEADLINES_FIELD_NUMBER: _ClassVar[int]
    group: int
    ids: _containers.RepeatedScalarFieldContainer[int]
    commands: bytes
    urgent: bool
    deadlines: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, group: _Optional[int] = ..., ids: _Optional[_Iterable[int]] = ..., commands: _Optional[bytes] = ..., urgent: _Optional[bool] = ..., deadlines: _Optional[_Iterable[float]] = ...) -> None: ...

class Inquiry(_message.Message):
    __slots__ = ("group", "ids", "queries")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    QUERIES_FIELD_NUMBER: _ClassVar[int]
    group: int
    ids: _containers.RepeatedScalarFieldContainer[int]
    queries: _containers.RepeatedCompositeFieldContainer[_command_pb2.Query]
    def __init__(self, group: _Optional[int] = ..., ids: _Optional[_Iterable[int]] = ..., queries: _Optional[_Iterable[_Union[_command_pb2.Query, _Mapping]]] = ...) -> None: ...

class Withdrawal(_message.Message):
    __slots__ = ("group", "ids")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    group: int
    ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, group: _Optional[int] = ..., ids: _Optional[_Iterable[int]] = ...) -> None: ...

class ClientFrame(_message.Message):
    __slots__ = ("hello", "proposals", "inquiries", "withdrawals", "token")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    PROPOSALS_FIELD_NUMBER: _ClassVar[int]
    INQUIRIES_FIELD_NUMBER: _ClassVar[int]
    WITHDRAWALS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    hello: ClientHello
    proposals: _containers.RepeatedCompositeFieldContainer[Proposal]
    inquiries: _containers.RepeatedCompositeFieldContainer[Inquiry]
    withdrawals: _containers.RepeatedCompositeFieldContainer[Withdrawal]
    token: str
    def __init__(self, hello: _Optional[_Union[ClientHello, _Mapping]] = ..., proposals: _Optional[_Iterable[_Union[Proposal, _Mapping]]] = ..., inquiries: _Optional[_Iterable[_Union[Inquiry, _Mapping]]] = ..., withdrawals: _Optional[_Iterable[_Union[Withdrawal, _Mapping]]] = ..., token: _Optional[str] = ...) -> None: ...

class ServerHello(_message.Message):
    __slots__ = ("wire_version", "cluster_id", "member", "name", "table", "addresses", "address", "principal", "level", "request_bytes_max", "clock", "token", "token_seconds")
    WIRE_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    REQUEST_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    TOKEN_SECONDS_FIELD_NUMBER: _ClassVar[int]
    wire_version: int
    cluster_id: bytes
    member: int
    name: str
    table: PartitionTable
    addresses: _containers.RepeatedScalarFieldContainer[str]
    address: str
    principal: int
    level: int
    request_bytes_max: int
    clock: float
    token: str
    token_seconds: int
    def __init__(self, wire_version: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., member: _Optional[int] = ..., name: _Optional[str] = ..., table: _Optional[_Union[PartitionTable, _Mapping]] = ..., addresses: _Optional[_Iterable[str]] = ..., address: _Optional[str] = ..., principal: _Optional[int] = ..., level: _Optional[int] = ..., request_bytes_max: _Optional[int] = ..., clock: _Optional[float] = ..., token: _Optional[str] = ..., token_seconds: _Optional[int] = ...) -> None: ...

class Replies(_message.Message):
    __slots__ = ("group", "ids", "results", "term", "log_time", "revision", "commit", "waiting")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LOG_TIME_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    group: int
    ids: _containers.RepeatedScalarFieldContainer[int]
    results: _containers.RepeatedCompositeFieldContainer[_command_pb2.Result]
    term: int
    log_time: int
    revision: int
    commit: int
    waiting: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, group: _Optional[int] = ..., ids: _Optional[_Iterable[int]] = ..., results: _Optional[_Iterable[_Union[_command_pb2.Result, _Mapping]]] = ..., term: _Optional[int] = ..., log_time: _Optional[int] = ..., revision: _Optional[int] = ..., commit: _Optional[int] = ..., waiting: _Optional[_Iterable[int]] = ...) -> None: ...

class ServerFrame(_message.Message):
    __slots__ = ("hello", "replies", "table_version", "cluster_id", "member", "clock")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    REPLIES_FIELD_NUMBER: _ClassVar[int]
    TABLE_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    hello: ServerHello
    replies: _containers.RepeatedCompositeFieldContainer[Replies]
    table_version: int
    cluster_id: bytes
    member: int
    clock: float
    def __init__(self, hello: _Optional[_Union[ServerHello, _Mapping]] = ..., replies: _Optional[_Iterable[_Union[Replies, _Mapping]]] = ..., table_version: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., member: _Optional[int] = ..., clock: _Optional[float] = ...) -> None: ...

class EncodedReplies(_message.Message):
    __slots__ = ("group", "ids", "results", "term", "log_time", "revision", "commit", "waiting")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LOG_TIME_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    group: int
    ids: _containers.RepeatedScalarFieldContainer[int]
    results: _containers.RepeatedScalarFieldContainer[bytes]
    term: int
    log_time: int
    revision: int
    commit: int
    waiting: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, group: _Optional[int] = ..., ids: _Optional[_Iterable[int]] = ..., results: _Optional[_Iterable[bytes]] = ..., term: _Optional[int] = ..., log_time: _Optional[int] = ..., revision: _Optional[int] = ..., commit: _Optional[int] = ..., waiting: _Optional[_Iterable[int]] = ...) -> None: ...

class EncodedServerFrame(_message.Message):
    __slots__ = ("hello", "replies", "table_version", "cluster_id", "member", "clock")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    REPLIES_FIELD_NUMBER: _ClassVar[int]
    TABLE_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    hello: ServerHello
    replies: _containers.RepeatedCompositeFieldContainer[EncodedReplies]
    table_version: int
    cluster_id: bytes
    member: int
    clock: float
    def __init__(self, hello: _Optional[_Union[ServerHello, _Mapping]] = ..., replies: _Optional[_Iterable[_Union[EncodedReplies, _Mapping]]] = ..., table_version: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., member: _Optional[int] = ..., clock: _Optional[float] = ...) -> None: ...

class Partition(_message.Message):
    __slots__ = ("group", "token_first", "token_last", "leader", "replicas")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIRST_FIELD_NUMBER: _ClassVar[int]
    TOKEN_LAST_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    group: int
    token_first: int
    token_last: int
    leader: str
    replicas: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, group: _Optional[int] = ..., token_first: _Optional[int] = ..., token_last: _Optional[int] = ..., leader: _Optional[str] = ..., replicas: _Optional[_Iterable[str]] = ...) -> None: ...

class PartitionTable(_message.Message):
    __slots__ = ("version", "partitions", "catalog_index")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    CATALOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    version: int
    partitions: _containers.RepeatedCompositeFieldContainer[Partition]
    catalog_index: int
    def __init__(self, version: _Optional[int] = ..., partitions: _Optional[_Iterable[_Union[Partition, _Mapping]]] = ..., catalog_index: _Optional[int] = ...) -> None: ...

class WatchFrame(_message.Message):
    __slots__ = ("hello", "created", "cancelled", "progress", "token")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    hello: ClientHello
    created: _containers.RepeatedCompositeFieldContainer[WatchCreate]
    cancelled: _containers.RepeatedScalarFieldContainer[int]
    progress: _containers.RepeatedScalarFieldContainer[int]
    token: str
    def __init__(self, hello: _Optional[_Union[ClientHello, _Mapping]] = ..., created: _Optional[_Iterable[_Union[WatchCreate, _Mapping]]] = ..., cancelled: _Optional[_Iterable[int]] = ..., progress: _Optional[_Iterable[int]] = ..., token: _Optional[str] = ...) -> None: ...

class WatchCreate(_message.Message):
    __slots__ = ("watch", "group", "key", "range_end", "from_revision", "previous", "without_puts", "without_deletes", "origin", "includes_compacted")
    WATCH_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    FROM_REVISION_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_PUTS_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_DELETES_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    INCLUDES_COMPACTED_FIELD_NUMBER: _ClassVar[int]
    watch: int
    group: int
    key: bytes
    range_end: bytes
    from_revision: int
    previous: bool
    without_puts: bool
    without_deletes: bool
    origin: str
    includes_compacted: bool
    def __init__(self, watch: _Optional[int] = ..., group: _Optional[int] = ..., key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., from_revision: _Optional[int] = ..., previous: _Optional[bool] = ..., without_puts: _Optional[bool] = ..., without_deletes: _Optional[bool] = ..., origin: _Optional[str] = ..., includes_compacted: _Optional[bool] = ...) -> None: ...

class WatchedFrame(_message.Message):
    __slots__ = ("hello", "events", "progress", "ended")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    hello: ServerHello
    events: _containers.RepeatedCompositeFieldContainer[WatchEvents]
    progress: _containers.RepeatedCompositeFieldContainer[WatchProgress]
    ended: _containers.RepeatedCompositeFieldContainer[WatchEnd]
    def __init__(self, hello: _Optional[_Union[ServerHello, _Mapping]] = ..., events: _Optional[_Iterable[_Union[WatchEvents, _Mapping]]] = ..., progress: _Optional[_Iterable[_Union[WatchProgress, _Mapping]]] = ..., ended: _Optional[_Iterable[_Union[WatchEnd, _Mapping]]] = ...) -> None: ...

class WatchEvents(_message.Message):
    __slots__ = ("watch", "events")
    WATCH_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    watch: int
    events: _containers.RepeatedCompositeFieldContainer[WatchEvent]
    def __init__(self, watch: _Optional[int] = ..., events: _Optional[_Iterable[_Union[WatchEvent, _Mapping]]] = ...) -> None: ...

class WatchEvent(_message.Message):
    __slots__ = ("item", "previous", "expired")
    ITEM_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    item: _command_pb2.Item
    previous: _command_pb2.Item
    expired: bool
    def __init__(self, item: _Optional[_Union[_command_pb2.Item, _Mapping]] = ..., previous: _Optional[_Union[_command_pb2.Item, _Mapping]] = ..., expired: _Optional[bool] = ...) -> None: ...

class WatchProgress(_message.Message):
    __slots__ = ("group", "revision", "newest_watch")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    NEWEST_WATCH_FIELD_NUMBER: _ClassVar[int]
    group: int
    revision: int
    newest_watch: int
    def __init__(self, group: _Optional[int] = ..., revision: _Optional[int] = ..., newest_watch: _Optional[int] = ...) -> None: ...

class WatchEnd(_message.Message):
    __slots__ = ("watch", "error")
    WATCH_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    watch: int
    error: _command_pb2.Error
    def __init__(self, watch: _Optional[int] = ..., error: _Optional[_Union[_command_pb2.Error, _Mapping]] = ...) -> None: ...

class EncodedWatchEvents(_message.Message):
    __slots__ = ("watch", "events")
    WATCH_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    watch: int
    events: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, watch: _Optional[int] = ..., events: _Optional[_Iterable[bytes]] = ...) -> None: ...

class EncodedWatchedFrame(_message.Message):
    __slots__ = ("hello", "events", "progress", "ended")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    hello: ServerHello
    events: _containers.RepeatedScalarFieldContainer[bytes]
    progress: _containers.RepeatedCompositeFieldContainer[WatchProgress]
    ended: _containers.RepeatedCompositeFieldContainer[WatchEnd]
    def __init__(self, hello: _Optional[_Union[ServerHello, _Mapping]] = ..., events: _Optional[_Iterable[bytes]] = ..., progress: _Optional[_Iterable[_Union[WatchProgress, _Mapping]]] = ..., ended: _Optional[_Iterable[_Union[WatchEnd, _Mapping]]] = ...) -> None: ...
