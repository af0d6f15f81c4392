"""The settings that an added member takes over from the others, and the files that those settings name.

The new member never gets ``force-new-cluster``, with which it would start a separate cluster. If it shares a host with
another member, it does not get ``wal-dir`` either, because both would write their logs into that directory.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any, Final

from coord.server.config.flag_table import EXPERIMENTAL

_NEVER_COPIED: Final = re.compile(
    r"name|data-dir|.*-urls|initial-cluster|force-new-cluster|(peer-)?(client-)?(cert|key)-file"
)
_OWN_FILES: Final = ("tls.crt", "tls.key")
_TOKEN_KEY: Final = re.compile(r",(?:priv|pub)-key=([^,]+)")

type Key = tuple[str, ...]
"""The name of a setting, preceded by its section if it has one."""


def flatten(settings: dict[str, Any]) -> dict[Key, Any]:
    """Return the settings that have a value, by section and name, in the order of the file."""
    flat: dict[Key, Any] = {}
    for name, value in settings.items():
        if isinstance(value, dict):
            for inner_name, inner_value in value.items():
                flat[(str(name), str(inner_name))] = inner_value
        else:
            flat[(str(name),)] = value

    return {key: value for key, value in flat.items() if value is not None}


@dataclass(frozen=True, slots=True)
class MemberFiles:
    """A member's subfolder, and the content of its server.yaml."""

    folder: Path
    settings: dict[str, Any]

    @property
    def on_host(self) -> PurePosixPath:
        """The directory that the subfolder is copied to."""
        return PurePosixPath(self.settings["peer-transport-security"]["key-file"]).parent

    def name_of(self, path: str) -> str | None:
        """Convert a path on the host to a name in the subfolder. Return None if it lies elsewhere."""
        file = PurePosixPath(path)
        if not file.is_relative_to(self.on_host) or ".." in file.parts:
            return None
        return str(file.relative_to(self.on_host))

    def read(self, name: str) -> bytes | None:
        """Return the content of a file in the subfolder, or None if there is none."""
        file = self.folder / name
        if not file.is_file():
            return None
        return file.read_bytes()


@dataclass(slots=True)
class Inheritance:
    """What a new member has taken over.

    Attributes:
        copied: The settings that it now shares with all others.
        left_out: The settings that differ between the others, or that must not be copied.
        without_file: The settings that name a file which cannot be copied.
        files: The files to write into its subfolder.
    """

    copied: list[str] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)
    without_file: list[str] = field(default_factory=list)
    files: dict[str, bytes] = field(default_factory=dict)


def inherit(new: MemberFiles, others: Sequence[MemberFiles], *, shares_host: bool) -> Inheritance:
    """Change the generated settings of `new` wherever all `others` agree.

    Args:
        new: The added member. Its settings are changed in place.
        others: The existing members, of which there is at least one.
        shares_host: Whether it runs on the same host as one of them.
    """
    result = Inheritance()
    generated = flatten(new.settings)
    existing = [flatten(other.settings) for other in others]

    # Every setting that any member has, in the order of the files.
    keys = dict.fromkeys(key for settings in (generated, *existing) for key in settings)
    for key in keys:
        name = key[-1].removeprefix(EXPERIMENTAL)
        label = ".".join(key)

        # Some settings belong to one member. On a shared host, so does the directory of the log.
        if _NEVER_COPIED.fullmatch(name) or (name == "wal-dir" and shares_host):
            if key not in generated:
                result.left_out.append(label)
            continue

        # The others agree if their values are equal, or if each names the same file in its own directory.
        original_values = [settings.get(key) for settings in existing]
        relocated_values = [
            _relocate_paths(name, original, owner, new) for original, owner in zip(original_values, others, strict=True)
        ]
        if _all_equal(relocated_values):
            shared_value = relocated_values[0]
        elif _all_equal(original_values):
            shared_value = original_values[0]
        else:
            result.left_out.append(label)
            continue

        # Take over the value. None means that no other member has the setting, so the new one loses it too.
        if shared_value != generated.get(key):
            _assign(new.settings, key, shared_value)
            result.copied.append(f"{label} (unset)" if shared_value is None else label)

        # Collect the files that the setting names. It stays even if one cannot be copied, because a member must not
        # start without the others' revocation list.
        for path in _paths(name, shared_value):
            if not _collect_file(path, new, others, result.files):
                result.without_file.append(label)

    return result


def _all_equal(values: Sequence[object]) -> bool:
    return all(value == values[0] for value in values)


def _assign(settings: dict[str, Any], key: Key, value: Any) -> None:
    """Set a setting, or delete it if the value is None."""
    *parents, name = key
    section = settings
    if parents:
        section = settings.setdefault(parents[0], {})

    if value is None:
        del section[name]
    else:
        section[name] = value


def _paths(name: str, value: Any) -> list[str]:
    """Return the paths of the files that the server reads because of a setting."""
    if not value or not isinstance(value, str):
        return []
    if name == "auth-token":  # such as "jwt,pub-key=PATH,priv-key=PATH"
        return _TOKEN_KEY.findall(value)
    if name.endswith("-file"):
        return [value]
    return []


def _relocate_paths(name: str, value: Any, owner: MemberFiles, new: MemberFiles) -> Any:
    """Return the value of a setting, with each path in the directory of `owner` replaced by that for `new`."""

    def relocate(path: str) -> str:
        file = owner.name_of(path)
        return str(new.on_host / file) if file else path

    def relocate_key(match: re.Match[str]) -> str:
        option = match[0]  # such as ",priv-key=PATH"
        path = match[1]
        return option.removesuffix(path) + relocate(path)

    if not _paths(name, value):
        return value
    if name == "auth-token":
        return _TOKEN_KEY.sub(relocate_key, value)
    return relocate(value)


def _collect_file(path: str, new: MemberFiles, others: Sequence[MemberFiles], files: dict[str, bytes]) -> bool:
    """Add the others' copy of a file to `files`, unless `new` has the same content already.

    Return False if it cannot be copied: it lies outside the member's directory, is the member's own key or certificate,
    or is not the same in all other subfolders.
    """
    name = new.name_of(path)
    if name is None or name in _OWN_FILES:
        return False

    content, *different = {other.read(name) for other in others}  # a set, so equal copies count once
    if content is None or different:
        return False

    if content != new.read(name):
        files[name] = content
    return True
