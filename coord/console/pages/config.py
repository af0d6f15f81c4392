"""Configuration: fields, history, and changes with a diff and compare-and-swap."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from coord.console.commands import Command
from coord.console.formatting import to_bytes
from coord.console.line_endings import restore_line_endings
from coord.console.masking import MASK, clip
from coord.console.page import Action, Field, PageRequest, Prompt
from coord.errors import ConfigConflict, ConfigInvalid, PermissionDenied, RevisionNotFound, UsageError
from coord.types import StoredConfig

_MAX_FIELDS: Final = 10_000
_MAX_DIFF: Final = 20


async def configs(page: PageRequest) -> dict[str, Any]:
    """List the configurations that have a history."""
    inventory = await page.account.inventory()
    return {"names": inventory and page.paginate([name for name in inventory.configs if page.matches(name)])}


async def config(page: PageRequest) -> dict[str, Any]:
    """Show the fields and the history of one configuration."""
    stored = await _stored(page)
    history = await page.client.config(page.text("name")).history()
    entries = page.paginate(list(zip(history, (None, *history), strict=False))[::-1], "history", 10)
    return {
        "stored": stored,
        "key_of": partial(_key, page),
        "fields": page.paginate(sorted(item for item in stored.texts.items() if page.matches(item[0]))),
        "history": entries,
        **await _processes(page),
        "diffs": [_diff(page, before.texts if before else {}, entry.texts) for entry, before in entries.items],
    }


async def _processes(page: PageRequest) -> dict[str, Any]:
    """List the processes that have the configuration open, those without its latest change first."""
    try:
        status = await page.client.config(page.text("name")).status()
    except PermissionDenied:
        return {"status": None}
    processes = sorted(status.processes, key=lambda each: each.state(status.revision), reverse=True)
    states = Counter(each.state(status.revision) for each in processes)
    return {"status": status, "processes": page.paginate(processes, "processes", 10), "states": states}


async def _stored(page: PageRequest) -> StoredConfig:
    found = page.client.config(page.text("name"))
    if (await page.client.range(found.prefix, prefix=True, count_only=True)).count > _MAX_FIELDS:
        raise UsageError(f"{clip(found.prefix)} has more than {_MAX_FIELDS:,} keys; browse it under Keys instead")
    return await found.stored()


def _key(page: PageRequest, field: str) -> bytes:
    return page.raw("name").rstrip(b"/") + b"/" + to_bytes(field)


def _diff(
    page: PageRequest, before: Mapping[str, str], after: Mapping[str, str], limit: int = 200
) -> list[tuple[str, str | None, str | None]]:
    changed = sorted(name for name in before.keys() | after.keys() if before.get(name) != after.get(name))
    shown = [
        (name, *page.values.change(_key(page, name), before.get(name), after.get(name), limit))
        for name in changed[:_MAX_DIFF]
    ]
    return [*shown, (f"and {len(changed) - _MAX_DIFF:,} more", None, None)] if changed[_MAX_DIFF:] else shown


async def _edit(page: PageRequest) -> Prompt:
    stored, name = await _stored(page), page.text("field")
    value = stored.texts.get(name, "")
    if not page.values.shows(_key(page, name), value):
        value, hint = "", "The current value is hidden. Enter a new one."
    elif to_bytes(value).decode("utf-8", "replace") != value or "\0" in value:
        value, hint = "", "The current value is not text. Enter a new one."
    else:
        hint = "Plain text for strings, JSON for other types."
    withheld = value != stored.texts.get(name, "")  # submitting the empty field would erase the value
    fields = [Field("value", "Value", value, hint, required=withheld, multiline=True)]
    return Prompt(
        f"Edit {clip(name)}" if name else "Add a field",
        "Review change",
        fields=fields if name else [Field("field", "Field", hint="A path, such as db/host.", required=True), *fields],
        state={"revision": stored.revision, "edited": 1},
        next="save-field",
    )


async def _confirm_save(page: PageRequest) -> Prompt:
    stored, prefix, name, value = await _stored(page), page.text("name"), page.text("field"), page.params.get("value")
    if value is not None and "edited" in page.params:
        value = restore_line_endings(value, stored.texts.get(name, ""))
    if stored.texts.get(name) == value:
        raise UsageError("the field already has this value")
    key, before = _key(page, name), stored.texts.get(name)
    if before is None or page.values.shows(key, before):  # the new value is the viewer's own input
        old, new = replace(page.values, shown=True).change(key, before, value, 5000)
    else:
        old, new = MASK, replace(page.values, shown=True).change(key, None, value, 5000)[1]
    below = sorted(path for path in stored.texts if path.startswith(name + "/"))
    command: Command | None = None  # the command line cannot set a field whose name contains "="
    if value is None:
        command = Command("config set", [prefix], [f"--unset={name}"])
    elif "=" not in name and new != MASK:
        command = Command("config set", [prefix, f"{name}={value}"])
    return Prompt(
        f"Change {clip(prefix)}?",
        "Save",
        text="Running programs pick this up immediately." + " The fields below it are replaced:" * bool(below),
        items=[clip(path) for path in below[:_MAX_DIFF]],
        warning=await _check(page, {name: value}),
        diff=[(name, old, new)],
        command=command,
        state={"revision": page.number("revision") or stored.revision, "value": value},
    )


async def _check(page: PageRequest, texts: Mapping[str, str | None]) -> str:
    """Check values against the schemas of the running processes, and return any warnings."""
    try:
        warnings = await page.client.config(page.text("name")).check(texts)
    except ConfigInvalid as error:
        raise ConfigInvalid(f"{clip(error, 1000)}. To write it anyway, use the coord command with --force.") from error
    return f"Warning: {clip('; '.join(warnings), 1000)}." if warnings else ""


async def _check_rollback(page: PageRequest) -> str:
    differences = await page.client.config(page.text("name")).diff(page.number("to"))
    return await _check(page, {each.field: each.before for each in differences})


async def _save(page: PageRequest) -> str:
    revision = await _update(page, {page.text("field"): page.params.get("value")})
    return f"Changed {clip(page.text('field'))} of {clip(page.text('name'))} in revision {revision}"


async def _update(page: PageRequest, texts: Mapping[str, str | None]) -> int:
    found = page.client.config(page.text("name"), author=_author(page))
    await _check(page, texts)
    try:
        return (await found.update_stored(texts, if_revision=page.number("revision"))).revision
    except ConfigConflict as error:
        raise _conflict(error.fields) from error


def _author(page: PageRequest) -> str:
    return "console" if page.client.user else page.author  # the library adds the user


def _conflict(fields: Sequence[str]) -> ConfigConflict:
    what = clip(", ".join(fields)) or "the configuration"
    return ConfigConflict(f"Someone else changed {what} while you were editing. Nothing was saved.")


async def _confirm_rollback(page: PageRequest) -> Prompt:
    stored, target = await _stored(page), page.number("to")
    history = await page.client.config(page.text("name")).history()
    entry = next((entry for entry in history if entry.revision == target), None)
    if entry is None:
        raise RevisionNotFound(f"revision {target} is no longer in the history")
    return Prompt(
        f"Roll back to revision {target}?",
        "Roll back",
        text="The rollback is recorded as a new change, so it can be undone.",
        warning=await _check_rollback(page),
        diff=_diff(page, stored.texts, entry.texts, 1000),
        command=Command("config rollback", [page.text("name"), str(target)]),
        state={"revision": stored.revision},
    )


async def _rollback(page: PageRequest) -> str:
    found = page.client.config(page.text("name"), author=_author(page))
    await _check_rollback(page)
    try:
        await found.rollback(page.number("to"), if_revision=page.number("revision"))
    except ConfigConflict as error:
        raise _conflict(error.fields) from error
    return f"Rolled {clip(page.text('name'))} back to revision {page.number('to')}"


VIEWS = {"configs": configs, "config": config}
ACTIONS = {
    "edit-field": Action(_edit),
    "save-field": Action(_confirm_save, _save),
    "rollback": Action(_confirm_rollback, _rollback),
}
