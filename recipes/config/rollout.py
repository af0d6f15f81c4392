"""Rollouts: new values that are staged for a subset of the processes.

A rollout is one extra key below the prefix. Each process reads it at the same revision as the fields and decides
locally whether it is included, so no process sees a partial rollout.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import Any

from coord._core.validation import check_number
from coord.errors import ConfigConflict, UsageError
from coord.recipes._base.frozen import freeze_fields
from coord.recipes._base.names import check_text, check_text_mapping
from coord.recipes._base.records import encode_json, none_if_invalid
from coord.recipes.config.keys import ROLLOUT_PATH, Texts, changed_fields


@dataclass(frozen=True, slots=True)
class Process:
    """How rollouts identify a process.

    Attributes:
        id: Determines whether a percentage rollout includes the process.
        labels: Labels of the process, which rollouts can target.
    """

    id: str
    labels: Mapping[str, str]


def this_process(name: str | None, labels: Mapping[str, str] | None) -> Process:
    """Return this process's identity. The ID defaults to the hostname, so a host's processes switch together.

    Raises:
        UsageError: If an argument is invalid.
    """
    return Process(
        socket.gethostname() if name is None else check_text(name, "id"), check_text_mapping(labels, "labels")
    )


@dataclass(frozen=True, slots=True)
class Rollout:
    """A staged rollout.

    Attributes:
        id: A random ID, chosen when the rollout starts. It determines the order in which processes are included, so
            processes stay included as `percent` grows and each rollout starts with different ones.
        percent: Percentage of the processes that are included.
        labels: A process must have all of these labels to be included.
        fields: The staged raw value of each field, by path; None for a field that is removed.
    """

    id: str
    percent: float
    labels: Mapping[str, str] = field(hash=False)
    fields: Mapping[str, str | None] = field(hash=False)

    def __post_init__(self) -> None:
        freeze_fields(self, "labels", "fields")

    def _includes(self, process: Process) -> bool:
        """Return whether this process sees the staged values."""
        digest = blake2b(json.dumps([self.id, process.id]).encode(), digest_size=8).digest()
        position = int.from_bytes(digest, "big") / 2.0**64 * 100
        return self.labels.items() <= process.labels.items() and position < self.percent

    def _apply_to(self, texts: Mapping[str, str]) -> dict[str, str]:
        """Return the raw values with the staged values applied and the rollout removed."""
        both = {**without_rollout(texts), **self.fields}
        return {path: text for path, text in both.items() if text is not None}

    def _encode(self) -> str:
        """Serialize the rollout."""
        return encode_json(
            {"id": self.id, "percent": self.percent, "labels": self.labels, "fields": self.fields}
        ).decode()


@none_if_invalid
def parse_rollout(text: str | None) -> Rollout | None:
    """Parse a stored rollout, or return None if it is missing or invalid."""
    if text is None:
        return None
    facts: Any = json.loads(text)
    labels, fields = dict(facts["labels"]), dict(facts["fields"])
    if not all(isinstance(each, str) for each in (facts["id"], *labels.values(), *fields)):
        return None
    if not all(all(path.split("/")) and (text is None or isinstance(text, str)) for path, text in fields.items()):
        return None
    return Rollout(facts["id"], check_percent(facts["percent"]), labels, fields)


def check_percent(percent: object) -> float:
    """Validate a rollout percentage.

    Raises:
        UsageError: If it is not a number from 0 to 100.
    """
    return check_number(percent, "percent", minimum=0, maximum=100)


def without_rollout(texts: Mapping[str, str]) -> dict[str, str]:
    """Return the raw values without the rollout, as seen by processes that it does not include."""
    return {path: text for path, text in texts.items() if path != ROLLOUT_PATH}


def visible_texts(process: Process, texts: Mapping[str, str]) -> dict[str, str]:
    """Return the raw values that a process sees, with the staged ones if the rollout includes it."""
    rollout = parse_rollout(texts.get(ROLLOUT_PATH))
    return without_rollout(texts) if rollout is None or not rollout._includes(process) else rollout._apply_to(texts)


def start_rollout(
    texts: Texts, goal: Texts, name: str, percent: float | None, labels: Mapping[str, str] | None
) -> Texts:
    """Return the raw values with a new rollout that stages every field in which `goal` differs.

    Raises:
        ConfigConflict: If a rollout is already in progress.
        UsageError: If neither a percentage nor labels are given, or no field differs.
    """
    if ROLLOUT_PATH in texts:
        raise ConfigConflict("a rollout is in progress: promote or abort it first", fields=(ROLLOUT_PATH,), revision=0)
    if percent is None and not labels:
        raise UsageError("a rollout needs percent=, labels=, or both")
    fields = {path: goal.get(path) for path in changed_fields(without_rollout(texts), without_rollout(goal))}
    if not fields:
        raise UsageError("there is nothing to stage: the stored fields already have these values")
    rollout = Rollout(name, 100 if percent is None else percent, labels or {}, fields)
    return {**texts, ROLLOUT_PATH: rollout._encode()}


def change_rollout(texts: Mapping[str, str], percent: float | None, labels: Mapping[str, str] | None) -> dict[str, str]:
    """Return the raw values with the rollout retargeted. Arguments that are None are left unchanged.

    Raises:
        ConfigConflict: If no rollout is in progress.
    """
    now = current_rollout(texts)
    percent = now.percent if percent is None else percent
    rollout = replace(now, percent=percent, labels=now.labels if labels is None else labels)
    return {**texts, ROLLOUT_PATH: rollout._encode()}


def promote_rollout(texts: Mapping[str, str]) -> dict[str, str]:
    """Return the raw values with the staged values applied and the rollout removed.

    Raises:
        ConfigConflict: If no rollout is in progress.
    """
    return current_rollout(texts)._apply_to(texts)


def abort_rollout(texts: Mapping[str, str]) -> dict[str, str]:
    """Return the raw values without the rollout, even if it cannot be parsed.

    Raises:
        ConfigConflict: If no rollout is in progress.
    """
    if ROLLOUT_PATH not in texts:
        raise ConfigConflict("no rollout is in progress")
    return without_rollout(texts)


def current_rollout(texts: Mapping[str, str]) -> Rollout:
    """Return the rollout in progress.

    Raises:
        ConfigConflict: If there is none.
    """
    if (rollout := parse_rollout(texts.get(ROLLOUT_PATH))) is None:
        raise ConfigConflict("no rollout is in progress")
    return rollout
