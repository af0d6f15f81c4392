"""The reference lists the fields of log messages as the code writes them. Users' alerts depend on these names."""

import ast
import re

from tests.style.sources import ROOT, library

REFERENCE = (ROOT / "docs/operations/monitoring.md").read_text(encoding="utf-8")

COMPUTED = {"lost", "duplicate", "failed", "dead", "interrupted", "not_ready"}
"""The events that are not spelled out in a call of `log_fields`. Their own tests check them."""


def table(heading: str) -> list[list[str]]:
    """Return the cells of the table in a section of the reference, without its header."""
    section = REFERENCE.split(f"## {heading}\n")[1].split("\n#")[0]
    _header, *rows = re.findall(r"^\| (.*) \|$", section, re.MULTILINE)
    return [row.split(" | ") for row in rows]


def documented_fields() -> dict[str, frozenset[str]]:
    """Return the names of the other fields of each event."""
    return {
        event: frozenset(re.findall(r"`coord_(\w+)`", fields))
        for events, fields in table("Fields")
        for event in re.findall(r"\w+", events)
    }


def test_every_alert_has_an_event_with_documented_fields() -> None:
    alerts = {event.strip("`") for _message, event, *_ in table("Messages that deserve an alert")}
    assert alerts
    assert alerts <= documented_fields().keys()


def test_the_code_logs_the_documented_fields() -> None:
    nodes = [node for source in library() if "log_fields(" in source.text for node in ast.walk(source.tree)]
    calls = [node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func) == "log_fields"]

    logged = set()
    for call in calls:
        fields = {keyword.arg: keyword.value for keyword in call.keywords}
        event = fields.pop("event", None)
        if isinstance(event, ast.Constant) and event.value not in COMPUTED:
            logged.add((event.value, frozenset(fields)))

    assert logged == {(event, fields) for event, fields in documented_fields().items() if event not in COMPUTED}
