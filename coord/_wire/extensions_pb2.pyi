from coord._wire import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class StatusExtension(_message.Message):
    __slots__ = ("coord_version", "peer_certificate_expiry", "disk_full", "founds_alone")
    COORD_VERSION_FIELD_NUMBER: _ClassVar[int]
    PEER_CERTIFICATE_EXPIRY_FIELD_NUMBER: _ClassVar[int]
    DISK_FULL_FIELD_NUMBER: _ClassVar[int]
    FOUNDS_ALONE_FIELD_NUMBER: _ClassVar[int]
    coord_version: str
    peer_certificate_expiry: int
    disk_full: bool
    founds_alone: bool
    def __init__(self, coord_version: _Optional[str] = ..., peer_certificate_expiry: _Optional[int] = ..., disk_full: _Optional[bool] = ..., founds_alone: _Optional[bool] = ...) -> None: ...

class TimesRequest(_message.Message):
    __slots__ = ("first_revision", "last_revision")
    FIRST_REVISION_FIELD_NUMBER: _ClassVar[int]
    LAST_REVISION_FIELD_NUMBER: _ClassVar[int]
    first_revision: int
    last_revision: int
    def __init__(self, first_revision: _Optional[int] = ..., last_revision: _Optional[int] = ...) -> None: ...

class TimesResponse(_message.Message):
    __slots__ = ("header", "enabled", "revisions", "times", "causes", "more")
    class Cause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        NONE: _ClassVar[TimesResponse.Cause]
        EXPIRED: _ClassVar[TimesResponse.Cause]
        REVOKED: _ClassVar[TimesResponse.Cause]
    NONE: TimesResponse.Cause
    EXPIRED: TimesResponse.Cause
    REVOKED: TimesResponse.Cause
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    REVISIONS_FIELD_NUMBER: _ClassVar[int]
    TIMES_FIELD_NUMBER: _ClassVar[int]
    CAUSES_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    enabled: bool
    revisions: _containers.RepeatedScalarFieldContainer[int]
    times: _containers.RepeatedScalarFieldContainer[float]
    causes: _containers.RepeatedScalarFieldContainer[TimesResponse.Cause]
    more: bool
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., enabled: _Optional[bool] = ..., revisions: _Optional[_Iterable[int]] = ..., times: _Optional[_Iterable[float]] = ..., causes: _Optional[_Iterable[_Union[TimesResponse.Cause, str]]] = ..., more: _Optional[bool] = ...) -> None: ...
