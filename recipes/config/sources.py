"""What a configuration is made of: stored fields, their history, staged roll-outs, and the sources below the store.

**Stored fields** have one key each, below the prefix of the configuration. **The history** has a prefix of its own;
each entry holds the complete state after one change. `KeyRanges` knows both key ranges.

**A roll-out** stages new values of some fields for some of the processes. It is one more key below the prefix that is
no field. Every process reads it at the same revision as the fields and decides for itself whether it is included, so no
process sees a part of a roll-out.

**Layers.** A field that is not stored gets its value from the environment, a file, `defaults`, or the model's own
default, in this order. `Layers` builds the model object from all of them.

**State.** `ConfigFollower` keeps a `ConfigState` up to date: the newest valid state, and the reason if the newest
stored state is invalid and therefore not shown.
"""

from __future__ import annotations

import json
import logging
import os
import secrets
import time
import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final, Generic, TypeVar
from urllib.parse import quote

from coord._core.backend import Backend
from coord._core.keys import prefix_end, to_bytes
from coord._core.model import EventKind, KeyValue, WatchEvent
from coord.errors import ConfigConflict, ConfigInvalid, UsageError
from coord.recipes._base.failures import PARSE_ERRORS
from coord.recipes._base.frozen import freeze_fields
from coord.recipes._base.keys import ROOT, is_reserved
from coord.recipes._base.live_view import RangeFollower
from coord.recipes.config.schema import (
    UNTYPED,
    OnUnknownField,
    Record,
    build_model,
    check_round_trip,
    decode_fields,
    find_field,
    flatten,
    parent_paths,
)

logger = logging.getLogger("coord.config")
T = TypeVar("T")


# --- Stored keys

HISTORY_PREFIX: Final = ROOT + b"config/"
ROLLOUT_PATH: Final = "/rollout"
"""The path of a staged roll-out among the stored texts. The path of a field never has an empty part."""

_DIGITS: Final = 16


@dataclass(frozen=True, slots=True)
class KeyRanges:
    """The two key ranges of a configuration.

    Attributes:
        prefix: Prefix of the keys of its fields.
        history: Prefix of the keys of its history.
    """

    prefix: bytes
    history: bytes

    @property
    def end(self) -> bytes:
        """End of the range of fields."""
        return prefix_end(self.prefix)

    @property
    def history_end(self) -> bytes:
        """End of the range of history entries, whose keys end in digits."""
        return self.history + b":"

    def field_key(self, path: str) -> bytes:
        """The key of a field."""
        return self.prefix + path.encode("utf-8", "surrogateescape")

    def field_path(self, key: bytes) -> str | None:
        """The path of the field with this key, or `ROLLOUT_PATH`; None for any other key, which anyone may write."""
        try:
            path = key.removeprefix(self.prefix).decode()
        except UnicodeDecodeError:
            return None
        return path if path == ROLLOUT_PATH or all(path.split("/")) else None

    def field_texts(self, items: Iterable[KeyValue]) -> dict[str, str]:
        """The stored texts by path, including that of a roll-out.

        A key with a lease is not a field. It belongs to a lock, an election or a service, and a rollback would restore
        it without its lease. Bytes that are not UTF-8 are kept; the model rejects them.
        """
        return {
            path: item.value.decode("utf-8", "surrogateescape")
            for item in items
            if not item.lease and (path := self.field_path(item.key)) is not None
        }

    def entry_key(self, number: int) -> bytes:
        """The key of a history entry. Keys sort by number."""
        return self.history + f"{number:0{_DIGITS}d}".encode()

    def entry_number(self, key: bytes) -> int:
        """The number of a history entry, 0 if the key is not that of an entry."""
        digits = key.removeprefix(self.history)
        return int(digits) if len(digits) == _DIGITS and digits.isdigit() else 0


def key_ranges_of(prefix: str | bytes) -> KeyRanges:
    """The key ranges of the configuration with this prefix. A missing slash at its end is added.

    Raises:
        UsageError: If the prefix is empty, or belongs to the recipes' own keys.
    """
    found = to_bytes(prefix).rstrip(b"/") + b"/"
    if found == b"/":
        raise UsageError("the prefix of a configuration is empty: all keys of the store would be its fields")
    if is_reserved(found):
        raise UsageError(f"the prefix of a configuration is {prefix!r}: names below coord/ are reserved")
    return KeyRanges(found, HISTORY_PREFIX + quote(found, safe="").encode() + b"/")


def changed_fields(before: Mapping[str, str], after: Mapping[str, str]) -> tuple[str, ...]:
    """The paths at which two states differ."""
    return tuple(sorted(path for path in before.keys() | after.keys() if before.get(path) != after.get(path)))


# --- History entries


@dataclass(frozen=True, slots=True)
class Entry:
    """One state of a configuration in its history.

    Attributes:
        revision: Revision of the store at which the configuration got this state.
        time: Wall clock time of the writer in seconds since 1970. It is informative only and never compared.
        author: Who made the change; empty for a state that was not written by coord.
        changed: Paths of the changed fields.
        texts: The stored text of every field, by path.
    """

    revision: int
    time: float
    author: str
    changed: tuple[str, ...]
    texts: Mapping[str, str]

    def __post_init__(self) -> None:
        freeze_fields(self, "texts")

    def __hash__(self) -> int:
        return hash(self.revision)


@dataclass(frozen=True, slots=True)
class ChangeMetadata:
    """Who makes a change, and when. `id` is unique for each change."""

    id: str
    author: str
    time: float


def new_metadata(author: str | None) -> ChangeMetadata:
    """The metadata of a change that is made now. The default author is this process."""
    return ChangeMetadata(secrets.token_hex(8), author or f"pid {os.getpid()} on {os.uname().nodename}", time.time())


def encode_entry(
    metadata: ChangeMetadata, changed: Iterable[str], texts: Mapping[str, str], found_at: int = 0
) -> bytes:
    """The stored value of a history entry.

    `found_at` is for a state that others wrote without coord: the revision at which it was read. For all other entries
    the revision is that of the key itself.
    """
    facts: dict[str, Any] = {
        "id": metadata.id,
        "time": round(metadata.time, 3),
        "author": metadata.author,
        "changed": sorted(changed),
        "state": dict(texts),
    }
    if found_at:
        facts |= {"id": "", "author": "", "found": found_at}
    return json.dumps(facts, separators=(",", ":")).encode()


def parse_entry(item: KeyValue) -> Entry | None:
    """The history entry stored in a key; None if the value is not one, since anyone may write there."""
    try:
        facts = json.loads(item.value)
        texts, changed = facts["state"], facts["changed"]
        if not all(isinstance(text, str) for text in (*texts.values(), *changed, facts["author"])):
            return None
        revision = int(facts.get("found", 0)) or item.mod_revision
        return Entry(revision, float(facts["time"]), facts["author"], tuple(changed), dict(texts))
    except PARSE_ERRORS:
        return None


def is_written_by(item: KeyValue, metadata: ChangeMetadata) -> bool:
    """True if this history entry was written by the change with this metadata."""
    try:
        return bool(json.loads(item.value)["id"] == metadata.id)
    except PARSE_ERRORS:
        return False


# --- Roll-outs


@dataclass(frozen=True, slots=True)
class Process:
    """How roll-outs identify a process.

    Attributes:
        id: Decides whether the process belongs to a percentage of all processes.
        labels: Properties of the process by which roll-outs select.
    """

    id: str
    labels: Mapping[str, str]


def this_process(name: str | None, labels: Mapping[str, str] | None) -> Process:
    """The identity of this process. The default id is the host's name, so that all processes of a host go together.

    Raises:
        UsageError: If an argument is invalid.
    """
    if name is not None and not (isinstance(name, str) and name):
        raise UsageError(f"id must be text that is not empty, not {name!r}")
    return Process(name or os.uname().nodename, check_labels(labels))


@dataclass(frozen=True, slots=True)
class Rollout:
    """A staged roll-out.

    Attributes:
        id: Chosen at random when the roll-out starts. It decides which processes are included first: they stay included
            when `percent` grows, and each roll-out starts with others.
        percent: Percentage of the processes that are included.
        labels: Labels that a process must have, all of them, to be included.
        fields: The staged text of each field by path; None for a field that is removed.
    """

    id: str
    percent: float
    labels: Mapping[str, str]
    fields: Mapping[str, str | None]

    def __post_init__(self) -> None:
        freeze_fields(self, "labels", "fields")

    def __hash__(self) -> int:
        return hash(self.id)

    def includes(self, process: Process) -> bool:
        """True if this process sees the staged values."""
        digest = blake2b(json.dumps([self.id, process.id]).encode(), digest_size=8).digest()
        position = int.from_bytes(digest, "big") / 2.0**64 * 100
        return self.labels.items() <= process.labels.items() and position < self.percent

    def apply_to(self, texts: Mapping[str, str]) -> dict[str, str]:
        """The stored texts with the staged values in their place, and without the roll-out."""
        both = {**without_rollout(texts), **self.fields}
        return {path: text for path, text in both.items() if text is not None}

    def encode(self) -> str:
        """The stored text."""
        facts = {"id": self.id, "percent": self.percent, "labels": dict(self.labels), "fields": dict(self.fields)}
        return json.dumps(facts, separators=(",", ":"))


def parse_rollout(text: str | None) -> Rollout | None:
    """The roll-out in a stored text; None if there is none or the text is invalid, since anyone may write there."""
    if text is None:
        return None
    try:
        facts: Any = json.loads(text)
        labels, fields = dict(facts["labels"]), dict(facts["fields"])
        if not all(isinstance(each, str) for each in (facts["id"], *labels.values(), *fields)):
            return None
        if not all(all(path.split("/")) and (text is None or isinstance(text, str)) for path, text in fields.items()):
            return None
        return Rollout(facts["id"], check_percent(facts["percent"]), labels, fields)
    except PARSE_ERRORS:
        return None


def check_percent(percent: object) -> float:
    """A percentage of the processes.

    Raises:
        UsageError: If it is not a number from 0 to 100.
    """
    if isinstance(percent, bool) or not isinstance(percent, (int, float)) or not 0 <= percent <= 100:
        raise UsageError(f"percent is a number from 0 to 100, not {percent!r}")
    return percent


def check_labels(labels: Mapping[str, str] | None) -> dict[str, str]:
    """Labels of a process, or labels that a roll-out requires.

    Raises:
        UsageError: If they are not a mapping of text to text.
    """
    if not isinstance(labels, Mapping | None) or not all(
        isinstance(each, str) for pair in (labels or {}).items() for each in pair
    ):
        raise UsageError(f"labels are a mapping of text to text, not {labels!r}")
    return dict(labels or {})


def without_rollout(texts: Mapping[str, str]) -> dict[str, str]:
    """The stored texts of the fields alone, which processes outside of a roll-out see."""
    return {path: text for path, text in texts.items() if path != ROLLOUT_PATH}


def visible_texts(process: Process, texts: Mapping[str, str]) -> dict[str, str]:
    """The texts that a process sees: with the staged values if the roll-out includes it."""
    rollout = parse_rollout(texts.get(ROLLOUT_PATH))
    return without_rollout(texts) if rollout is None or not rollout.includes(process) else rollout.apply_to(texts)


def start_rollout(
    texts: Mapping[str, str],
    goal: Mapping[str, str],
    name: str,
    percent: float | None,
    labels: Mapping[str, str] | None,
) -> dict[str, str]:
    """The stored texts with a roll-out `name` that stages all fields in which `goal` differs.

    Raises:
        ConfigConflict: If a roll-out is in progress already.
        UsageError: If neither a percentage nor labels are given, or no field differs.
    """
    if ROLLOUT_PATH in texts:
        raise ConfigConflict("a roll-out is in progress: promote or abort it first", fields=(ROLLOUT_PATH,), revision=0)
    if percent is None and not labels:
        raise UsageError("a roll-out needs percent=, labels=, or both")
    fields = {path: goal.get(path) for path in changed_fields(without_rollout(texts), without_rollout(goal))}
    if not fields:
        raise UsageError("there is nothing to stage: the stored fields have these values already")
    rollout = Rollout(name, 100 if percent is None else percent, labels or {}, fields)
    return {**texts, ROLLOUT_PATH: rollout.encode()}


def change_rollout(texts: Mapping[str, str], percent: float | None, labels: Mapping[str, str] | None) -> dict[str, str]:
    """The stored texts with another selection of processes for the roll-out. What is None stays as it is.

    Raises:
        ConfigConflict: If no roll-out is in progress.
    """
    now = current_rollout(texts)
    percent = now.percent if percent is None else percent
    rollout = replace(now, percent=percent, labels=now.labels if labels is None else labels)
    return {**texts, ROLLOUT_PATH: rollout.encode()}


def promote_rollout(texts: Mapping[str, str]) -> dict[str, str]:
    """The stored texts after the staged values became those of all processes.

    Raises:
        ConfigConflict: If no roll-out is in progress.
    """
    return current_rollout(texts).apply_to(texts)


def abort_rollout(texts: Mapping[str, str]) -> dict[str, str]:
    """The stored texts without the roll-out, even if its text is invalid.

    Raises:
        ConfigConflict: If no roll-out is in progress.
    """
    if ROLLOUT_PATH not in texts:
        raise _no_rollout()
    return without_rollout(texts)


def current_rollout(texts: Mapping[str, str]) -> Rollout:
    """The roll-out that is in progress.

    Raises:
        ConfigConflict: If there is none.
    """
    rollout = parse_rollout(texts.get(ROLLOUT_PATH))
    if rollout is None:
        raise _no_rollout()
    return rollout


def _no_rollout() -> ConfigConflict:
    return ConfigConflict("no roll-out is in progress", fields=(), revision=0)


# --- Layers: model defaults < `defaults` < file < environment < stored fields

MODEL_ORIGIN: Final = "model"
STORED_ORIGIN: Final = "etcd"


@dataclass(frozen=True, slots=True)
class Layer:
    """The values of some fields by path, and the name of their source."""

    origin: str
    values: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class BuiltConfig:
    """A model object, and the source of each of its fields."""

    value: Any
    origins: Mapping[str, str]


class Layers:
    """A model and the layers below the stored fields, which are read once.

    Args:
        model: The model.
        schema: Its fields.
        below: The layers, lowest first.
        on_unknown: Called with the paths of stored keys that belong to no field.
    """

    def __init__(self, model: Any, schema: Record, below: tuple[Layer, ...], on_unknown: OnUnknownField) -> None:
        self.model = model
        self.schema = schema
        self._below = below
        self._on_unknown = on_unknown

    def build(self, texts: Mapping[str, str]) -> BuiltConfig:
        """The model object for the stored texts on top of the layers, without a roll-out.

        Raises:
            ConfigInvalid: If the values do not fit the model.
        """
        values, origins = self._merge(texts)
        return BuiltConfig(build_model(self.model, self.schema, values), origins)

    def check(self, texts: Mapping[str, str], requested: Mapping[str, Any]) -> None:
        """Check texts before they are written. `requested` are the values by path from which new texts were made.

        Raises:
            ConfigInvalid: If the values do not fit the model.
            UsageError: If a requested value would be read back as a different one.
        """
        values, _ = self._merge(texts)
        # A model with sources of its own, such as settings, would hide an invalid value that this process overrides.
        unmasked = getattr(self.model, "__coord_stored_first__", None)
        if unmasked is not None:
            check_round_trip(unmasked, self.schema, values, requested)
        check_round_trip(self.model, self.schema, values, requested)

    def _merge(self, texts: Mapping[str, str]) -> tuple[dict[str, Any], dict[str, str]]:
        """The value and the origin of each field, by path."""
        values: dict[str, Any] = {}
        origins: dict[str, str] = {}
        stored = Layer(STORED_ORIGIN, decode_fields(without_rollout(texts), self.schema, self._on_unknown))
        for layer in (*self._below, stored):
            for hidden in _hidden_paths(values, layer.values):
                del values[hidden], origins[hidden]
            values.update(layer.values)
            origins.update(dict.fromkeys(layer.values, layer.origin))
        return values, origins


def _hidden_paths(below: Mapping[str, Any], layer: Mapping[str, Any]) -> list[str]:
    """The paths below a layer that it hides, because it has a single value for a record, or a record for a value."""
    records = {parent for path in layer for parent in parent_paths(path)}
    return [path for path in below if path in records or any(parent in layer for parent in parent_paths(path))]


def read_defaults(defaults: Any, schema: Record) -> Layer:
    """The layer of a mapping or an object of the model.

    Raises:
        UsageError: If it names an unknown field.
    """

    def refuse(path: str) -> None:
        raise UsageError(f"defaults: the model has no field {path!r}")

    try:
        return Layer("defaults", flatten(defaults, schema, refuse))
    except ConfigInvalid as error:
        raise UsageError(f"defaults: {error}") from error


def read_file(file: str | os.PathLike[str], schema: Record) -> Layer:
    """The layer of a TOML, JSON or YAML file. The suffix of its name decides about the format.

    Raises:
        UsageError: If the file cannot be read, or has another suffix.
        ConfigInvalid: If its contents are invalid.
    """
    path = Path(file)
    try:
        found = _parse_file(path, path.read_text(encoding="utf-8"))
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}") from error
    except UsageError:
        raise
    # The errors of the YAML parser have no common base class with those of the others.
    except Exception as error:
        raise ConfigInvalid(f"{path}: {error}") from error
    if not isinstance(found, Mapping):
        raise ConfigInvalid(f"{path}: the file must contain fields by name, not a {type(found).__name__}")
    try:
        return Layer("file", flatten(found, schema, lambda name: logger.warning("%s: unknown field %r", path, name)))
    except (ConfigInvalid, UsageError) as error:
        raise ConfigInvalid(f"{path}: {error}") from error


def _parse_file(path: Path, text: str) -> Any:
    match path.suffix.lower():
        case ".toml":
            return tomllib.loads(text)
        case ".json":
            return json.loads(text)
        case ".yaml" | ".yml":
            import yaml

            return yaml.safe_load(text) or {}
    raise UsageError(f"{path}: the name of a settings file ends in .toml, .json, .yaml or .yml")


def read_environment(prefix: str, schema: Record) -> Layer:
    """The layer of the environment variables that begin with `prefix`: ``APP_DB__HOST`` is the field ``db/host``.

    Raises:
        UsageError: If the prefix is empty.
        ConfigInvalid: If a variable cannot be the value of its field.
    """
    if not isinstance(prefix, str) or not prefix:
        raise UsageError(f"env_prefix is text that is not empty, not {prefix!r}")
    texts: dict[str, str] = {}
    for name, text in os.environ.items():
        if name.startswith(prefix):
            path = _variable_path(name.removeprefix(prefix).split("__"), schema)
            if path is not None:
                texts[path] = text
    # Unknown variables are ignored: the environment is shared with other programs.
    return Layer("environment", decode_fields(texts, schema, lambda _: None))


def _variable_path(words: list[str], schema: Record) -> str | None:
    """The path of the field that an environment variable names, in upper or lower case."""
    path: list[str] = []
    for word in words:
        node = find_field(schema, "/".join(path)) if path else schema
        known = node.fields if isinstance(node, Record) and node is not UNTYPED else {}
        path.append(next((name for name in known if name.lower() == word.lower()), word.lower()))
    return "/".join(path) if all(path) else None


# --- The followed state


@dataclass(frozen=True, slots=True)
class Change(Generic[T]):
    """A change of a configuration.

    Attributes:
        old: The previous value; None for the first change.
        new: The current value.
        fields: Paths of the stored fields that differ; empty if only `error` changed.
        revision: Revision of the store at which the change was seen.
        error: Why the newest stored state is invalid and not shown; None if it is valid.
    """

    old: T | None
    new: T
    fields: tuple[str, ...]
    revision: int
    error: ConfigInvalid | None = None


@dataclass(frozen=True, eq=False, slots=True)
class ConfigState(Generic[T]):
    """All that is known about a configuration. It is replaced as a whole, so that any thread may read it.

    Attributes:
        value: The newest valid value; undefined while `valid` is False.
        valid: True once there was a valid state.
        texts: The texts of `value` by path, as this process sees them: with the values staged for it.
        origins: The source of each field.
        revision: Revision of the store at which `value` was seen.
        items: The newest stored keys, valid or not.
        stored_revision: Revision of the store at which `items` were seen.
        error: Why `items` are invalid and not shown; None if they are valid.
        stale: True if `value` was loaded from the last-good-state file and no server has confirmed it yet.
        rollout: The roll-out in progress, whether it includes this process or not.
    """

    value: T
    valid: bool
    texts: Mapping[str, str]
    origins: Mapping[str, str]
    revision: int
    items: Mapping[bytes, KeyValue]
    stored_revision: int
    error: ConfigInvalid | None = None
    stale: bool = False
    rollout: Rollout | None = None


class ConfigMirror(Generic[T]):
    """Mirrors the keys of a configuration. An invalid state never replaces a valid one."""

    def __init__(self, layers: Layers, keys: KeyRanges, process: Process) -> None:
        self._layers = layers
        self._process = process
        self._keys = keys
        nothing: Any = None
        self.seen: ConfigState[T] = ConfigState(nothing, False, {}, {}, 0, {}, 0)

    def replace(self, items: Iterable[KeyValue], revision: int) -> list[Change[T]]:
        """Set the complete state at `revision`; returns what changed."""
        return self._update_state({item.key: item for item in items}, revision)

    def apply(self, events: Iterable[WatchEvent], revision: int) -> list[Change[T]]:
        """Apply the events of one revision; returns what changed."""
        items = dict(self.seen.items)
        for event in events:
            items.pop(event.item.key, None)
            if event.kind is EventKind.PUT:
                items[event.item.key] = event.item
        return self._update_state(items, revision)

    def _update_state(self, items: Mapping[bytes, KeyValue], revision: int) -> list[Change[T]]:
        before = self.seen
        stored = self._keys.field_texts(items.values())
        texts, rollout = visible_texts(self._process, stored), parse_rollout(stored.get(ROLLOUT_PATH))
        if rollout is None and ROLLOUT_PATH in stored:
            rollout_key = self._keys.field_key(ROLLOUT_PATH)
            if before.stored_revision < items[rollout_key].mod_revision:
                logger.error("the value of %r is not a valid roll-out and is ignored", rollout_key)
        try:
            built = self._layers.build(texts)
        except ConfigInvalid as error:
            refusal = ConfigInvalid(str(error), revision=revision)
            refusal.__cause__ = error.__cause__
            self.seen = replace(before, items=items, stored_revision=revision, error=refusal, rollout=rollout)
            if before.error is None or str(before.error) != str(error):
                logger.error("the configuration below %r is invalid and not shown: %s", self._keys.prefix, error)
        else:
            self.seen = ConfigState(built.value, True, texts, built.origins, revision, items, revision, rollout=rollout)
        return differences(before, self.seen) if self.seen.valid else []

    def restore(self, texts: Mapping[str, str], revision: int) -> None:
        """Show the last good state, which was loaded from its file.

        Raises:
            ConfigInvalid: If it no longer fits the model.
        """
        built = self._layers.build(texts)
        self.seen = replace(
            self.seen, value=built.value, valid=True, texts=texts, origins=built.origins, revision=revision, stale=True
        )


def differences(before: ConfigState[T] | None, after: ConfigState[T]) -> list[Change[T]]:
    """What changed from one state to another: one change or none. Without a valid state before, all fields changed."""
    if before is None or not before.valid:
        return [Change(None, after.value, tuple(sorted(after.texts)), after.stored_revision, after.error)]
    fields = changed_fields(before.texts, after.texts)
    if not fields and _error_text(before) == _error_text(after):
        return []
    return [Change(before.value, after.value, fields, after.stored_revision, after.error)]


def _error_text(state: ConfigState[Any]) -> str | None:
    return None if state.error is None else str(state.error)


class ConfigFollower(RangeFollower[Change[T]]):
    """Reads a configuration and follows its changes. Only one program may use it at a time."""

    _reports_every_revision = True  # a writer waits for its revision, even if it staged values for others only

    def __init__(self, backend: Backend, keys: KeyRanges, layers: Layers, process: Process) -> None:
        self.config_mirror: ConfigMirror[T] = ConfigMirror(layers, keys, process)
        super().__init__(backend, keys.prefix, keys.end, self.config_mirror, "a configuration")

    @property
    def seen(self) -> ConfigState[T]:
        """The state at the newest revision that was read or watched."""
        return self.config_mirror.seen


# --- Calling on_change

FIRST_RETRY_SECONDS: Final = 0.5
"""Pause before `on_change` is called again after it failed. The pause doubles after each further failure."""

LAST_RETRY_SECONDS: Final = 60.0


class PendingChange(Generic[T]):
    """The change that `on_change` still has to handle: a new one, or one for which it failed.

    Changes that follow a failure are merged into it. `old` stays the last value that was handled, so a callback that
    looks at `fields` misses none.
    """

    def __init__(self, label: str) -> None:
        self._label = label
        self._failures = 0
        self._logged = ""
        self._retry_at = float("-inf")
        self.change: Change[T] | None = None

    def add(self, changes: Iterable[Change[T]]) -> None:
        """Add newer changes. They are due at once, even after a failure."""
        for change in changes:
            failed, self.change, self._retry_at = self.change, change, float("-inf")
            if failed is not None:
                fields = tuple(sorted({*failed.fields, *change.fields}))
                self.change = replace(change, old=failed.old, fields=fields)

    def delay(self, now: float) -> float | None:
        """Seconds until the callback is due: 0 for now, None if there is no change."""
        return None if self.change is None else max(0.0, self._retry_at - now)

    def succeeded(self) -> None:
        """Note that the callback returned."""
        if self._failures:
            logger.warning("%s: on_change succeeded after it had failed %d times", self._label, self._failures)
        self.change, self._failures, self._logged = None, 0, ""

    def failed(self, error: BaseException, now: float) -> None:
        """Note that the callback raised `error`. Repetitions of the same error are logged only once."""
        pause = min(FIRST_RETRY_SECONDS * 2 ** min(self._failures, 10), LAST_RETRY_SECONDS)
        self._failures += 1
        self._retry_at = now + pause
        if self._logged != repr(error):
            self._logged = repr(error)
            logger.error("%s: on_change failed; coord calls it again until it succeeds", self._label, exc_info=error)
