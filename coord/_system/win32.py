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
_kernel32.CreateFileW.restype = _kernel32.CreateJobObjectW.restype = ctypes.c_ssize_t


def _check(succeeded: int, path: object = None) -> None:
    if not succeeded:
        error = ctypes.WinError(ctypes.get_last_error())
        error.filename = path
        raise error


# --- Access control

_CURRENT_PROCESS_TOKEN = c_void_p(-4)
_TOKEN_USER = 1
_OWNER_AND_DACL = 0x1 | 0x4
_PRIVILEGED = ("S-1-5-18", "S-1-5-32-544", "S-1-3-0", "S-1-3-4")
"""SYSTEM and Administrators (the equivalent of root), and the two placeholders for a file's owner."""


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("length", wintypes.DWORD), ("descriptor", c_void_p), ("inherit", wintypes.BOOL))


def _take_string(text: wintypes.LPWSTR) -> str:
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
    buffer, size = ctypes.create_string_buffer(256), wintypes.DWORD()
    _check(_advapi32.GetTokenInformation(_CURRENT_PROCESS_TOKEN, _TOKEN_USER, buffer, len(buffer), byref(size)))
    return _sid_string(c_void_p.from_buffer(buffer))


@functools.cache
def _private_attributes() -> _SecurityAttributes:
    """Full access for this user, none for others, and nothing inherited from the parent directory."""
    descriptor, sddl = c_void_p(), f"D:P(A;OICI;FA;;;{_current_user()})"
    _check(_advapi32.ConvertStringSecurityDescriptorToSecurityDescriptorW(sddl, 1, byref(descriptor), None))
    return _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False)


def is_private(path: str) -> bool:
    """Whether the file belongs to this user and grants nothing to other unprivileged users."""
    descriptor, size, text = ctypes.create_string_buffer(1 << 16), wintypes.DWORD(), wintypes.LPWSTR()
    _check(_advapi32.GetFileSecurityW(path, _OWNER_AND_DACL, descriptor, len(descriptor), byref(size)), path)
    to_sddl = _advapi32.ConvertSecurityDescriptorToStringSecurityDescriptorW
    _check(to_sddl(descriptor, 1, _OWNER_AND_DACL, byref(text), None))
    # O:owner D:flags(type;flags;rights;object;inherited object;trustee)...
    found = re.fullmatch(r"O:(.+?)D:[PAIR]*(\(.+\))", _take_string(text))
    if found is None:
        return False  # without an ACL, as on FAT, everyone has access
    entries = [entry.split(";") for entry in found[2][1:-1].split(")(")]
    trustees = [found[1], *(entry[5] for entry in entries if entry[0] != "D")]
    return all(_expand_alias(each) in (_current_user(), *_PRIVILEGED) for each in trustees)


def make_private_directory(path: str) -> None:
    """Like ``os.mkdir(path, 0o700)``. Before Python 3.12.4, the mode is ignored on Windows."""
    _check(_kernel32.CreateDirectoryW(path, byref(_private_attributes())), path)


# --- Files

_READ_WRITE = wintypes.DWORD(0xC0000000)
_SHARE_READ_WRITE_DELETE = 0x7
_DISPOSITIONS = {os.O_CREAT | os.O_EXCL: 1, os.O_CREAT | os.O_TRUNC: 2, 0: 3, os.O_CREAT: 4}
_NORMAL_FILE = 0x80


def open_file(path: str, flags: int) -> int:
    """Like `os.open`, but a new file is private, and the file can be renamed or deleted while it is open."""
    attributes = byref(_private_attributes())
    handle = _kernel32.CreateFileW(
        path, _READ_WRITE, _SHARE_READ_WRITE_DELETE, attributes, _DISPOSITIONS[flags], _NORMAL_FILE, None
    )
    _check(handle != -1, path)
    return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)


# --- Jobs

CREATE_SUSPENDED = 0x4

_ACCOUNTING, _EXTENDED_LIMITS = 1, 9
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
        found = _Accounting()
        _check(_kernel32.QueryInformationJobObject(self._handle, _ACCOUNTING, byref(found), ctypes.sizeof(found), None))
        return not found.active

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
