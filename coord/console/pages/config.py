"""Configuration: fields, history, and changes with a diff and compare-and-swap."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from coord.console.commands import Command
from coord.console.escaping import clip, message, to_bytes
from coord.console.line_endings import restore_line_endings
from coord.console.masking import MASK
from coord.console.page import Action, Field, PageRequest, Prompt
from coord.errors import ConfigConflict, ConfigInvalid, PermissionDenied, RevisionNotFound, UsageError
from coord.recipes.config.edits import apply_texts
from coord.recipes.config.history import entry_differences, rolled_back, secrets_changed_since, text_differences
from coord.recipes.config.keys import KeyRanges
from coord.types import ConfigDifference, HistoryEntry, StoredConfig

_MAX_FIELDS: Final = 10_000
_MAX_DIFF: Final = 20
_MAX_LISTED_VALUE: Final = 200
_MAX_REVIEWED_VALUE: Final = 5000  # of a longer value, the dialog shows only the part that changes
_NOTHING: Final = HistoryEntry(revision=0, time=0, author="", changed=(), texts={})


async def configs(page: PageRequest) -> dict[str, Any]:
    """List the configurations that have a history."""
    try:
        inventory = await page.account.inventory()
    except PermissionDenied:  # the page still lets the user open a prefix
        return {"denied": True}

    if inventory is None:
        return {"names": None}
    return {"names": page.paginate([name for name in inventory.configs if page.matches(name)])}


async def config(page: PageRequest) -> dict[str, Any]:
    """Show the fields and the history of one configuration."""
    stored = await _stored(page)
    try:
        history = await page.client.config(page.text("name")).history()
        history_denied = False
    except PermissionDenied:
        history = ()
        history_denied = True

    # Each entry is paired with the one before it, and the newest comes first.
    pairs = list(zip(history, (None, *history), strict=False))
    entries = page.paginate(pairs[::-1], "history", size=10)
    fields = page.paginate(sorted((name, text) for name, text in stored.texts.items() if page.matches(name)))
    processes = await _processes(page)

    diffs = []
    for entry, previous in entries.items:
        diffs.append(_diff(page, entry_differences(history, previous or _NOTHING, entry)))

    return {
        "name": page.client.config(page.text("name")).prefix,  # as in the findings
        "stored": stored,
        "key_of": partial(_key, page),
        "fields": fields,
        "history": entries,
        "history_denied": history_denied,
        **processes,
        "diffs": diffs,
        "change_at": partial(_change_at, history),
    }


def _change_at(history: Sequence[HistoryEntry], revision: int) -> str:
    """Name the change whose values a process has read at a revision of the store."""
    earlier = [entry for entry in history if entry.revision <= revision]
    if not earlier:
        return "earlier"

    # Several direct writes in a row share one entry, which has the revision of the last.
    following = history[len(earlier) :]
    if following and not following[0].author:
        return f"{earlier[-1].revision}, or a direct write after it"
    return str(earlier[-1].revision)


async def _processes(page: PageRequest) -> dict[str, Any]:
    """Return the variables for the processes that have the configuration open, those without its latest change first.

    `status` is None if the user may not read their reports.
    """
    try:
        status = await page.client.config(page.text("name")).status()
    except PermissionDenied:
        return {"status": None}

    # In reverse alphabetical order, the states are "rejected", "pending" and "applied".
    processes = sorted(status.processes, key=lambda process: process.state(status.revision), reverse=True)
    states = Counter(process.state(status.revision) for process in processes)
    return {"status": status, "processes": page.paginate(processes, "processes", size=10), "states": states}


async def _stored(page: PageRequest) -> StoredConfig:
    """Read the stored fields, unless the prefix has too many keys for a page."""
    config = page.client.config(page.text("name"))
    counted = await page.client.range(config.prefix, prefix=True, count_only=True)
    if counted.count > _MAX_FIELDS:
        raise UsageError(f"{clip(config.prefix)} has more than {_MAX_FIELDS:,} keys; browse it under Keys instead")
    return await config.stored()


def _key(page: PageRequest, field: str) -> bytes:
    return KeyRanges(page.raw("name")).field_key(field)


def _diff(
    page: PageRequest, changed: Sequence[ConfigDifference], *, review: bool = False
) -> list[tuple[str, str | None, str | None]]:
    """Return the name, old value and new value of the first changed fields, and a row that counts the others.

    A `review` has all changed fields, and all that is new in their values.
    """
    listed = changed if review else changed[:_MAX_DIFF]
    limit = _MAX_REVIEWED_VALUE if review else _MAX_LISTED_VALUE

    rows = []
    for difference in listed:
        name = difference.field
        old, new = page.values.change(_key(page, name), difference.before, difference.after, limit, review=review)
        rows.append((name, old, new))
    if len(changed) > len(listed):
        rows.append((f"and {len(changed) - _MAX_DIFF:,} more", None, None))
    return rows


async def _edit(page: PageRequest) -> Prompt:
    """Ask for the new value of a field, and for its name if it is a new field."""
    stored = await _stored(page)
    name = page.text("field")
    current = stored.texts.get(name, "")

    if name in stored.texts and not page.values.shows(_key(page, name), current):
        value = ""
        hint = "The current value is hidden. Enter a new one."
    elif to_bytes(current).decode("utf-8", "replace") != current or "\0" in current:  # not UTF-8, or has a NUL
        value = ""
        hint = "The current value is not text. Enter a new one."
    else:
        value = current
        hint = "Plain text for strings, JSON for other types."

    if "\n" not in value:
        hint += " Shift+Enter begins a new line."

    withheld = value != current  # submitting the empty field would erase the value
    fields = [Field("value", "Value", value=value, hint=hint, required=withheld, multiline=True)]
    if name:
        title = f"Edit {clip(name)}"
    else:
        title = "Add a field"
        fields.insert(0, Field("field", "Field", hint="A path, such as db/host.", required=True))

    return Prompt(
        title=title,
        button="Review change",
        fields=fields,
        state={"revision": stored.revision, "edited": 1},
        next="save-field",
    )


async def _confirm_save(page: PageRequest) -> Prompt:
    """Show the change of one field for review. Without the parameter `value`, the field is deleted."""
    stored = await _stored(page)
    prefix = page.text("name")
    name = page.text("field")
    before = stored.texts.get(name)

    value = page.params.get("value")
    # "edited" is set by `_edit`: the value comes from a text area, in which the browser normalizes line endings.
    if value is not None and "edited" in page.params:
        value = restore_line_endings(value, before or "")
    below = sorted(stored.texts.keys() - apply_texts(stored.texts, {name: value}).keys() - {name})
    below = [path for path in below if path.startswith(name + "/")]  # a null above the field gives way too
    if value == before and not below:
        raise UsageError("the field has already been deleted" if value is None else "the field already has this value")

    # The new value is the viewer's own input, so it is shown even while "Show values" is off. A secret stays masked.
    key = _key(page, name)
    shown_values = replace(page.values, shown=True)
    if before is None or page.values.shows(key, before):
        old, new = shown_values.change(key, before, value, _MAX_REVIEWED_VALUE, review=True)
    else:
        old = MASK
        _, new = shown_values.change(key, None, value, _MAX_REVIEWED_VALUE, review=True)

    text = await _effect(page, key)
    if below:
        text += " The fields below it are deleted:"
    items = [clip(path) for path in below[:_MAX_DIFF]]
    if len(below) > _MAX_DIFF:
        items.append(f"and {len(below) - _MAX_DIFF:,} more")

    warnings = [await _check(page, {name: value})]
    if value is None:
        warnings.append("Programs fall back to their default. One that has none rejects the configuration.")
    elif new == MASK and value != value.strip():
        warnings.append("The new value begins or ends with a space or a line break.")

    return Prompt(
        title=f"Delete {clip(name)} of {clip(prefix)}?" if value is None else f"Change {clip(prefix)}?",
        button="Delete" if value is None else "Save",
        text=text,
        items=items,
        warning=" ".join(filter(None, warnings)),
        diff=[(name, old, new)],
        command=_set_command(prefix, name, value, secret=page.values.may_be_secret(key)),
        # Keep the revision of the edit dialog, if there was one, so that any change since then is a conflict.
        state={"revision": page.number("revision") or stored.revision, "fields": len(stored.texts), "value": value},
    )


async def _effect(page: PageRequest, key: bytes) -> str:
    """Say who receives the change of a key, and whether anything has checked it."""
    status = (await _processes(page))["status"]
    if status is None or status.processes:
        return "Running programs pick this up immediately."

    text = "No running process reports that it uses this configuration."
    if not page.values.schemas.knows(key):
        text += " The field has no known type, so the change was not checked."
    return text


def _set_command(prefix: str, name: str, value: str | None, *, secret: bool) -> Command | None:
    """Return the command that sets or deletes a field, or None if it cannot be shown."""
    if value is None:
        return Command("config set", [prefix], [f"--unset={name}"])
    if secret or "=" in name:  # the command line cannot set a field whose name contains "="
        return None
    return Command("config set", [prefix, f"{name}={value}"])


async def _check(page: PageRequest, texts: Mapping[str, str | None]) -> str:
    """Check values against the schemas of the running processes, and return any warnings."""
    try:
        warnings = await page.client.config(page.text("name")).check(texts)
    except ConfigInvalid as error:
        advice = "To write it anyway, use the coord command with --force."
        raise ConfigInvalid(f"{message(error, 1000)}. {advice}") from error

    if not warnings:
        return ""
    return f"Warning: {message('; '.join(warnings), 1000)}."


async def _check_rollback(page: PageRequest) -> str:
    config = page.client.config(page.text("name"))
    stored = (await config.stored()).texts
    goal = rolled_back(await config.history(), page.number("to"), stored)
    return await _check(page, {difference.field: difference.after for difference in text_differences(stored, goal)})


async def _save(page: PageRequest) -> str:
    revision = await _update(page, {page.text("field"): page.params.get("value")})
    verb = "Changed" if "value" in page.params else "Deleted"
    return f"{verb} {clip(page.text('field'))} of {clip(page.text('name'))} in revision {revision}"


async def _update(page: PageRequest, texts: Mapping[str, str | None]) -> int:
    """Write fields, unless the configuration has changed since the dialog was opened. Return the new revision."""
    config = page.client.config(page.text("name"), author=page.author_without_user)
    await _check(page, texts)
    await _check_deletions(page)

    try:
        change = await config.update_stored(texts, if_revision=page.number("revision"))
    except ConfigConflict as error:
        raise _conflict(error.fields) from error
    return change.revision


async def _check_deletions(page: PageRequest) -> None:
    """Refuse if there are fewer fields than at the review. `if_revision` misses a deletion outside coord."""
    if len((await _stored(page)).texts) < page.number("fields"):
        raise _conflict(())


def _conflict(fields: Sequence[str]) -> ConfigConflict:
    what = clip(", ".join(fields)) or "the configuration"
    return ConfigConflict(f"Someone else changed {what} while you were editing. Nothing was saved.")


async def _confirm_rollback(page: PageRequest) -> Prompt:
    """Show what a rollback to the revision in the parameter `to` would change."""
    stored = await _stored(page)
    target = page.number("to")

    history = await page.client.config(page.text("name")).history()
    if not any(entry.revision == target for entry in history):
        raise RevisionNotFound(f"revision {target} is no longer in the history")

    differences = text_differences(stored.texts, rolled_back(history, target, stored.texts))
    secrets = secrets_changed_since(history, target)
    note = f". Secrets are not rolled back: {clip(', '.join(secrets))}" if secrets else ""
    if not differences:
        raise UsageError(f"the configuration already has the values of revision {target}{note}")

    return Prompt(
        title=f"Roll back to revision {target}?",
        button="Roll back",
        text=f"The rollback is recorded as a new change, so it can be undone{note}.",
        warning=await _check_rollback(page),
        diff=_diff(page, differences, review=True),
        command=Command("config rollback", [page.text("name"), str(target)]),
        state={"revision": stored.revision, "fields": len(stored.texts)},
    )


async def _rollback(page: PageRequest) -> str:
    """Roll back to the revision `to`, unless the configuration has changed since the dialog was opened."""
    config = page.client.config(page.text("name"), author=page.author_without_user)
    await _check_rollback(page)
    await _check_deletions(page)

    try:
        await config.rollback(page.number("to"), if_revision=page.number("revision"))
    except ConfigConflict as error:
        raise _conflict(error.fields) from error
    return f"Rolled {clip(page.text('name'))} back to revision {page.number('to')}"


VIEWS = {"configs": configs, "config": config}
ACTIONS = {
    "edit-field": Action(_edit),
    "save-field": Action(_confirm_save, _save),
    "rollback": Action(_confirm_rollback, _rollback),
}
