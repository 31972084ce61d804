from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TransactionOutcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PENDING: _ClassVar[TransactionOutcome]
    COMMITTED: _ClassVar[TransactionOutcome]
    ABORTED: _ClassVar[TransactionOutcome]
    FORGOTTEN: _ClassVar[TransactionOutcome]

class ErrorCode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    UNSPECIFIED: _ClassVar[ErrorCode]
    MALFORMED: _ClassVar[ErrorCode]
    LIMIT_EXCEEDED: _ClassVar[ErrorCode]
    INVALID_REQUEST: _ClassVar[ErrorCode]
    NOT_AN_INTEGER: _ClassVar[ErrorCode]
    OUT_OF_BOUNDS: _ClassVar[ErrorCode]
    RANGE_TOO_LARGE: _ClassVar[ErrorCode]
    COMPACTED: _ClassVar[ErrorCode]
    FUTURE_REVISION: _ClassVar[ErrorCode]
    KEY_NOT_FOUND: _ClassVar[ErrorCode]
    LEASE_NOT_FOUND: _ClassVar[ErrorCode]
    SESSION_EXPIRED: _ClassVar[ErrorCode]
    STALE_SEQUENCE: _ClassVar[ErrorCode]
    WINDOW_EXCEEDED: _ClassVar[ErrorCode]
    WRONG_GROUP: _ClassVar[ErrorCode]
    LEASE_EXISTS: _ClassVar[ErrorCode]
    LOCKED: _ClassVar[ErrorCode]
    CONFLICT: _ClassVar[ErrorCode]
    TRANSACTION_ABORTED: _ClassVar[ErrorCode]
    REQUEST_ID_REUSED: _ClassVar[ErrorCode]
    REQUEST_IDS_FULL: _ClassVar[ErrorCode]
    FENCE_LOST: _ClassVar[ErrorCode]
    FROZEN: _ClassVar[ErrorCode]
    NOT_LEADER: _ClassVar[ErrorCode]
    BUSY: _ClassVar[ErrorCode]
    UNAVAILABLE: _ClassVar[ErrorCode]
    DISK_FULL: _ClassVar[ErrorCode]
    TOO_STALE: _ClassVar[ErrorCode]
    PERMISSION_DENIED: _ClassVar[ErrorCode]
    UNAUTHENTICATED: _ClassVar[ErrorCode]
    UNCERTAIN: _ClassVar[ErrorCode]
PENDING: TransactionOutcome
COMMITTED: TransactionOutcome
ABORTED: TransactionOutcome
FORGOTTEN: TransactionOutcome
UNSPECIFIED: ErrorCode
MALFORMED: ErrorCode
LIMIT_EXCEEDED: ErrorCode
INVALID_REQUEST: ErrorCode
NOT_AN_INTEGER: ErrorCode
OUT_OF_BOUNDS: ErrorCode
RANGE_TOO_LARGE: ErrorCode
COMPACTED: ErrorCode
FUTURE_REVISION: ErrorCode
KEY_NOT_FOUND: ErrorCode
LEASE_NOT_FOUND: ErrorCode
SESSION_EXPIRED: ErrorCode
STALE_SEQUENCE: ErrorCode
WINDOW_EXCEEDED: ErrorCode
WRONG_GROUP: ErrorCode
LEASE_EXISTS: ErrorCode
LOCKED: ErrorCode
CONFLICT: ErrorCode
TRANSACTION_ABORTED: ErrorCode
REQUEST_ID_REUSED: ErrorCode
REQUEST_IDS_FULL: ErrorCode
FENCE_LOST: ErrorCode
FROZEN: ErrorCode
NOT_LEADER: ErrorCode
BUSY: ErrorCode
UNAVAILABLE: ErrorCode
DISK_FULL: ErrorCode
TOO_STALE: ErrorCode
PERMISSION_DENIED: ErrorCode
UNAUTHENTICATED: ErrorCode
UNCERTAIN: ErrorCode

class Submission(_message.Message):
    __slots__ = ("session", "sequence", "acknowledged_below", "principal", "auth_revision", "request", "must_yield", "may_reserve", "limits", "origin", "author", "within", "fences", "pre_commit", "confirm", "drop", "put", "delete", "delete_range", "txn", "increment", "compact", "session_open", "session_close", "hash_state", "lease_grant", "lease_revoke", "lease_keep_alive", "lease_expire", "prepare", "decide", "recover", "finish", "settle", "forget", "skip_revisions", "adopt_limits", "add_jobs", "claim", "end_job", "change_jobs", "freeze", "set_member", "raise_level", "add_member", "replace_member", "join_member", "promote_member", "remove_member", "report_group", "recover_cluster", "place_group", "drain_member", "add_user", "set_password", "remove_user", "add_role", "remove_role", "change_role", "set_auth", "set_token_key", "revoke_certificate", "rotate_token_key", "record_backup", "set_replicas", "renew_tokens", "raise_limits", "record_archive")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_BELOW_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    AUTH_REVISION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    MUST_YIELD_FIELD_NUMBER: _ClassVar[int]
    MAY_RESERVE_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    AUTHOR_FIELD_NUMBER: _ClassVar[int]
    WITHIN_FIELD_NUMBER: _ClassVar[int]
    FENCES_FIELD_NUMBER: _ClassVar[int]
    PRE_COMMIT_FIELD_NUMBER: _ClassVar[int]
    CONFIRM_FIELD_NUMBER: _ClassVar[int]
    DROP_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    DELETE_RANGE_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    COMPACT_FIELD_NUMBER: _ClassVar[int]
    SESSION_OPEN_FIELD_NUMBER: _ClassVar[int]
    SESSION_CLOSE_FIELD_NUMBER: _ClassVar[int]
    HASH_STATE_FIELD_NUMBER: _ClassVar[int]
    LEASE_GRANT_FIELD_NUMBER: _ClassVar[int]
    LEASE_REVOKE_FIELD_NUMBER: _ClassVar[int]
    LEASE_KEEP_ALIVE_FIELD_NUMBER: _ClassVar[int]
    LEASE_EXPIRE_FIELD_NUMBER: _ClassVar[int]
    PREPARE_FIELD_NUMBER: _ClassVar[int]
    DECIDE_FIELD_NUMBER: _ClassVar[int]
    RECOVER_FIELD_NUMBER: _ClassVar[int]
    FINISH_FIELD_NUMBER: _ClassVar[int]
    SETTLE_FIELD_NUMBER: _ClassVar[int]
    FORGET_FIELD_NUMBER: _ClassVar[int]
    SKIP_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    ADOPT_LIMITS_FIELD_NUMBER: _ClassVar[int]
    ADD_JOBS_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    END_JOB_FIELD_NUMBER: _ClassVar[int]
    CHANGE_JOBS_FIELD_NUMBER: _ClassVar[int]
    FREEZE_FIELD_NUMBER: _ClassVar[int]
    SET_MEMBER_FIELD_NUMBER: _ClassVar[int]
    RAISE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    ADD_MEMBER_FIELD_NUMBER: _ClassVar[int]
    REPLACE_MEMBER_FIELD_NUMBER: _ClassVar[int]
    JOIN_MEMBER_FIELD_NUMBER: _ClassVar[int]
    PROMOTE_MEMBER_FIELD_NUMBER: _ClassVar[int]
    REMOVE_MEMBER_FIELD_NUMBER: _ClassVar[int]
    REPORT_GROUP_FIELD_NUMBER: _ClassVar[int]
    RECOVER_CLUSTER_FIELD_NUMBER: _ClassVar[int]
    PLACE_GROUP_FIELD_NUMBER: _ClassVar[int]
    DRAIN_MEMBER_FIELD_NUMBER: _ClassVar[int]
    ADD_USER_FIELD_NUMBER: _ClassVar[int]
    SET_PASSWORD_FIELD_NUMBER: _ClassVar[int]
    REMOVE_USER_FIELD_NUMBER: _ClassVar[int]
    ADD_ROLE_FIELD_NUMBER: _ClassVar[int]
    REMOVE_ROLE_FIELD_NUMBER: _ClassVar[int]
    CHANGE_ROLE_FIELD_NUMBER: _ClassVar[int]
    SET_AUTH_FIELD_NUMBER: _ClassVar[int]
    SET_TOKEN_KEY_FIELD_NUMBER: _ClassVar[int]
    REVOKE_CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    ROTATE_TOKEN_KEY_FIELD_NUMBER: _ClassVar[int]
    RECORD_BACKUP_FIELD_NUMBER: _ClassVar[int]
    SET_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    RENEW_TOKENS_FIELD_NUMBER: _ClassVar[int]
    RAISE_LIMITS_FIELD_NUMBER: _ClassVar[int]
    RECORD_ARCHIVE_FIELD_NUMBER: _ClassVar[int]
    session: int
    sequence: int
    acknowledged_below: int
    principal: int
    auth_revision: int
    request: RequestId
    must_yield: bool
    may_reserve: bool
    limits: UserLimits
    origin: str
    author: int
    within: TransactionId
    fences: bytes
    pre_commit: PreCommit
    confirm: Confirm
    drop: Drop
    put: Put
    delete: Delete
    delete_range: DeleteRange
    txn: Txn
    increment: Increment
    compact: Compact
    session_open: SessionOpen
    session_close: SessionClose
    hash_state: HashState
    lease_grant: LeaseGrant
    lease_revoke: LeaseRevoke
    lease_keep_alive: LeaseKeepAlive
    lease_expire: LeaseExpire
    prepare: Prepare
    decide: Decide
    recover: Recover
    finish: Finish
    settle: Settle
    forget: Forget
    skip_revisions: SkipRevisions
    adopt_limits: RaiseLimits
    add_jobs: AddJobs
    claim: Claim
    end_job: EndJob
    change_jobs: ChangeJobs
    freeze: Freeze
    set_member: SetMember
    raise_level: RaiseLevel
    add_member: AddMember
    replace_member: ReplaceMember
    join_member: JoinMember
    promote_member: PromoteMember
    remove_member: RemoveMember
    report_group: ReportGroup
    recover_cluster: RecoverCluster
    place_group: PlaceGroup
    drain_member: DrainMember
    add_user: AddUser
    set_password: SetPassword
    remove_user: RemoveUser
    add_role: AddRole
    remove_role: RemoveRole
    change_role: ChangeRole
    set_auth: SetAuth
    set_token_key: SetTokenKey
    revoke_certificate: RevokeCertificate
    rotate_token_key: RotateTokenKey
    record_backup: RecordBackup
    set_replicas: SetReplicas
    renew_tokens: RenewTokens
    raise_limits: RaiseLimits
    record_archive: RecordArchive
    def __init__(self, session: _Optional[int] = ..., sequence: _Optional[int] = ..., acknowledged_below: _Optional[int] = ..., principal: _Optional[int] = ..., auth_revision: _Optional[int] = ..., request: _Optional[_Union[RequestId, _Mapping]] = ..., must_yield: _Optional[bool] = ..., may_reserve: _Optional[bool] = ..., limits: _Optional[_Union[UserLimits, _Mapping]] = ..., origin: _Optional[str] = ..., author: _Optional[int] = ..., within: _Optional[_Union[TransactionId, _Mapping]] = ..., fences: _Optional[bytes] = ..., pre_commit: _Optional[_Union[PreCommit, _Mapping]] = ..., confirm: _Optional[_Union[Confirm, _Mapping]] = ..., drop: _Optional[_Union[Drop, _Mapping]] = ..., put: _Optional[_Union[Put, _Mapping]] = ..., delete: _Optional[_Union[Delete, _Mapping]] = ..., delete_range: _Optional[_Union[DeleteRange, _Mapping]] = ..., txn: _Optional[_Union[Txn, _Mapping]] = ..., increment: _Optional[_Union[Increment, _Mapping]] = ..., compact: _Optional[_Union[Compact, _Mapping]] = ..., session_open: _Optional[_Union[SessionOpen, _Mapping]] = ..., session_close: _Optional[_Union[SessionClose, _Mapping]] = ..., hash_state: _Optional[_Union[HashState, _Mapping]] = ..., lease_grant: _Optional[_Union[LeaseGrant, _Mapping]] = ..., lease_revoke: _Optional[_Union[LeaseRevoke, _Mapping]] = ..., lease_keep_alive: _Optional[_Union[LeaseKeepAlive, _Mapping]] = ..., lease_expire: _Optional[_Union[LeaseExpire, _Mapping]] = ..., prepare: _Optional[_Union[Prepare, _Mapping]] = ..., decide: _Optional[_Union[Decide, _Mapping]] = ..., recover: _Optional[_Union[Recover, _Mapping]] = ..., finish: _Optional[_Union[Finish, _Mapping]] = ..., settle: _Optional[_Union[Settle, _Mapping]] = ..., forget: _Optional[_Union[Forget, _Mapping]] = ..., skip_revisions: _Optional[_Union[SkipRevisions, _Mapping]] = ..., adopt_limits: _Optional[_Union[RaiseLimits, _Mapping]] = ..., add_jobs: _Optional[_Union[AddJobs, _Mapping]] = ..., claim: _Optional[_Union[Claim, _Mapping]] = ..., end_job: _Optional[_Union[EndJob, _Mapping]] = ..., change_jobs: _Optional[_Union[ChangeJobs, _Mapping]] = ..., freeze: _Optional[_Union[Freeze, _Mapping]] = ..., set_member: _Optional[_Union[SetMember, _Mapping]] = ..., raise_level: _Optional[_Union[RaiseLevel, _Mapping]] = ..., add_member: _Optional[_Union[AddMember, _Mapping]] = ..., replace_member: _Optional[_Union[ReplaceMember, _Mapping]] = ..., join_member: _Optional[_Union[JoinMember, _Mapping]] = ..., promote_member: _Optional[_Union[PromoteMember, _Mapping]] = ..., remove_member: _Optional[_Union[RemoveMember, _Mapping]] = ..., report_group: _Optional[_Union[ReportGroup, _Mapping]] = ..., recover_cluster: _Optional[_Union[RecoverCluster, _Mapping]] = ..., place_group: _Optional[_Union[PlaceGroup, _Mapping]] = ..., drain_member: _Optional[_Union[DrainMember, _Mapping]] = ..., add_user: _Optional[_Union[AddUser, _Mapping]] = ..., set_password: _Optional[_Union[SetPassword, _Mapping]] = ..., remove_user: _Optional[_Union[RemoveUser, _Mapping]] = ..., add_role: _Optional[_Union[AddRole, _Mapping]] = ..., remove_role: _Optional[_Union[RemoveRole, _Mapping]] = ..., change_role: _Optional[_Union[ChangeRole, _Mapping]] = ..., set_auth: _Optional[_Union[SetAuth, _Mapping]] = ..., set_token_key: _Optional[_Union[SetTokenKey, _Mapping]] = ..., revoke_certificate: _Optional[_Union[RevokeCertificate, _Mapping]] = ..., rotate_token_key: _Optional[_Union[RotateTokenKey, _Mapping]] = ..., record_backup: _Optional[_Union[RecordBackup, _Mapping]] = ..., set_replicas: _Optional[_Union[SetReplicas, _Mapping]] = ..., renew_tokens: _Optional[_Union[RenewTokens, _Mapping]] = ..., raise_limits: _Optional[_Union[RaiseLimits, _Mapping]] = ..., record_archive: _Optional[_Union[RecordArchive, _Mapping]] = ...) -> None: ...

class UserLimits(_message.Message):
    __slots__ = ("sessions_max", "leases_max", "is_administrator")
    SESSIONS_MAX_FIELD_NUMBER: _ClassVar[int]
    LEASES_MAX_FIELD_NUMBER: _ClassVar[int]
    IS_ADMINISTRATOR_FIELD_NUMBER: _ClassVar[int]
    sessions_max: int
    leases_max: int
    is_administrator: bool
    def __init__(self, sessions_max: _Optional[int] = ..., leases_max: _Optional[int] = ..., is_administrator: _Optional[bool] = ...) -> None: ...

class RequestId(_message.Message):
    __slots__ = ("id", "digest")
    ID_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    digest: bytes
    def __init__(self, id: _Optional[bytes] = ..., digest: _Optional[bytes] = ...) -> None: ...

class CommandBatch(_message.Message):
    __slots__ = ("submissions",)
    SUBMISSIONS_FIELD_NUMBER: _ClassVar[int]
    submissions: _containers.RepeatedCompositeFieldContainer[Submission]
    def __init__(self, submissions: _Optional[_Iterable[_Union[Submission, _Mapping]]] = ...) -> None: ...

class Author(_message.Message):
    __slots__ = ("user", "expired", "transaction", "started_us", "name", "range_delete")
    USER_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    STARTED_US_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    RANGE_DELETE_FIELD_NUMBER: _ClassVar[int]
    user: int
    expired: bool
    transaction: bytes
    started_us: int
    name: str
    range_delete: int
    def __init__(self, user: _Optional[int] = ..., expired: _Optional[bool] = ..., transaction: _Optional[bytes] = ..., started_us: _Optional[int] = ..., name: _Optional[str] = ..., range_delete: _Optional[int] = ...) -> None: ...

class EventLeases(_message.Message):
    __slots__ = ("position", "ttl_ms", "deadline", "private", "owner", "removed_lease", "removed_deadline", "addend")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_FIELD_NUMBER: _ClassVar[int]
    PRIVATE_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    REMOVED_LEASE_FIELD_NUMBER: _ClassVar[int]
    REMOVED_DEADLINE_FIELD_NUMBER: _ClassVar[int]
    ADDEND_FIELD_NUMBER: _ClassVar[int]
    position: int
    ttl_ms: int
    deadline: int
    private: bool
    owner: int
    removed_lease: int
    removed_deadline: int
    addend: int
    def __init__(self, position: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., deadline: _Optional[int] = ..., private: _Optional[bool] = ..., owner: _Optional[int] = ..., removed_lease: _Optional[int] = ..., removed_deadline: _Optional[int] = ..., addend: _Optional[int] = ...) -> None: ...

class EventTrailer(_message.Message):
    __slots__ = ("time_us", "run_start", "revisions", "authors", "entry_bytes", "earlier_bytes", "leases")
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    RUN_START_FIELD_NUMBER: _ClassVar[int]
    REVISIONS_FIELD_NUMBER: _ClassVar[int]
    AUTHORS_FIELD_NUMBER: _ClassVar[int]
    ENTRY_BYTES_FIELD_NUMBER: _ClassVar[int]
    EARLIER_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    time_us: int
    run_start: int
    revisions: _containers.RepeatedScalarFieldContainer[int]
    authors: _containers.RepeatedCompositeFieldContainer[Author]
    entry_bytes: int
    earlier_bytes: int
    leases: _containers.RepeatedCompositeFieldContainer[EventLeases]
    def __init__(self, time_us: _Optional[int] = ..., run_start: _Optional[int] = ..., revisions: _Optional[_Iterable[int]] = ..., authors: _Optional[_Iterable[_Union[Author, _Mapping]]] = ..., entry_bytes: _Optional[int] = ..., earlier_bytes: _Optional[int] = ..., leases: _Optional[_Iterable[_Union[EventLeases, _Mapping]]] = ...) -> None: ...

class Item(_message.Message):
    __slots__ = ("key", "value", "create_revision", "mod_revision", "version", "lease")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    CREATE_REVISION_FIELD_NUMBER: _ClassVar[int]
    MOD_REVISION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., create_revision: _Optional[int] = ..., mod_revision: _Optional[int] = ..., version: _Optional[int] = ..., lease: _Optional[int] = ...) -> None: ...

class Put(_message.Message):
    __slots__ = ("key", "value", "lease", "previous", "ignore_value", "ignore_lease", "ttl_ms", "sequential", "shares_suffix", "job")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    IGNORE_VALUE_FIELD_NUMBER: _ClassVar[int]
    IGNORE_LEASE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    SEQUENTIAL_FIELD_NUMBER: _ClassVar[int]
    SHARES_SUFFIX_FIELD_NUMBER: _ClassVar[int]
    JOB_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    lease: int
    previous: bool
    ignore_value: bool
    ignore_lease: bool
    ttl_ms: int
    sequential: bool
    shares_suffix: bool
    job: JobOptions
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., lease: _Optional[int] = ..., previous: _Optional[bool] = ..., ignore_value: _Optional[bool] = ..., ignore_lease: _Optional[bool] = ..., ttl_ms: _Optional[int] = ..., sequential: _Optional[bool] = ..., shares_suffix: _Optional[bool] = ..., job: _Optional[_Union[JobOptions, _Mapping]] = ...) -> None: ...

class JobOptions(_message.Message):
    __slots__ = ("group", "key", "delay_ms", "remember_ms")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    REMEMBER_MS_FIELD_NUMBER: _ClassVar[int]
    group: bytes
    key: bytes
    delay_ms: int
    remember_ms: int
    def __init__(self, group: _Optional[bytes] = ..., key: _Optional[bytes] = ..., delay_ms: _Optional[int] = ..., remember_ms: _Optional[int] = ...) -> None: ...

class StoredJob(_message.Message):
    __slots__ = ("group", "key", "remember_ms", "due_ms", "follows", "reported_deliveries", "interruptions", "absorbed_deliveries")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    REMEMBER_MS_FIELD_NUMBER: _ClassVar[int]
    DUE_MS_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_FIELD_NUMBER: _ClassVar[int]
    REPORTED_DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    INTERRUPTIONS_FIELD_NUMBER: _ClassVar[int]
    ABSORBED_DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    group: bytes
    key: bytes
    remember_ms: int
    due_ms: int
    follows: int
    reported_deliveries: int
    interruptions: int
    absorbed_deliveries: int
    def __init__(self, group: _Optional[bytes] = ..., key: _Optional[bytes] = ..., remember_ms: _Optional[int] = ..., due_ms: _Optional[int] = ..., follows: _Optional[int] = ..., reported_deliveries: _Optional[int] = ..., interruptions: _Optional[int] = ..., absorbed_deliveries: _Optional[int] = ...) -> None: ...

class AddJobs(_message.Message):
    __slots__ = ("queue", "values", "options", "keys")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    queue: bytes
    values: _containers.RepeatedScalarFieldContainer[bytes]
    options: JobOptions
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, queue: _Optional[bytes] = ..., values: _Optional[_Iterable[bytes]] = ..., options: _Optional[_Union[JobOptions, _Mapping]] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class AddJobsResult(_message.Message):
    __slots__ = ("jobs",)
    JOBS_FIELD_NUMBER: _ClassVar[int]
    jobs: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, jobs: _Optional[_Iterable[int]] = ...) -> None: ...

class Claim(_message.Message):
    __slots__ = ("queue", "lease", "ttl_ms", "worker", "withdraws", "deliveries_max", "shares_process")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    WITHDRAWS_FIELD_NUMBER: _ClassVar[int]
    DELIVERIES_MAX_FIELD_NUMBER: _ClassVar[int]
    SHARES_PROCESS_FIELD_NUMBER: _ClassVar[int]
    queue: bytes
    lease: int
    ttl_ms: int
    worker: bytes
    withdraws: bool
    deliveries_max: int
    shares_process: bool
    def __init__(self, queue: _Optional[bytes] = ..., lease: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., worker: _Optional[bytes] = ..., withdraws: _Optional[bool] = ..., deliveries_max: _Optional[int] = ..., shares_process: _Optional[bool] = ...) -> None: ...

class ClaimResult(_message.Message):
    __slots__ = ("job", "revision", "deliveries", "payload", "options", "time_us", "key", "must_run_alone")
    JOB_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    MUST_RUN_ALONE_FIELD_NUMBER: _ClassVar[int]
    job: int
    revision: int
    deliveries: int
    payload: bytes
    options: JobOptions
    time_us: int
    key: bytes
    must_run_alone: bool
    def __init__(self, job: _Optional[int] = ..., revision: _Optional[int] = ..., deliveries: _Optional[int] = ..., payload: _Optional[bytes] = ..., options: _Optional[_Union[JobOptions, _Mapping]] = ..., time_us: _Optional[int] = ..., key: _Optional[bytes] = ..., must_run_alone: _Optional[bool] = ...) -> None: ...

class EndJob(_message.Message):
    __slots__ = ("queue", "job", "lease", "outcome", "error", "delay_ms", "is_last")
    class Outcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        FINISHED: _ClassVar[EndJob.Outcome]
        FAILED: _ClassVar[EndJob.Outcome]
        INTERRUPTED: _ClassVar[EndJob.Outcome]
    FINISHED: EndJob.Outcome
    FAILED: EndJob.Outcome
    INTERRUPTED: EndJob.Outcome
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    JOB_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    IS_LAST_FIELD_NUMBER: _ClassVar[int]
    queue: bytes
    job: int
    lease: int
    outcome: EndJob.Outcome
    error: bytes
    delay_ms: int
    is_last: bool
    def __init__(self, queue: _Optional[bytes] = ..., job: _Optional[int] = ..., lease: _Optional[int] = ..., outcome: _Optional[_Union[EndJob.Outcome, str]] = ..., error: _Optional[bytes] = ..., delay_ms: _Optional[int] = ..., is_last: _Optional[bool] = ...) -> None: ...

class EndJobResult(_message.Message):
    __slots__ = ("was_held",)
    WAS_HELD_FIELD_NUMBER: _ClassVar[int]
    was_held: bool
    def __init__(self, was_held: _Optional[bool] = ...) -> None: ...

class ChangeJobs(_message.Message):
    __slots__ = ("queue", "action", "state", "first", "last")
    class Action(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        REMOVE: _ClassVar[ChangeJobs.Action]
        RETRY: _ClassVar[ChangeJobs.Action]
    REMOVE: ChangeJobs.Action
    RETRY: ChangeJobs.Action
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        ANY: _ClassVar[ChangeJobs.State]
        WAITING: _ClassVar[ChangeJobs.State]
        RUNNING: _ClassVar[ChangeJobs.State]
        DELAYED: _ClassVar[ChangeJobs.State]
        BLOCKED: _ClassVar[ChangeJobs.State]
        FAILED: _ClassVar[ChangeJobs.State]
    ANY: ChangeJobs.State
    WAITING: ChangeJobs.State
    RUNNING: ChangeJobs.State
    DELAYED: ChangeJobs.State
    BLOCKED: ChangeJobs.State
    FAILED: ChangeJobs.State
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    queue: bytes
    action: ChangeJobs.Action
    state: ChangeJobs.State
    first: int
    last: int
    def __init__(self, queue: _Optional[bytes] = ..., action: _Optional[_Union[ChangeJobs.Action, str]] = ..., state: _Optional[_Union[ChangeJobs.State, str]] = ..., first: _Optional[int] = ..., last: _Optional[int] = ...) -> None: ...

class ChangeJobsResult(_message.Message):
    __slots__ = ("changed", "first", "last")
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    changed: int
    first: int
    last: int
    def __init__(self, changed: _Optional[int] = ..., first: _Optional[int] = ..., last: _Optional[int] = ...) -> None: ...

class AwaitJob(_message.Message):
    __slots__ = ("queue", "wait_ms", "now_us", "count_only", "until")
    class Until(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        JOB: _ClassVar[AwaitJob.Until]
        JOB_OR_END: _ClassVar[AwaitJob.Until]
        END: _ClassVar[AwaitJob.Until]
    JOB: AwaitJob.Until
    JOB_OR_END: AwaitJob.Until
    END: AwaitJob.Until
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    NOW_US_FIELD_NUMBER: _ClassVar[int]
    COUNT_ONLY_FIELD_NUMBER: _ClassVar[int]
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    queue: bytes
    wait_ms: int
    now_us: int
    count_only: bool
    until: AwaitJob.Until
    def __init__(self, queue: _Optional[bytes] = ..., wait_ms: _Optional[int] = ..., now_us: _Optional[int] = ..., count_only: _Optional[bool] = ..., until: _Optional[_Union[AwaitJob.Until, str]] = ...) -> None: ...

class AwaitJobResult(_message.Message):
    __slots__ = ("has_job", "waiters", "has_ended", "has_leftovers", "is_paused")
    HAS_JOB_FIELD_NUMBER: _ClassVar[int]
    WAITERS_FIELD_NUMBER: _ClassVar[int]
    HAS_ENDED_FIELD_NUMBER: _ClassVar[int]
    HAS_LEFTOVERS_FIELD_NUMBER: _ClassVar[int]
    IS_PAUSED_FIELD_NUMBER: _ClassVar[int]
    has_job: bool
    waiters: int
    has_ended: bool
    has_leftovers: bool
    is_paused: bool
    def __init__(self, has_job: _Optional[bool] = ..., waiters: _Optional[int] = ..., has_ended: _Optional[bool] = ..., has_leftovers: _Optional[bool] = ..., is_paused: _Optional[bool] = ...) -> None: ...

class AwaitTurn(_message.Message):
    __slots__ = ("contender", "behind", "capacity", "wait_ms")
    CONTENDER_FIELD_NUMBER: _ClassVar[int]
    BEHIND_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    contender: bytes
    behind: _containers.RepeatedScalarFieldContainer[bytes]
    capacity: int
    wait_ms: int
    def __init__(self, contender: _Optional[bytes] = ..., behind: _Optional[_Iterable[bytes]] = ..., capacity: _Optional[int] = ..., wait_ms: _Optional[int] = ...) -> None: ...

class AwaitTurnResult(_message.Message):
    __slots__ = ("has_turn", "is_gone")
    HAS_TURN_FIELD_NUMBER: _ClassVar[int]
    IS_GONE_FIELD_NUMBER: _ClassVar[int]
    has_turn: bool
    is_gone: bool
    def __init__(self, has_turn: _Optional[bool] = ..., is_gone: _Optional[bool] = ...) -> None: ...

class Delete(_message.Message):
    __slots__ = ("key", "previous", "finishes_job")
    KEY_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    FINISHES_JOB_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    previous: bool
    finishes_job: bool
    def __init__(self, key: _Optional[bytes] = ..., previous: _Optional[bool] = ..., finishes_job: _Optional[bool] = ...) -> None: ...

class DeleteRange(_message.Message):
    __slots__ = ("key", "range_end", "previous", "atomic", "id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    ATOMIC_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    previous: bool
    atomic: bool
    id: int
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., previous: _Optional[bool] = ..., atomic: _Optional[bool] = ..., id: _Optional[int] = ...) -> None: ...

class Increment(_message.Message):
    __slots__ = ("key", "by", "minimum", "maximum", "ttl_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    BY_FIELD_NUMBER: _ClassVar[int]
    MINIMUM_FIELD_NUMBER: _ClassVar[int]
    MAXIMUM_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    by: int
    minimum: int
    maximum: int
    ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., by: _Optional[int] = ..., minimum: _Optional[int] = ..., maximum: _Optional[int] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class Txn(_message.Message):
    __slots__ = ("compares", "success", "failure")
    COMPARES_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    compares: _containers.RepeatedCompositeFieldContainer[Compare]
    success: _containers.RepeatedCompositeFieldContainer[Operation]
    failure: _containers.RepeatedCompositeFieldContainer[Operation]
    def __init__(self, compares: _Optional[_Iterable[_Union[Compare, _Mapping]]] = ..., success: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ..., failure: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ...) -> None: ...

class Compare(_message.Message):
    __slots__ = ("relation", "key", "range_end", "value", "version", "create_revision", "mod_revision", "lease")
    class Relation(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        EQUAL: _ClassVar[Compare.Relation]
        NOT_EQUAL: _ClassVar[Compare.Relation]
        LESS: _ClassVar[Compare.Relation]
        GREATER: _ClassVar[Compare.Relation]
    EQUAL: Compare.Relation
    NOT_EQUAL: Compare.Relation
    LESS: Compare.Relation
    GREATER: Compare.Relation
    RELATION_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CREATE_REVISION_FIELD_NUMBER: _ClassVar[int]
    MOD_REVISION_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    relation: Compare.Relation
    key: bytes
    range_end: bytes
    value: bytes
    version: int
    create_revision: int
    mod_revision: int
    lease: int
    def __init__(self, relation: _Optional[_Union[Compare.Relation, str]] = ..., key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ..., create_revision: _Optional[int] = ..., mod_revision: _Optional[int] = ..., lease: _Optional[int] = ...) -> None: ...

class Operation(_message.Message):
    __slots__ = ("put", "delete", "delete_range", "increment", "range", "txn", "lease_grant", "lease_revoke", "lease_keep_alive")
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    DELETE_RANGE_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    LEASE_GRANT_FIELD_NUMBER: _ClassVar[int]
    LEASE_REVOKE_FIELD_NUMBER: _ClassVar[int]
    LEASE_KEEP_ALIVE_FIELD_NUMBER: _ClassVar[int]
    put: Put
    delete: Delete
    delete_range: DeleteRange
    increment: Increment
    range: Range
    txn: Txn
    lease_grant: LeaseGrant
    lease_revoke: LeaseRevoke
    lease_keep_alive: LeaseKeepAlive
    def __init__(self, put: _Optional[_Union[Put, _Mapping]] = ..., delete: _Optional[_Union[Delete, _Mapping]] = ..., delete_range: _Optional[_Union[DeleteRange, _Mapping]] = ..., increment: _Optional[_Union[Increment, _Mapping]] = ..., range: _Optional[_Union[Range, _Mapping]] = ..., txn: _Optional[_Union[Txn, _Mapping]] = ..., lease_grant: _Optional[_Union[LeaseGrant, _Mapping]] = ..., lease_revoke: _Optional[_Union[LeaseRevoke, _Mapping]] = ..., lease_keep_alive: _Optional[_Union[LeaseKeepAlive, _Mapping]] = ...) -> None: ...

class LeaseGrant(_message.Message):
    __slots__ = ("lease", "ttl_ms")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    lease: int
    ttl_ms: int
    def __init__(self, lease: _Optional[int] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class LeaseRevoke(_message.Message):
    __slots__ = ("lease", "holder")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    lease: int
    holder: bytes
    def __init__(self, lease: _Optional[int] = ..., holder: _Optional[bytes] = ...) -> None: ...

class LeaseKeepAlive(_message.Message):
    __slots__ = ("leases",)
    LEASES_FIELD_NUMBER: _ClassVar[int]
    leases: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, leases: _Optional[_Iterable[int]] = ...) -> None: ...

class LeaseExpire(_message.Message):
    __slots__ = ("leases",)
    LEASES_FIELD_NUMBER: _ClassVar[int]
    leases: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, leases: _Optional[_Iterable[int]] = ...) -> None: ...

class Compact(_message.Message):
    __slots__ = ("revision", "mode")
    class Mode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        DELETE: _ClassVar[Compact.Mode]
        HIDE: _ClassVar[Compact.Mode]
        HIDE_AND_DELETE: _ClassVar[Compact.Mode]
        DELETE_HIDDEN: _ClassVar[Compact.Mode]
    DELETE: Compact.Mode
    HIDE: Compact.Mode
    HIDE_AND_DELETE: Compact.Mode
    DELETE_HIDDEN: Compact.Mode
    REVISION_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    revision: int
    mode: Compact.Mode
    def __init__(self, revision: _Optional[int] = ..., mode: _Optional[_Union[Compact.Mode, str]] = ...) -> None: ...

class TransactionId(_message.Message):
    __slots__ = ("number", "primary", "not_after")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_FIELD_NUMBER: _ClassVar[int]
    NOT_AFTER_FIELD_NUMBER: _ClassVar[int]
    number: bytes
    primary: int
    not_after: int
    def __init__(self, number: _Optional[bytes] = ..., primary: _Optional[int] = ..., not_after: _Optional[int] = ...) -> None: ...

class TransactionPart(_message.Message):
    __slots__ = ("reads", "scans", "writes", "everything", "first_suffix", "owner", "shares_appends")
    READS_FIELD_NUMBER: _ClassVar[int]
    SCANS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    EVERYTHING_FIELD_NUMBER: _ClassVar[int]
    FIRST_SUFFIX_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    SHARES_APPENDS_FIELD_NUMBER: _ClassVar[int]
    reads: _containers.RepeatedCompositeFieldContainer[KeyRead]
    scans: _containers.RepeatedCompositeFieldContainer[RangeRead]
    writes: _containers.RepeatedCompositeFieldContainer[Operation]
    everything: bool
    first_suffix: int
    owner: int
    shares_appends: bool
    def __init__(self, reads: _Optional[_Iterable[_Union[KeyRead, _Mapping]]] = ..., scans: _Optional[_Iterable[_Union[RangeRead, _Mapping]]] = ..., writes: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ..., everything: _Optional[bool] = ..., first_suffix: _Optional[int] = ..., owner: _Optional[int] = ..., shares_appends: _Optional[bool] = ...) -> None: ...

class Fence(_message.Message):
    __slots__ = ("key", "token")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    token: int
    def __init__(self, key: _Optional[bytes] = ..., token: _Optional[int] = ...) -> None: ...

class FenceList(_message.Message):
    __slots__ = ("fences",)
    FENCES_FIELD_NUMBER: _ClassVar[int]
    fences: _containers.RepeatedCompositeFieldContainer[Fence]
    def __init__(self, fences: _Optional[_Iterable[_Union[Fence, _Mapping]]] = ...) -> None: ...

class KeyRead(_message.Message):
    __slots__ = ("key", "mod_revision")
    KEY_FIELD_NUMBER: _ClassVar[int]
    MOD_REVISION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    mod_revision: int
    def __init__(self, key: _Optional[bytes] = ..., mod_revision: _Optional[int] = ...) -> None: ...

class RangeRead(_message.Message):
    __slots__ = ("key", "range_end", "revision", "count")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    revision: int
    count: int
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., revision: _Optional[int] = ..., count: _Optional[int] = ...) -> None: ...

class Prepare(_message.Message):
    __slots__ = ("transaction", "part", "participants", "author")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    AUTHOR_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionId
    part: TransactionPart
    participants: _containers.RepeatedScalarFieldContainer[int]
    author: Author
    def __init__(self, transaction: _Optional[_Union[TransactionId, _Mapping]] = ..., part: _Optional[_Union[TransactionPart, _Mapping]] = ..., participants: _Optional[_Iterable[int]] = ..., author: _Optional[_Union[Author, _Mapping]] = ...) -> None: ...

class PreCommit(_message.Message):
    __slots__ = ("transaction",)
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionId
    def __init__(self, transaction: _Optional[_Union[TransactionId, _Mapping]] = ...) -> None: ...

class Confirm(_message.Message):
    __slots__ = ("transaction", "participant")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANT_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionId
    participant: int
    def __init__(self, transaction: _Optional[_Union[TransactionId, _Mapping]] = ..., participant: _Optional[int] = ...) -> None: ...

class Drop(_message.Message):
    __slots__ = ("transaction", "dropped_by")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    DROPPED_BY_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionId
    dropped_by: int
    def __init__(self, transaction: _Optional[_Union[TransactionId, _Mapping]] = ..., dropped_by: _Optional[int] = ...) -> None: ...

class Phase(_message.Message):
    __slots__ = ("transaction", "participants", "confirmed", "since")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionId
    participants: _containers.RepeatedScalarFieldContainer[int]
    confirmed: _containers.RepeatedScalarFieldContainer[int]
    since: int
    def __init__(self, transaction: _Optional[_Union[TransactionId, _Mapping]] = ..., participants: _Optional[_Iterable[int]] = ..., confirmed: _Optional[_Iterable[int]] = ..., since: _Optional[int] = ...) -> None: ...

class Decide(_message.Message):
    __slots__ = ("transaction", "commit", "part", "participants")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionId
    commit: bool
    part: TransactionPart
    participants: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, transaction: _Optional[_Union[TransactionId, _Mapping]] = ..., commit: _Optional[bool] = ..., part: _Optional[_Union[TransactionPart, _Mapping]] = ..., participants: _Optional[_Iterable[int]] = ...) -> None: ...

class Recover(_message.Message):
    __slots__ = ("transaction",)
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionId
    def __init__(self, transaction: _Optional[_Union[TransactionId, _Mapping]] = ...) -> None: ...

class Finish(_message.Message):
    __slots__ = ("transaction", "committed")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionId
    committed: bool
    def __init__(self, transaction: _Optional[_Union[TransactionId, _Mapping]] = ..., committed: _Optional[bool] = ...) -> None: ...

class Settle(_message.Message):
    __slots__ = ("transaction", "participants")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionId
    participants: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, transaction: _Optional[_Union[TransactionId, _Mapping]] = ..., participants: _Optional[_Iterable[int]] = ...) -> None: ...

class Forget(_message.Message):
    __slots__ = ("before",)
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    before: int
    def __init__(self, before: _Optional[int] = ...) -> None: ...

class SessionOpen(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SessionClose(_message.Message):
    __slots__ = ("session",)
    SESSION_FIELD_NUMBER: _ClassVar[int]
    session: int
    def __init__(self, session: _Optional[int] = ...) -> None: ...

class HashState(_message.Message):
    __slots__ = ("format",)
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    format: int
    def __init__(self, format: _Optional[int] = ...) -> None: ...

class Freeze(_message.Message):
    __slots__ = ("epoch",)
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    def __init__(self, epoch: _Optional[int] = ...) -> None: ...

class FreezeResult(_message.Message):
    __slots__ = ("previous_epoch", "index")
    PREVIOUS_EPOCH_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    previous_epoch: int
    index: int
    def __init__(self, previous_epoch: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...

class SkipRevisions(_message.Message):
    __slots__ = ("revision",)
    REVISION_FIELD_NUMBER: _ClassVar[int]
    revision: int
    def __init__(self, revision: _Optional[int] = ...) -> None: ...

class SetMember(_message.Message):
    __slots__ = ("identity", "name", "address", "supported_level", "zone", "weight")
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SUPPORTED_LEVEL_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    identity: int
    name: str
    address: str
    supported_level: int
    zone: str
    weight: int
    def __init__(self, identity: _Optional[int] = ..., name: _Optional[str] = ..., address: _Optional[str] = ..., supported_level: _Optional[int] = ..., zone: _Optional[str] = ..., weight: _Optional[int] = ...) -> None: ...

class RaiseLevel(_message.Message):
    __slots__ = ("level",)
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    level: int
    def __init__(self, level: _Optional[int] = ...) -> None: ...

class AddMember(_message.Message):
    __slots__ = ("name", "address", "learner")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LEARNER_FIELD_NUMBER: _ClassVar[int]
    name: str
    address: str
    learner: bool
    def __init__(self, name: _Optional[str] = ..., address: _Optional[str] = ..., learner: _Optional[bool] = ...) -> None: ...

class ReplaceMember(_message.Message):
    __slots__ = ("name", "new_name", "address")
    NAME_FIELD_NUMBER: _ClassVar[int]
    NEW_NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    name: str
    new_name: str
    address: str
    def __init__(self, name: _Optional[str] = ..., new_name: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...

class JoinMember(_message.Message):
    __slots__ = ("identity", "name", "address", "supported_level", "zone", "weight")
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SUPPORTED_LEVEL_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    identity: int
    name: str
    address: str
    supported_level: int
    zone: str
    weight: int
    def __init__(self, identity: _Optional[int] = ..., name: _Optional[str] = ..., address: _Optional[str] = ..., supported_level: _Optional[int] = ..., zone: _Optional[str] = ..., weight: _Optional[int] = ...) -> None: ...

class PromoteMember(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class RemoveMember(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class DrainMember(_message.Message):
    __slots__ = ("name", "undo")
    NAME_FIELD_NUMBER: _ClassVar[int]
    UNDO_FIELD_NUMBER: _ClassVar[int]
    name: str
    undo: bool
    def __init__(self, name: _Optional[str] = ..., undo: _Optional[bool] = ...) -> None: ...

class SetReplicas(_message.Message):
    __slots__ = ("replicas",)
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    replicas: int
    def __init__(self, replicas: _Optional[int] = ...) -> None: ...

class RaiseLimits(_message.Message):
    __slots__ = ("limits",)
    class LimitsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    limits: _containers.ScalarMap[str, int]
    def __init__(self, limits: _Optional[_Mapping[str, int]] = ...) -> None: ...

class StoredLimits(_message.Message):
    __slots__ = ("values", "sessions_expired_before", "outcomes_forgotten_before", "request_period", "request_period_start")
    VALUES_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_EXPIRED_BEFORE_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FORGOTTEN_BEFORE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_PERIOD_FIELD_NUMBER: _ClassVar[int]
    REQUEST_PERIOD_START_FIELD_NUMBER: _ClassVar[int]
    values: _containers.RepeatedScalarFieldContainer[int]
    sessions_expired_before: int
    outcomes_forgotten_before: int
    request_period: int
    request_period_start: int
    def __init__(self, values: _Optional[_Iterable[int]] = ..., sessions_expired_before: _Optional[int] = ..., outcomes_forgotten_before: _Optional[int] = ..., request_period: _Optional[int] = ..., request_period_start: _Optional[int] = ...) -> None: ...

class PlaceGroup(_message.Message):
    __slots__ = ("group", "version", "seats")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SEATS_FIELD_NUMBER: _ClassVar[int]
    group: int
    version: int
    seats: _containers.RepeatedCompositeFieldContainer[Seat]
    def __init__(self, group: _Optional[int] = ..., version: _Optional[int] = ..., seats: _Optional[_Iterable[_Union[Seat, _Mapping]]] = ...) -> None: ...

class ReportGroup(_message.Message):
    __slots__ = ("report",)
    REPORT_FIELD_NUMBER: _ClassVar[int]
    report: GroupReport
    def __init__(self, report: _Optional[_Union[GroupReport, _Mapping]] = ...) -> None: ...

class RecoverCluster(_message.Message):
    __slots__ = ("survivor", "groups")
    SURVIVOR_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    survivor: MemberInfo
    groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, survivor: _Optional[_Union[MemberInfo, _Mapping]] = ..., groups: _Optional[_Iterable[int]] = ...) -> None: ...

class MemberInfo(_message.Message):
    __slots__ = ("identity", "name", "address", "supported_level", "learner", "leaving_since", "zone", "weight", "ring_number", "draining")
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SUPPORTED_LEVEL_FIELD_NUMBER: _ClassVar[int]
    LEARNER_FIELD_NUMBER: _ClassVar[int]
    LEAVING_SINCE_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    RING_NUMBER_FIELD_NUMBER: _ClassVar[int]
    DRAINING_FIELD_NUMBER: _ClassVar[int]
    identity: int
    name: str
    address: str
    supported_level: int
    learner: bool
    leaving_since: int
    zone: str
    weight: int
    ring_number: int
    draining: bool
    def __init__(self, identity: _Optional[int] = ..., name: _Optional[str] = ..., address: _Optional[str] = ..., supported_level: _Optional[int] = ..., learner: _Optional[bool] = ..., leaving_since: _Optional[int] = ..., zone: _Optional[str] = ..., weight: _Optional[int] = ..., ring_number: _Optional[int] = ..., draining: _Optional[bool] = ...) -> None: ...

class ExpectedMember(_message.Message):
    __slots__ = ("name", "address", "learner", "replaces")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LEARNER_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    name: str
    address: str
    learner: bool
    replaces: int
    def __init__(self, name: _Optional[str] = ..., address: _Optional[str] = ..., learner: _Optional[bool] = ..., replaces: _Optional[int] = ...) -> None: ...

class Seat(_message.Message):
    __slots__ = ("identity", "voter", "replaces")
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    VOTER_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    identity: int
    voter: bool
    replaces: int
    def __init__(self, identity: _Optional[int] = ..., voter: _Optional[bool] = ..., replaces: _Optional[int] = ...) -> None: ...

class Placement(_message.Message):
    __slots__ = ("group", "version", "seats", "replicas")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SEATS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    group: int
    version: int
    seats: _containers.RepeatedCompositeFieldContainer[Seat]
    replicas: int
    def __init__(self, group: _Optional[int] = ..., version: _Optional[int] = ..., seats: _Optional[_Iterable[_Union[Seat, _Mapping]]] = ..., replicas: _Optional[int] = ...) -> None: ...

class GroupReport(_message.Message):
    __slots__ = ("group", "index", "version", "voters", "learners", "next_replica")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    NEXT_REPLICA_FIELD_NUMBER: _ClassVar[int]
    group: int
    index: int
    version: int
    voters: _containers.RepeatedScalarFieldContainer[int]
    learners: _containers.RepeatedScalarFieldContainer[int]
    next_replica: int
    def __init__(self, group: _Optional[int] = ..., index: _Optional[int] = ..., version: _Optional[int] = ..., voters: _Optional[_Iterable[int]] = ..., learners: _Optional[_Iterable[int]] = ..., next_replica: _Optional[int] = ...) -> None: ...

class PasswordHash(_message.Message):
    __slots__ = ("salt", "hash", "cost", "block_size", "parallelism")
    SALT_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    COST_FIELD_NUMBER: _ClassVar[int]
    BLOCK_SIZE_FIELD_NUMBER: _ClassVar[int]
    PARALLELISM_FIELD_NUMBER: _ClassVar[int]
    salt: bytes
    hash: bytes
    cost: int
    block_size: int
    parallelism: int
    def __init__(self, salt: _Optional[bytes] = ..., hash: _Optional[bytes] = ..., cost: _Optional[int] = ..., block_size: _Optional[int] = ..., parallelism: _Optional[int] = ...) -> None: ...

class User(_message.Message):
    __slots__ = ("name", "number", "password", "roles", "password_version")
    NAME_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PASSWORD_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    PASSWORD_VERSION_FIELD_NUMBER: _ClassVar[int]
    name: str
    number: int
    password: PasswordHash
    roles: _containers.RepeatedScalarFieldContainer[str]
    password_version: int
    def __init__(self, name: _Optional[str] = ..., number: _Optional[int] = ..., password: _Optional[_Union[PasswordHash, _Mapping]] = ..., roles: _Optional[_Iterable[str]] = ..., password_version: _Optional[int] = ...) -> None: ...

class Grant(_message.Message):
    __slots__ = ("key", "range_end", "read", "write")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    read: bool
    write: bool
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., read: _Optional[bool] = ..., write: _Optional[bool] = ...) -> None: ...

class Role(_message.Message):
    __slots__ = ("name", "grants", "capabilities")
    NAME_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    CAPABILITIES_FIELD_NUMBER: _ClassVar[int]
    name: str
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    capabilities: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., capabilities: _Optional[_Iterable[str]] = ...) -> None: ...

class AddUser(_message.Message):
    __slots__ = ("name", "password", "roles")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PASSWORD_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    name: str
    password: PasswordHash
    roles: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., password: _Optional[_Union[PasswordHash, _Mapping]] = ..., roles: _Optional[_Iterable[str]] = ...) -> None: ...

class SetPassword(_message.Message):
    __slots__ = ("name", "password")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PASSWORD_FIELD_NUMBER: _ClassVar[int]
    name: str
    password: PasswordHash
    def __init__(self, name: _Optional[str] = ..., password: _Optional[_Union[PasswordHash, _Mapping]] = ...) -> None: ...

class RemoveUser(_message.Message):
    __slots__ = ("name", "keep_leases")
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEEP_LEASES_FIELD_NUMBER: _ClassVar[int]
    name: str
    keep_leases: bool
    def __init__(self, name: _Optional[str] = ..., keep_leases: _Optional[bool] = ...) -> None: ...

class AddRole(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class RemoveRole(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class ChangeRole(_message.Message):
    __slots__ = ("name", "granted", "revoked", "capabilities_granted", "capabilities_revoked", "users_added", "users_removed")
    NAME_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    REVOKED_FIELD_NUMBER: _ClassVar[int]
    CAPABILITIES_GRANTED_FIELD_NUMBER: _ClassVar[int]
    CAPABILITIES_REVOKED_FIELD_NUMBER: _ClassVar[int]
    USERS_ADDED_FIELD_NUMBER: _ClassVar[int]
    USERS_REMOVED_FIELD_NUMBER: _ClassVar[int]
    name: str
    granted: _containers.RepeatedCompositeFieldContainer[Grant]
    revoked: _containers.RepeatedCompositeFieldContainer[Grant]
    capabilities_granted: _containers.RepeatedScalarFieldContainer[str]
    capabilities_revoked: _containers.RepeatedScalarFieldContainer[str]
    users_added: _containers.RepeatedScalarFieldContainer[str]
    users_removed: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., granted: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., revoked: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., capabilities_granted: _Optional[_Iterable[str]] = ..., capabilities_revoked: _Optional[_Iterable[str]] = ..., users_added: _Optional[_Iterable[str]] = ..., users_removed: _Optional[_Iterable[str]] = ...) -> None: ...

class SetAuth(_message.Message):
    __slots__ = ("enabled",)
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    def __init__(self, enabled: _Optional[bool] = ...) -> None: ...

class SetTokenKey(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class RevokeCertificate(_message.Message):
    __slots__ = ("serial", "name", "undo")
    SERIAL_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    UNDO_FIELD_NUMBER: _ClassVar[int]
    serial: str
    name: str
    undo: bool
    def __init__(self, serial: _Optional[str] = ..., name: _Optional[str] = ..., undo: _Optional[bool] = ...) -> None: ...

class RevokedCertificate(_message.Message):
    __slots__ = ("serial", "name")
    SERIAL_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    serial: str
    name: str
    def __init__(self, serial: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class RotateTokenKey(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RecordBackup(_message.Message):
    __slots__ = ("group", "at", "replaces")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    group: int
    at: float
    replaces: float
    def __init__(self, group: _Optional[int] = ..., at: _Optional[float] = ..., replaces: _Optional[float] = ...) -> None: ...

class RecordArchive(_message.Message):
    __slots__ = ("time_us", "interval_seconds", "log_time", "location", "keep_us", "damage", "damage_us", "gap_start_us", "gap_end_us")
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    INTERVAL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    LOG_TIME_FIELD_NUMBER: _ClassVar[int]
    LOCATION_FIELD_NUMBER: _ClassVar[int]
    KEEP_US_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_US_FIELD_NUMBER: _ClassVar[int]
    GAP_START_US_FIELD_NUMBER: _ClassVar[int]
    GAP_END_US_FIELD_NUMBER: _ClassVar[int]
    time_us: int
    interval_seconds: float
    log_time: int
    location: str
    keep_us: int
    damage: str
    damage_us: int
    gap_start_us: int
    gap_end_us: int
    def __init__(self, time_us: _Optional[int] = ..., interval_seconds: _Optional[float] = ..., log_time: _Optional[int] = ..., location: _Optional[str] = ..., keep_us: _Optional[int] = ..., damage: _Optional[str] = ..., damage_us: _Optional[int] = ..., gap_start_us: _Optional[int] = ..., gap_end_us: _Optional[int] = ...) -> None: ...

class RenewTokens(_message.Message):
    __slots__ = ("renewals",)
    RENEWALS_FIELD_NUMBER: _ClassVar[int]
    renewals: _containers.RepeatedCompositeFieldContainer[TokenRenewal]
    def __init__(self, renewals: _Optional[_Iterable[_Union[TokenRenewal, _Mapping]]] = ...) -> None: ...

class TokenRenewal(_message.Message):
    __slots__ = ("claims", "end")
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    claims: bytes
    end: int
    def __init__(self, claims: _Optional[bytes] = ..., end: _Optional[int] = ...) -> None: ...

class AuthState(_message.Message):
    __slots__ = ("enabled", "token_key", "last_number", "version", "kept_owners", "removed_users")
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    TOKEN_KEY_FIELD_NUMBER: _ClassVar[int]
    LAST_NUMBER_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    KEPT_OWNERS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_USERS_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    token_key: bytes
    last_number: int
    version: int
    kept_owners: _containers.RepeatedScalarFieldContainer[int]
    removed_users: _containers.RepeatedCompositeFieldContainer[User]
    def __init__(self, enabled: _Optional[bool] = ..., token_key: _Optional[bytes] = ..., last_number: _Optional[int] = ..., version: _Optional[int] = ..., kept_owners: _Optional[_Iterable[int]] = ..., removed_users: _Optional[_Iterable[_Union[User, _Mapping]]] = ...) -> None: ...

class Query(_message.Message):
    __slots__ = ("get", "range", "lease", "leases", "validate", "transactions", "reserve", "txn", "members", "users", "history", "time", "changes", "backup_header", "await_job", "await_turn", "consistency", "staleness_ms_max", "asked_at", "any_replica", "origin")
    class Consistency(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        LINEARIZABLE: _ClassVar[Query.Consistency]
        STALE: _ClassVar[Query.Consistency]
        OPTIMISTIC: _ClassVar[Query.Consistency]
    LINEARIZABLE: Query.Consistency
    STALE: Query.Consistency
    OPTIMISTIC: Query.Consistency
    GET_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_FIELD_NUMBER: _ClassVar[int]
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    RESERVE_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    BACKUP_HEADER_FIELD_NUMBER: _ClassVar[int]
    AWAIT_JOB_FIELD_NUMBER: _ClassVar[int]
    AWAIT_TURN_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    STALENESS_MS_MAX_FIELD_NUMBER: _ClassVar[int]
    ASKED_AT_FIELD_NUMBER: _ClassVar[int]
    ANY_REPLICA_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    get: Get
    range: Range
    lease: LeaseQuery
    leases: LeasesQuery
    validate: Validate
    transactions: TransactionsQuery
    reserve: Reserve
    txn: Txn
    members: MembersQuery
    users: UsersQuery
    history: HistoryQuery
    time: TimeQuery
    changes: ChangesQuery
    backup_header: BackupHeaderQuery
    await_job: AwaitJob
    await_turn: AwaitTurn
    consistency: Query.Consistency
    staleness_ms_max: int
    asked_at: int
    any_replica: bool
    origin: str
    def __init__(self, get: _Optional[_Union[Get, _Mapping]] = ..., range: _Optional[_Union[Range, _Mapping]] = ..., lease: _Optional[_Union[LeaseQuery, _Mapping]] = ..., leases: _Optional[_Union[LeasesQuery, _Mapping]] = ..., validate: _Optional[_Union[Validate, _Mapping]] = ..., transactions: _Optional[_Union[TransactionsQuery, _Mapping]] = ..., reserve: _Optional[_Union[Reserve, _Mapping]] = ..., txn: _Optional[_Union[Txn, _Mapping]] = ..., members: _Optional[_Union[MembersQuery, _Mapping]] = ..., users: _Optional[_Union[UsersQuery, _Mapping]] = ..., history: _Optional[_Union[HistoryQuery, _Mapping]] = ..., time: _Optional[_Union[TimeQuery, _Mapping]] = ..., changes: _Optional[_Union[ChangesQuery, _Mapping]] = ..., backup_header: _Optional[_Union[BackupHeaderQuery, _Mapping]] = ..., await_job: _Optional[_Union[AwaitJob, _Mapping]] = ..., await_turn: _Optional[_Union[AwaitTurn, _Mapping]] = ..., consistency: _Optional[_Union[Query.Consistency, str]] = ..., staleness_ms_max: _Optional[int] = ..., asked_at: _Optional[int] = ..., any_replica: _Optional[bool] = ..., origin: _Optional[str] = ...) -> None: ...

class Get(_message.Message):
    __slots__ = ("key", "revision", "rejects_hidden")
    KEY_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    REJECTS_HIDDEN_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    revision: int
    rejects_hidden: bool
    def __init__(self, key: _Optional[bytes] = ..., revision: _Optional[int] = ..., rejects_hidden: _Optional[bool] = ...) -> None: ...

class Range(_message.Message):
    __slots__ = ("key", "range_end", "limit", "revision", "reverse", "keys_only", "count_only", "with_total", "etcd_layout", "includes_compacted", "rejects_hidden", "readable_bounds", "allows_short_page", "ignores_locks")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    COUNT_ONLY_FIELD_NUMBER: _ClassVar[int]
    WITH_TOTAL_FIELD_NUMBER: _ClassVar[int]
    ETCD_LAYOUT_FIELD_NUMBER: _ClassVar[int]
    INCLUDES_COMPACTED_FIELD_NUMBER: _ClassVar[int]
    REJECTS_HIDDEN_FIELD_NUMBER: _ClassVar[int]
    READABLE_BOUNDS_FIELD_NUMBER: _ClassVar[int]
    ALLOWS_SHORT_PAGE_FIELD_NUMBER: _ClassVar[int]
    IGNORES_LOCKS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    limit: int
    revision: int
    reverse: bool
    keys_only: bool
    count_only: bool
    with_total: bool
    etcd_layout: bool
    includes_compacted: bool
    rejects_hidden: bool
    readable_bounds: _containers.RepeatedScalarFieldContainer[bytes]
    allows_short_page: bool
    ignores_locks: bool
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., limit: _Optional[int] = ..., revision: _Optional[int] = ..., reverse: _Optional[bool] = ..., keys_only: _Optional[bool] = ..., count_only: _Optional[bool] = ..., with_total: _Optional[bool] = ..., etcd_layout: _Optional[bool] = ..., includes_compacted: _Optional[bool] = ..., rejects_hidden: _Optional[bool] = ..., readable_bounds: _Optional[_Iterable[bytes]] = ..., allows_short_page: _Optional[bool] = ..., ignores_locks: _Optional[bool] = ...) -> None: ...

class HistoryQuery(_message.Message):
    __slots__ = ("key", "range_end", "limit", "cursor", "after_revision", "keys_only", "transactions_only", "until_revision", "started_until_us")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    AFTER_REVISION_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    TRANSACTIONS_ONLY_FIELD_NUMBER: _ClassVar[int]
    UNTIL_REVISION_FIELD_NUMBER: _ClassVar[int]
    STARTED_UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    limit: int
    cursor: bytes
    after_revision: int
    keys_only: bool
    transactions_only: bool
    until_revision: int
    started_until_us: int
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., limit: _Optional[int] = ..., cursor: _Optional[bytes] = ..., after_revision: _Optional[int] = ..., keys_only: _Optional[bool] = ..., transactions_only: _Optional[bool] = ..., until_revision: _Optional[int] = ..., started_until_us: _Optional[int] = ...) -> None: ...

class TimeQuery(_message.Message):
    __slots__ = ("key", "range_end", "time_us", "now_us")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    NOW_US_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    time_us: int
    now_us: int
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., time_us: _Optional[int] = ..., now_us: _Optional[int] = ...) -> None: ...

class LeaseQuery(_message.Message):
    __slots__ = ("lease", "limit", "key")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    lease: int
    limit: int
    key: bytes
    def __init__(self, lease: _Optional[int] = ..., limit: _Optional[int] = ..., key: _Optional[bytes] = ...) -> None: ...

class LeasesQuery(_message.Message):
    __slots__ = ("owner", "after", "limit")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    owner: int
    after: int
    limit: int
    def __init__(self, owner: _Optional[int] = ..., after: _Optional[int] = ..., limit: _Optional[int] = ...) -> None: ...

class Validate(_message.Message):
    __slots__ = ("part", "revision")
    PART_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    part: TransactionPart
    revision: int
    def __init__(self, part: _Optional[_Union[TransactionPart, _Mapping]] = ..., revision: _Optional[int] = ...) -> None: ...

class Reserve(_message.Message):
    __slots__ = ("ticket", "part", "hold_ms", "activate", "is_renewal", "waited_ms")
    TICKET_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    ACTIVATE_FIELD_NUMBER: _ClassVar[int]
    IS_RENEWAL_FIELD_NUMBER: _ClassVar[int]
    WAITED_MS_FIELD_NUMBER: _ClassVar[int]
    ticket: bytes
    part: TransactionPart
    hold_ms: int
    activate: bool
    is_renewal: bool
    waited_ms: int
    def __init__(self, ticket: _Optional[bytes] = ..., part: _Optional[_Union[TransactionPart, _Mapping]] = ..., hold_ms: _Optional[int] = ..., activate: _Optional[bool] = ..., is_renewal: _Optional[bool] = ..., waited_ms: _Optional[int] = ...) -> None: ...

class TransactionsQuery(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MembersQuery(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class UsersQuery(_message.Message):
    __slots__ = ("only_removed_names",)
    ONLY_REMOVED_NAMES_FIELD_NUMBER: _ClassVar[int]
    only_removed_names: bool
    def __init__(self, only_removed_names: _Optional[bool] = ...) -> None: ...

class BackupHeaderQuery(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ChangesQuery(_message.Message):
    __slots__ = ("after_revision", "until_revision", "cursor", "await_prepared")
    AFTER_REVISION_FIELD_NUMBER: _ClassVar[int]
    UNTIL_REVISION_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    AWAIT_PREPARED_FIELD_NUMBER: _ClassVar[int]
    after_revision: int
    until_revision: int
    cursor: bytes
    await_prepared: bool
    def __init__(self, after_revision: _Optional[int] = ..., until_revision: _Optional[int] = ..., cursor: _Optional[bytes] = ..., await_prepared: _Optional[bool] = ...) -> None: ...

class ChangesResult(_message.Message):
    __slots__ = ("page", "cursor", "revision", "log_time", "now_us", "ttl_renewed_at")
    PAGE_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    LOG_TIME_FIELD_NUMBER: _ClassVar[int]
    NOW_US_FIELD_NUMBER: _ClassVar[int]
    TTL_RENEWED_AT_FIELD_NUMBER: _ClassVar[int]
    page: ChangePage
    cursor: bytes
    revision: int
    log_time: int
    now_us: int
    ttl_renewed_at: int
    def __init__(self, page: _Optional[_Union[ChangePage, _Mapping]] = ..., cursor: _Optional[bytes] = ..., revision: _Optional[int] = ..., log_time: _Optional[int] = ..., now_us: _Optional[int] = ..., ttl_renewed_at: _Optional[int] = ...) -> None: ...

class ChangePage(_message.Message):
    __slots__ = ("changes", "leases")
    class LeasesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: bytes
        def __init__(self, key: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[HistoryEvent]
    leases: _containers.ScalarMap[int, bytes]
    def __init__(self, changes: _Optional[_Iterable[_Union[HistoryEvent, _Mapping]]] = ..., leases: _Optional[_Mapping[int, bytes]] = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("error", "put", "delete", "delete_range", "txn", "increment", "compact", "session_open", "session_close", "get", "range", "members", "done", "lease_grant", "lease_revoke", "lease_keep_alive", "lease", "leases", "decide", "recover", "transactions", "users", "history", "time", "changes", "backup_header", "add_jobs", "claim", "await_job", "freeze", "end_job", "change_jobs", "await_turn")
    ERROR_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    DELETE_RANGE_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    COMPACT_FIELD_NUMBER: _ClassVar[int]
    SESSION_OPEN_FIELD_NUMBER: _ClassVar[int]
    SESSION_CLOSE_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    LEASE_GRANT_FIELD_NUMBER: _ClassVar[int]
    LEASE_REVOKE_FIELD_NUMBER: _ClassVar[int]
    LEASE_KEEP_ALIVE_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    DECIDE_FIELD_NUMBER: _ClassVar[int]
    RECOVER_FIELD_NUMBER: _ClassVar[int]
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    BACKUP_HEADER_FIELD_NUMBER: _ClassVar[int]
    ADD_JOBS_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    AWAIT_JOB_FIELD_NUMBER: _ClassVar[int]
    FREEZE_FIELD_NUMBER: _ClassVar[int]
    END_JOB_FIELD_NUMBER: _ClassVar[int]
    CHANGE_JOBS_FIELD_NUMBER: _ClassVar[int]
    AWAIT_TURN_FIELD_NUMBER: _ClassVar[int]
    error: Error
    put: PutResult
    delete: DeleteResult
    delete_range: DeleteRangeResult
    txn: TxnResult
    increment: IncrementResult
    compact: CompactResult
    session_open: SessionOpenResult
    session_close: SessionCloseResult
    get: GetResult
    range: RangeResult
    members: MembersResult
    done: DoneResult
    lease_grant: LeaseGrantResult
    lease_revoke: LeaseRevokeResult
    lease_keep_alive: LeaseKeepAliveResult
    lease: LeaseResult
    leases: LeasesResult
    decide: DecideResult
    recover: RecoverResult
    transactions: TransactionsResult
    users: UsersResult
    history: HistoryResult
    time: TimeResult
    changes: ChangesResult
    backup_header: bytes
    add_jobs: AddJobsResult
    claim: ClaimResult
    await_job: AwaitJobResult
    freeze: FreezeResult
    end_job: EndJobResult
    change_jobs: ChangeJobsResult
    await_turn: AwaitTurnResult
    def __init__(self, error: _Optional[_Union[Error, _Mapping]] = ..., put: _Optional[_Union[PutResult, _Mapping]] = ..., delete: _Optional[_Union[DeleteResult, _Mapping]] = ..., delete_range: _Optional[_Union[DeleteRangeResult, _Mapping]] = ..., txn: _Optional[_Union[TxnResult, _Mapping]] = ..., increment: _Optional[_Union[IncrementResult, _Mapping]] = ..., compact: _Optional[_Union[CompactResult, _Mapping]] = ..., session_open: _Optional[_Union[SessionOpenResult, _Mapping]] = ..., session_close: _Optional[_Union[SessionCloseResult, _Mapping]] = ..., get: _Optional[_Union[GetResult, _Mapping]] = ..., range: _Optional[_Union[RangeResult, _Mapping]] = ..., members: _Optional[_Union[MembersResult, _Mapping]] = ..., done: _Optional[_Union[DoneResult, _Mapping]] = ..., lease_grant: _Optional[_Union[LeaseGrantResult, _Mapping]] = ..., lease_revoke: _Optional[_Union[LeaseRevokeResult, _Mapping]] = ..., lease_keep_alive: _Optional[_Union[LeaseKeepAliveResult, _Mapping]] = ..., lease: _Optional[_Union[LeaseResult, _Mapping]] = ..., leases: _Optional[_Union[LeasesResult, _Mapping]] = ..., decide: _Optional[_Union[DecideResult, _Mapping]] = ..., recover: _Optional[_Union[RecoverResult, _Mapping]] = ..., transactions: _Optional[_Union[TransactionsResult, _Mapping]] = ..., users: _Optional[_Union[UsersResult, _Mapping]] = ..., history: _Optional[_Union[HistoryResult, _Mapping]] = ..., time: _Optional[_Union[TimeResult, _Mapping]] = ..., changes: _Optional[_Union[ChangesResult, _Mapping]] = ..., backup_header: _Optional[bytes] = ..., add_jobs: _Optional[_Union[AddJobsResult, _Mapping]] = ..., claim: _Optional[_Union[ClaimResult, _Mapping]] = ..., await_job: _Optional[_Union[AwaitJobResult, _Mapping]] = ..., freeze: _Optional[_Union[FreezeResult, _Mapping]] = ..., end_job: _Optional[_Union[EndJobResult, _Mapping]] = ..., change_jobs: _Optional[_Union[ChangeJobsResult, _Mapping]] = ..., await_turn: _Optional[_Union[AwaitTurnResult, _Mapping]] = ...) -> None: ...

class PutResult(_message.Message):
    __slots__ = ("revision", "previous", "key")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    revision: int
    previous: Item
    key: bytes
    def __init__(self, revision: _Optional[int] = ..., previous: _Optional[_Union[Item, _Mapping]] = ..., key: _Optional[bytes] = ...) -> None: ...

class DeleteResult(_message.Message):
    __slots__ = ("revision", "deleted", "previous")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    revision: int
    deleted: bool
    previous: Item
    def __init__(self, revision: _Optional[int] = ..., deleted: _Optional[bool] = ..., previous: _Optional[_Union[Item, _Mapping]] = ...) -> None: ...

class DeleteRangeResult(_message.Message):
    __slots__ = ("revision", "deleted", "previous", "next_key")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    NEXT_KEY_FIELD_NUMBER: _ClassVar[int]
    revision: int
    deleted: int
    previous: _containers.RepeatedCompositeFieldContainer[Item]
    next_key: bytes
    def __init__(self, revision: _Optional[int] = ..., deleted: _Optional[int] = ..., previous: _Optional[_Iterable[_Union[Item, _Mapping]]] = ..., next_key: _Optional[bytes] = ...) -> None: ...

class IncrementResult(_message.Message):
    __slots__ = ("revision", "value")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    revision: int
    value: int
    def __init__(self, revision: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...

class TxnResult(_message.Message):
    __slots__ = ("revision", "succeeded", "results")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    revision: int
    succeeded: bool
    results: _containers.RepeatedCompositeFieldContainer[Result]
    def __init__(self, revision: _Optional[int] = ..., succeeded: _Optional[bool] = ..., results: _Optional[_Iterable[_Union[Result, _Mapping]]] = ...) -> None: ...

class CompactResult(_message.Message):
    __slots__ = ("revision", "compacted_revision")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_REVISION_FIELD_NUMBER: _ClassVar[int]
    revision: int
    compacted_revision: int
    def __init__(self, revision: _Optional[int] = ..., compacted_revision: _Optional[int] = ...) -> None: ...

class SessionOpenResult(_message.Message):
    __slots__ = ("session", "idle_ms", "window")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    IDLE_MS_FIELD_NUMBER: _ClassVar[int]
    WINDOW_FIELD_NUMBER: _ClassVar[int]
    session: int
    idle_ms: int
    window: int
    def __init__(self, session: _Optional[int] = ..., idle_ms: _Optional[int] = ..., window: _Optional[int] = ...) -> None: ...

class SessionCloseResult(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DoneResult(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LeaseGrantResult(_message.Message):
    __slots__ = ("lease", "ttl_ms")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    lease: int
    ttl_ms: int
    def __init__(self, lease: _Optional[int] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class LeaseRevokeResult(_message.Message):
    __slots__ = ("revision", "deleted", "ending")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    ENDING_FIELD_NUMBER: _ClassVar[int]
    revision: int
    deleted: int
    ending: bool
    def __init__(self, revision: _Optional[int] = ..., deleted: _Optional[int] = ..., ending: _Optional[bool] = ...) -> None: ...

class LeaseKeepAliveResult(_message.Message):
    __slots__ = ("ttl_ms",)
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, ttl_ms: _Optional[_Iterable[int]] = ...) -> None: ...

class LeaseInfo(_message.Message):
    __slots__ = ("lease", "ttl_ms", "remaining_ms", "keys", "ending", "private")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    REMAINING_MS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    ENDING_FIELD_NUMBER: _ClassVar[int]
    PRIVATE_FIELD_NUMBER: _ClassVar[int]
    lease: int
    ttl_ms: int
    remaining_ms: int
    keys: int
    ending: bool
    private: bool
    def __init__(self, lease: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., remaining_ms: _Optional[int] = ..., keys: _Optional[int] = ..., ending: _Optional[bool] = ..., private: _Optional[bool] = ...) -> None: ...

class LeaseResult(_message.Message):
    __slots__ = ("lease", "keys", "next_key")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    NEXT_KEY_FIELD_NUMBER: _ClassVar[int]
    lease: LeaseInfo
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    next_key: bytes
    def __init__(self, lease: _Optional[_Union[LeaseInfo, _Mapping]] = ..., keys: _Optional[_Iterable[bytes]] = ..., next_key: _Optional[bytes] = ...) -> None: ...

class LeasesResult(_message.Message):
    __slots__ = ("leases", "more", "owned_keys")
    LEASES_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    OWNED_KEYS_FIELD_NUMBER: _ClassVar[int]
    leases: _containers.RepeatedCompositeFieldContainer[LeaseInfo]
    more: bool
    owned_keys: int
    def __init__(self, leases: _Optional[_Iterable[_Union[LeaseInfo, _Mapping]]] = ..., more: _Optional[bool] = ..., owned_keys: _Optional[int] = ...) -> None: ...

class DecideResult(_message.Message):
    __slots__ = ("outcome", "revision")
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    outcome: TransactionOutcome
    revision: int
    def __init__(self, outcome: _Optional[_Union[TransactionOutcome, str]] = ..., revision: _Optional[int] = ...) -> None: ...

class RecoverResult(_message.Message):
    __slots__ = ("outcome",)
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    outcome: TransactionOutcome
    def __init__(self, outcome: _Optional[_Union[TransactionOutcome, str]] = ...) -> None: ...

class TransactionInfo(_message.Message):
    __slots__ = ("transaction", "outcome", "age_ms", "locks", "participants")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    LOCKS_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionId
    outcome: TransactionOutcome
    age_ms: int
    locks: int
    participants: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, transaction: _Optional[_Union[TransactionId, _Mapping]] = ..., outcome: _Optional[_Union[TransactionOutcome, str]] = ..., age_ms: _Optional[int] = ..., locks: _Optional[int] = ..., participants: _Optional[_Iterable[int]] = ...) -> None: ...

class TransactionsResult(_message.Message):
    __slots__ = ("transactions",)
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    transactions: _containers.RepeatedCompositeFieldContainer[TransactionInfo]
    def __init__(self, transactions: _Optional[_Iterable[_Union[TransactionInfo, _Mapping]]] = ...) -> None: ...

class GetResult(_message.Message):
    __slots__ = ("revision", "item")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ITEM_FIELD_NUMBER: _ClassVar[int]
    revision: int
    item: Item
    def __init__(self, revision: _Optional[int] = ..., item: _Optional[_Union[Item, _Mapping]] = ...) -> None: ...

class RangeResult(_message.Message):
    __slots__ = ("revision", "items", "count", "next_key", "total", "etcd_items")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    NEXT_KEY_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    ETCD_ITEMS_FIELD_NUMBER: _ClassVar[int]
    revision: int
    items: _containers.RepeatedCompositeFieldContainer[Item]
    count: int
    next_key: bytes
    total: int
    etcd_items: EtcdItems
    def __init__(self, revision: _Optional[int] = ..., items: _Optional[_Iterable[_Union[Item, _Mapping]]] = ..., count: _Optional[int] = ..., next_key: _Optional[bytes] = ..., total: _Optional[int] = ..., etcd_items: _Optional[_Union[EtcdItems, _Mapping]] = ...) -> None: ...

class HistoryEvent(_message.Message):
    __slots__ = ("item", "time_us", "author", "leases", "log_time")
    ITEM_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    AUTHOR_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    LOG_TIME_FIELD_NUMBER: _ClassVar[int]
    item: Item
    time_us: int
    author: Author
    leases: EventLeases
    log_time: int
    def __init__(self, item: _Optional[_Union[Item, _Mapping]] = ..., time_us: _Optional[int] = ..., author: _Optional[_Union[Author, _Mapping]] = ..., leases: _Optional[_Union[EventLeases, _Mapping]] = ..., log_time: _Optional[int] = ...) -> None: ...

class HistoryResult(_message.Message):
    __slots__ = ("changes", "cursor", "compacted_revision", "log_time", "ttl_ms_min")
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_REVISION_FIELD_NUMBER: _ClassVar[int]
    LOG_TIME_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_MIN_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[HistoryEvent]
    cursor: bytes
    compacted_revision: int
    log_time: int
    ttl_ms_min: int
    def __init__(self, changes: _Optional[_Iterable[_Union[HistoryEvent, _Mapping]]] = ..., cursor: _Optional[bytes] = ..., compacted_revision: _Optional[int] = ..., log_time: _Optional[int] = ..., ttl_ms_min: _Optional[int] = ...) -> None: ...

class TimeResult(_message.Message):
    __slots__ = ("revision", "now_us", "oldest_us", "misdated_revision", "undated_revision", "earliest_revision", "latest_revision")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    NOW_US_FIELD_NUMBER: _ClassVar[int]
    OLDEST_US_FIELD_NUMBER: _ClassVar[int]
    MISDATED_REVISION_FIELD_NUMBER: _ClassVar[int]
    UNDATED_REVISION_FIELD_NUMBER: _ClassVar[int]
    EARLIEST_REVISION_FIELD_NUMBER: _ClassVar[int]
    LATEST_REVISION_FIELD_NUMBER: _ClassVar[int]
    revision: int
    now_us: int
    oldest_us: int
    misdated_revision: int
    undated_revision: int
    earliest_revision: int
    latest_revision: int
    def __init__(self, revision: _Optional[int] = ..., now_us: _Optional[int] = ..., oldest_us: _Optional[int] = ..., misdated_revision: _Optional[int] = ..., undated_revision: _Optional[int] = ..., earliest_revision: _Optional[int] = ..., latest_revision: _Optional[int] = ...) -> None: ...

class EtcdItems(_message.Message):
    __slots__ = ("kvs",)
    KVS_FIELD_NUMBER: _ClassVar[int]
    kvs: _containers.RepeatedCompositeFieldContainer[EtcdItem]
    def __init__(self, kvs: _Optional[_Iterable[_Union[EtcdItem, _Mapping]]] = ...) -> None: ...

class EtcdItem(_message.Message):
    __slots__ = ("key", "create_revision", "mod_revision", "version", "value", "lease")
    KEY_FIELD_NUMBER: _ClassVar[int]
    CREATE_REVISION_FIELD_NUMBER: _ClassVar[int]
    MOD_REVISION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    create_revision: int
    mod_revision: int
    version: int
    value: bytes
    lease: int
    def __init__(self, key: _Optional[bytes] = ..., create_revision: _Optional[int] = ..., mod_revision: _Optional[int] = ..., version: _Optional[int] = ..., value: _Optional[bytes] = ..., lease: _Optional[int] = ...) -> None: ...

class MembersResult(_message.Message):
    __slots__ = ("members", "level", "expected", "placements", "reports", "replicas")
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    PLACEMENTS_FIELD_NUMBER: _ClassVar[int]
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[MemberInfo]
    level: int
    expected: _containers.RepeatedCompositeFieldContainer[ExpectedMember]
    placements: _containers.RepeatedCompositeFieldContainer[Placement]
    reports: _containers.RepeatedCompositeFieldContainer[GroupReport]
    replicas: int
    def __init__(self, members: _Optional[_Iterable[_Union[MemberInfo, _Mapping]]] = ..., level: _Optional[int] = ..., expected: _Optional[_Iterable[_Union[ExpectedMember, _Mapping]]] = ..., placements: _Optional[_Iterable[_Union[Placement, _Mapping]]] = ..., reports: _Optional[_Iterable[_Union[GroupReport, _Mapping]]] = ..., replicas: _Optional[int] = ...) -> None: ...

class UsersResult(_message.Message):
    __slots__ = ("enabled", "users", "roles", "revoked_certificates", "removed_names")
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    REVOKED_CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    REMOVED_NAMES_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    users: _containers.RepeatedCompositeFieldContainer[User]
    roles: _containers.RepeatedCompositeFieldContainer[Role]
    revoked_certificates: _containers.RepeatedCompositeFieldContainer[RevokedCertificate]
    removed_names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, enabled: _Optional[bool] = ..., users: _Optional[_Iterable[_Union[User, _Mapping]]] = ..., roles: _Optional[_Iterable[_Union[Role, _Mapping]]] = ..., revoked_certificates: _Optional[_Iterable[_Union[RevokedCertificate, _Mapping]]] = ..., removed_names: _Optional[_Iterable[str]] = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("code", "message", "leader", "oldest_revision", "retry_after_ms", "log_time", "has_yielded", "rule", "fence")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    OLDEST_REVISION_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    LOG_TIME_FIELD_NUMBER: _ClassVar[int]
    HAS_YIELDED_FIELD_NUMBER: _ClassVar[int]
    RULE_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    code: ErrorCode
    message: str
    leader: str
    oldest_revision: int
    retry_after_ms: int
    log_time: int
    has_yielded: bool
    rule: str
    fence: Fence
    def __init__(self, code: _Optional[_Union[ErrorCode, str]] = ..., message: _Optional[str] = ..., leader: _Optional[str] = ..., oldest_revision: _Optional[int] = ..., retry_after_ms: _Optional[int] = ..., log_time: _Optional[int] = ..., has_yielded: _Optional[bool] = ..., rule: _Optional[str] = ..., fence: _Optional[_Union[Fence, _Mapping]] = ...) -> None: ...
