"""The settings that an added member takes over from the others, and the files that those settings name."""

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

Key = tuple[str, ...]
"""The name of a setting, preceded by its section if it has one."""


def flatten(settings: dict[str, Any]) -> dict[Key, Any]:
    """Return the settings that have a value, in the order of the file."""
    found: dict[Key, Any] = {}
    for name, value in settings.items():
        if isinstance(value, dict):
            found |= {(str(name), str(inner)): each for inner, each in value.items()}
        else:
            found[(str(name),)] = value
    return {key: value for key, value in found.items() if value is not None}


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
        is_inside = file.is_relative_to(self.on_host) and ".." not in file.parts
        return str(file.relative_to(self.on_host)) if is_inside else None

    def read(self, name: str) -> bytes | None:
        """Return the content of a file in the subfolder, or None if there is none."""
        file = self.folder / name
        return file.read_bytes() if file.is_file() else None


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
    """Change the generated settings of `new` wherever all `others` agree."""
    result, generated = Inheritance(), flatten(new.settings)
    existing = [flatten(each.settings) for each in others]
    for key in dict.fromkeys(key for each in (generated, *existing) for key in each):
        name, label = key[-1].removeprefix(EXPERIMENTAL), ".".join(key)
        if _NEVER_COPIED.fullmatch(name) or (name == "wal-dir" and shares_host):
            if key not in generated:
                result.left_out.append(label)
            continue
        values = [each.get(key) for each in existing]
        moved = [_move_paths(name, value, owner, new) for value, owner in zip(values, others, strict=True)]
        if not (_all_equal(moved) or _all_equal(values)):
            result.left_out.append(label)
            continue
        value = moved[0] if _all_equal(moved) else values[0]
        if value != generated.get(key):
            _assign(new.settings, key, value)
            result.copied.append(f"{label} (unset)" if value is None else label)
        # The setting stays even without its file: a member must not start without the others' revocation list.
        for path in _paths(name, value):
            if not _collect_file(path, new, others, result.files):
                result.without_file.append(label)
    return result


def _all_equal(values: Sequence[object]) -> bool:
    return all(each == values[0] for each in values)


def _assign(settings: dict[str, Any], key: Key, value: Any) -> None:
    *parents, name = key
    section = settings.setdefault(parents[0], {}) if parents else settings
    if value is None:
        del section[name]
    else:
        section[name] = value


def _paths(name: str, value: Any) -> list[str]:
    """Return the paths of the files that the server reads because of a setting."""
    if not value or not isinstance(value, str):
        return []
    if name == "auth-token":
        return _TOKEN_KEY.findall(value)
    return [value] if name.endswith("-file") else []


def _move_paths(name: str, value: Any, owner: MemberFiles, new: MemberFiles) -> Any:
    def move(path: str) -> str:
        file = owner.name_of(path)
        return str(new.on_host / file) if file else path

    if not _paths(name, value):
        return value
    if name == "auth-token":
        return _TOKEN_KEY.sub(lambda option: option[0].removesuffix(option[1]) + move(option[1]), value)
    return move(value)


def _collect_file(path: str, new: MemberFiles, others: Sequence[MemberFiles], files: dict[str, bytes]) -> bool:
    """Add a file to `files`, unless `new` has it already. Return False unless it is the same in all subfolders."""
    name = new.name_of(path)
    if name is None or name in _OWN_FILES:
        return False
    content, *different = {each.read(name) for each in others}
    if content is None or different:
        return False
    if content != new.read(name):
        files[name] = content
    return True
