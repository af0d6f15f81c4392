from coord._wire import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Entry(_message.Message):
    __slots__ = ("term", "index", "kind", "data")
    TERM_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    term: int
    index: int
    kind: int
    data: bytes
    def __init__(self, term: _Optional[int] = ..., index: _Optional[int] = ..., kind: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class Conf(_message.Message):
    __slots__ = ("voters", "learners")
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    voters: _containers.RepeatedScalarFieldContainer[int]
    learners: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, voters: _Optional[_Iterable[int]] = ..., learners: _Optional[_Iterable[int]] = ...) -> None: ...

class Mark(_message.Message):
    __slots__ = ("index", "term", "conf")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    CONF_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    conf: Conf
    def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., conf: _Optional[_Union[Conf, _Mapping]] = ...) -> None: ...

class Message(_message.Message):
    __slots__ = ("kind", "to", "sender", "term", "log_term", "index", "commit", "reject", "hint", "entries", "snapshot", "context")
    KIND_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LOG_TERM_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    REJECT_FIELD_NUMBER: _ClassVar[int]
    HINT_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    kind: int
    to: int
    sender: int
    term: int
    log_term: int
    index: int
    commit: int
    reject: bool
    hint: int
    entries: _containers.RepeatedCompositeFieldContainer[Entry]
    snapshot: Mark
    context: bytes
    def __init__(self, kind: _Optional[int] = ..., to: _Optional[int] = ..., sender: _Optional[int] = ..., term: _Optional[int] = ..., log_term: _Optional[int] = ..., index: _Optional[int] = ..., commit: _Optional[int] = ..., reject: _Optional[bool] = ..., hint: _Optional[int] = ..., entries: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ..., snapshot: _Optional[_Union[Mark, _Mapping]] = ..., context: _Optional[bytes] = ...) -> None: ...

class StateRequest(_message.Message):
    __slots__ = ("snapshot", "parts", "checksum")
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    snapshot: bytes
    parts: int
    checksum: int
    def __init__(self, snapshot: _Optional[bytes] = ..., parts: _Optional[int] = ..., checksum: _Optional[int] = ...) -> None: ...

class StateResponse(_message.Message):
    __slots__ = ("bucket", "keys", "values", "index", "term", "snapshot", "number", "checksum", "total")
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    bucket: str
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    values: _containers.RepeatedScalarFieldContainer[bytes]
    index: int
    term: int
    snapshot: bytes
    number: int
    checksum: int
    total: int
    def __init__(self, bucket: _Optional[str] = ..., keys: _Optional[_Iterable[bytes]] = ..., values: _Optional[_Iterable[bytes]] = ..., index: _Optional[int] = ..., term: _Optional[int] = ..., snapshot: _Optional[bytes] = ..., number: _Optional[int] = ..., checksum: _Optional[int] = ..., total: _Optional[int] = ...) -> None: ...

class RenewRequest(_message.Message):
    __slots__ = ("leases",)
    LEASES_FIELD_NUMBER: _ClassVar[int]
    leases: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, leases: _Optional[_Iterable[int]] = ...) -> None: ...

class RenewResponse(_message.Message):
    __slots__ = ("ttls",)
    TTLS_FIELD_NUMBER: _ClassVar[int]
    ttls: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, ttls: _Optional[_Iterable[int]] = ...) -> None: ...

class DiskFullRequest(_message.Message):
    __slots__ = ("suspended",)
    SUSPENDED_FIELD_NUMBER: _ClassVar[int]
    suspended: bool
    def __init__(self, suspended: _Optional[bool] = ...) -> None: ...

class DiskFullResponse(_message.Message):
    __slots__ = ("healthy",)
    HEALTHY_FIELD_NUMBER: _ClassVar[int]
    healthy: bool
    def __init__(self, healthy: _Optional[bool] = ...) -> None: ...

class MembersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MembersResponse(_message.Message):
    __slots__ = ("cluster_id", "members", "founding", "leader", "seen", "newcomer")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    FOUNDING_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    NEWCOMER_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    members: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    founding: Founding
    leader: int
    seen: _containers.RepeatedScalarFieldContainer[int]
    newcomer: Newcomer
    def __init__(self, cluster_id: _Optional[int] = ..., members: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping]]] = ..., founding: _Optional[_Union[Founding, _Mapping]] = ..., leader: _Optional[int] = ..., seen: _Optional[_Iterable[int]] = ..., newcomer: _Optional[_Union[Newcomer, _Mapping]] = ...) -> None: ...

class Founding(_message.Message):
    __slots__ = ("token", "members", "digest", "revision")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    token: str
    members: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    digest: bytes
    revision: int
    def __init__(self, token: _Optional[str] = ..., members: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping]]] = ..., digest: _Optional[bytes] = ..., revision: _Optional[int] = ...) -> None: ...

class Newcomer(_message.Message):
    __slots__ = ("member", "digest", "min_revision", "founding", "alone", "token", "founders", "join", "lost")
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    MIN_REVISION_FIELD_NUMBER: _ClassVar[int]
    FOUNDING_FIELD_NUMBER: _ClassVar[int]
    ALONE_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    FOUNDERS_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    member: _rpc_pb2.Member
    digest: bytes
    min_revision: int
    founding: Founding
    alone: bool
    token: str
    founders: _containers.RepeatedScalarFieldContainer[str]
    join: bool
    lost: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, member: _Optional[_Union[_rpc_pb2.Member, _Mapping]] = ..., digest: _Optional[bytes] = ..., min_revision: _Optional[int] = ..., founding: _Optional[_Union[Founding, _Mapping]] = ..., alone: _Optional[bool] = ..., token: _Optional[str] = ..., founders: _Optional[_Iterable[str]] = ..., join: _Optional[bool] = ..., lost: _Optional[_Iterable[int]] = ...) -> None: ...

class HashRequest(_message.Message):
    __slots__ = ("revision", "index")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    revision: int
    index: int
    def __init__(self, revision: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...
