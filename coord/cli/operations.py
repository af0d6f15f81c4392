"""coord list and coord doctor: list objects and diagnose problems."""

from __future__ import annotations

from dataclasses import asdict

import typer

from coord.cli import output
from coord.cli.options import options_of

KINDS = ("locks", "elections", "services", "queues", "jobs", "configs")
WARNINGS_ONLY = 3


def add(app: typer.Typer) -> None:
    """Register the commands."""
    app.command("list")(list_objects)
    app.command()(doctor)


def list_objects(context: typer.Context) -> None:
    """List locks, services, queues and other objects."""
    options = options_of(context)
    with options.connect() as client:
        inventory = client.inventory()
    names = {kind: getattr(inventory, kind) for kind in KINDS}
    if options.json:
        output.as_json({"revision": inventory.revision, "complete": inventory.complete, **names})
        return
    output.table(("KIND", "NAME"), ((kind.removesuffix("s"), name) for kind in KINDS for name in names[kind]))
    if not inventory.complete:
        output.problem("coord list: the store is too large to find all locks and elections; use coord locks PREFIX")


def doctor(context: typer.Context) -> None:
    """Find problems and suggest fixes.

    The exit code is 1 if there are errors, 3 if there are only warnings, and otherwise 0.
    """
    options = options_of(context)
    with options.connect() as client:
        findings = client.doctor(timeout=options.timeout)
    if options.json:
        output.as_json({"findings": [asdict(finding) for finding in findings]})
    elif not findings:
        output.line("No problems found.")
    else:
        for finding in findings:
            subject = f"{finding.kind} {finding.name}".strip()
            output.line(output.printable(f"{finding.severity}: {subject}: {finding.message}"))
            output.line(output.printable(f"  {finding.advice}"))
    severities = {finding.severity for finding in findings}
    raise typer.Exit(1 if "error" in severities else WARNINGS_ONLY if "warning" in severities else 0)
