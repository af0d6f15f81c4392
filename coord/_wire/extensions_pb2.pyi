from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class StatusExtension(_message.Message):
    __slots__ = ("coord_version", "peer_certificate_expiry", "disk_full")
    COORD_VERSION_FIELD_NUMBER: _ClassVar[int]
    PEER_CERTIFICATE_EXPIRY_FIELD_NUMBER: _ClassVar[int]
    DISK_FULL_FIELD_NUMBER: _ClassVar[int]
    coord_version: str
    peer_certificate_expiry: int
    disk_full: bool
    def __init__(self, coord_version: _Optional[str] = ..., peer_certificate_expiry: _Optional[int] = ..., disk_full: bool = ...) -> None: ...
