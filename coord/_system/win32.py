"""The parts of the Windows API that the standard library lacks: access control lists, share modes and job objects."""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import ctypes
import functools
import msvcrt
import os
import re
from ctypes import byref, c_void_p, wintypes
from typing import Any

_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
_advapi32 = ctypes.WinDLL("advapi32", use_last_error=True)
_ntdll = ctypes.WinDLL("ntdll")
_kernel32.CreateFileW.restype = ctypes.c_ssize_t
_kernel32.CreateJobObjectW.restype = ctypes.c_ssize_t


def _check(succeeded: int, path: object = None) -> None:
    """Raise the thread's last Windows error if a call has failed."""
    if not succeeded:
        error = ctypes.WinError(ctypes.get_last_error())
        error.filename = path
        raise error


# --- Access control

_CURRENT_PROCESS_TOKEN = c_void_p(-4)
_TOKEN_USER = 1
_OWNER_AND_DACL = 0x1 | 0x4
_SDDL_REVISION = 1
_PRIVILEGED = ("S-1-5-18", "S-1-5-32-544", "S-1-3-0", "S-1-3-4")
"""SYSTEM and Administrators (the equivalent of root), and the two placeholders for a file's owner."""


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("length", wintypes.DWORD), ("descriptor", c_void_p), ("inherit", wintypes.BOOL))


def _take_string(text: wintypes.LPWSTR) -> str:
    """Return a string that Windows has allocated, and free it."""
    value = text.value or ""
    _kernel32.LocalFree(text)
    return value


def _sid_string(sid: c_void_p) -> str:
    text = wintypes.LPWSTR()
    _check(_advapi32.ConvertSidToStringSidW(sid, byref(text)))
    return _take_string(text)


def _expand_alias(trustee: str) -> str:
    """Return the SID for an abbreviation such as ``BA``."""
    sid = c_void_p()
    _check(_advapi32.ConvertStringSidToSidW(trustee, byref(sid)))
    try:
        return _sid_string(sid)
    finally:
        _kernel32.LocalFree(sid)


@functools.cache
def _current_user() -> str:
    """Return the SID of the user that runs this process."""
    buffer = ctypes.create_string_buffer(256)
    size = wintypes.DWORD()
    _check(_advapi32.GetTokenInformation(_CURRENT_PROCESS_TOKEN, _TOKEN_USER, buffer, len(buffer), byref(size)))
    return _sid_string(c_void_p.from_buffer(buffer))


@functools.cache
def _private_attributes() -> _SecurityAttributes:
    """Full access for this user, none for others, and nothing inherited from the parent directory."""
    sddl = f"D:P(A;OICI;FA;;;{_current_user()})"
    descriptor = c_void_p()
    from_sddl = _advapi32.ConvertStringSecurityDescriptorToSecurityDescriptorW
    _check(from_sddl(sddl, _SDDL_REVISION, byref(descriptor), None))
    return _SecurityAttributes(length=ctypes.sizeof(_SecurityAttributes), descriptor=descriptor, inherit=False)


def is_private(path: str) -> bool:
    """Whether the file belongs to this user and grants nothing to other unprivileged users."""
    descriptor = ctypes.create_string_buffer(1 << 16)
    size = wintypes.DWORD()
    _check(_advapi32.GetFileSecurityW(path, _OWNER_AND_DACL, descriptor, len(descriptor), byref(size)), path)

    # As text, it has the form O:owner D:flags(type;flags;rights;object;inherited object;trustee)...
    text = wintypes.LPWSTR()
    to_sddl = _advapi32.ConvertSecurityDescriptorToStringSecurityDescriptorW
    _check(to_sddl(descriptor, _SDDL_REVISION, _OWNER_AND_DACL, byref(text), None))
    match = re.fullmatch(r"O:(.+?)D:[PAIR]*\((.+)\)", _take_string(text))
    if match is None:
        return False  # without an ACL, as on FAT, everyone has access
    owner, entries = match.groups()

    # An entry of type "D" denies access. Any other may grant it.
    trustees = [owner]
    for entry in entries.split(")("):
        entry_type, _, _, _, _, trustee, *_ = entry.split(";")
        if entry_type != "D":
            trustees.append(trustee)
    return all(_expand_alias(trustee) in (_current_user(), *_PRIVILEGED) for trustee in trustees)


# --- Files

_READ_WRITE = wintypes.DWORD(0xC0000000)
_SHARE_READ_WRITE_DELETE = 0x7
_DISPOSITIONS = {
    os.O_CREAT | os.O_EXCL: 1,  # CREATE_NEW
    os.O_CREAT | os.O_TRUNC: 2,  # CREATE_ALWAYS
    0: 3,  # OPEN_EXISTING
    os.O_CREAT: 4,  # OPEN_ALWAYS
}
_INVALID_HANDLE = -1
_NORMAL_FILE = 0x80


def open_file(path: str, flags: int) -> int:
    """Like `os.open`, but a new file is private, and the file can be renamed or deleted while it is open."""
    attributes = byref(_private_attributes())
    handle = _kernel32.CreateFileW(
        path, _READ_WRITE, _SHARE_READ_WRITE_DELETE, attributes, _DISPOSITIONS[flags], _NORMAL_FILE, None
    )
    _check(handle != _INVALID_HANDLE, path)
    return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)


def is_console(descriptor: int) -> bool:
    """Return whether a file descriptor refers to a console."""
    handle = c_void_p(msvcrt.get_osfhandle(descriptor))
    return bool(_kernel32.GetConsoleMode(handle, byref(wintypes.DWORD())))


# --- Jobs

CREATE_SUSPENDED = 0x4

_ACCOUNTING = 1
_EXTENDED_LIMITS = 9
_KILL_ON_JOB_CLOSE = 0x2000


class _ExtendedLimits(ctypes.Structure):
    _fields_ = (
        ("time_limits", ctypes.c_int64 * 2),
        ("flags", wintypes.DWORD),
        ("working_set", ctypes.c_size_t * 2),
        ("process_limit", wintypes.DWORD),
        ("affinity", ctypes.c_size_t),
        ("scheduling", wintypes.DWORD * 2),
        ("io_counters", ctypes.c_uint64 * 6),
        ("memory", ctypes.c_size_t * 4),
    )


class _Accounting(ctypes.Structure):
    _fields_ = (
        ("times", ctypes.c_int64 * 4),
        ("totals", wintypes.DWORD * 2),
        ("active", wintypes.DWORD),
        ("terminated", wintypes.DWORD),
    )


class Job:
    """A process and all its descendants. Windows kills them if this process exits before calling `release`."""

    def __init__(self, suspended: Any) -> None:
        """Adopt a `subprocess.Popen` that was started with `CREATE_SUSPENDED`, and resume it."""
        process = c_void_p(int(suspended._handle))
        self._handle = c_void_p(_kernel32.CreateJobObjectW(None, None))

        try:
            self._set_flags(_KILL_ON_JOB_CLOSE)
            _check(_kernel32.AssignProcessToJobObject(self._handle, process))
        except OSError:
            suspended.kill()
            raise

        _ntdll.NtResumeProcess(process)

    @property
    def empty(self) -> bool:
        """Whether all processes have exited."""
        accounting = _Accounting()
        size = ctypes.sizeof(accounting)
        _check(_kernel32.QueryInformationJobObject(self._handle, _ACCOUNTING, byref(accounting), size, None))
        return not accounting.active

    def kill(self, code: int) -> None:
        """Terminate all processes with this exit code."""
        _check(_kernel32.TerminateJobObject(self._handle, code))

    def release(self) -> None:
        """Let the remaining processes outlive this process."""
        self._set_flags(0)
        _kernel32.CloseHandle(self._handle)

    def _set_flags(self, flags: int) -> None:
        limits = _ExtendedLimits(flags=flags)
        _check(_kernel32.SetInformationJobObject(self._handle, _EXTENDED_LIMITS, byref(limits), ctypes.sizeof(limits)))
