"""coord drain: take instances out of load balancing."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence
from dataclasses import asdict

import click

from coord._core.redaction import with_masked_password
from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import DURATION, Group, argument

app = Group(help="Stop sending requests to an instance or a service.")

_service_argument = argument("service", help="Name of the service.")
_target_argument = argument(
    "instance", required=False, help="Id or address of an instance; the whole service by default."
)


@app.command(example="coord drain add orders 127.0.0.1:8080 --reason upgrade --duration 30m")
@_service_argument
@_target_argument
@click.option("--reason", required=True, help="An explanation for other operators.")
@click.option("--duration", type=DURATION, help="Remove the drain after this time, such as 30m.")
@click.pass_obj
def add(options: Options, service: str, instance: str | None, reason: str, duration: float | None) -> None:
    """Drain an instance or a whole service.

    Drains do not apply to the go, traefik and skydns layouts, which other programs read directly.
    """
    client = options.connect()
    drain = client.drains(service).add(instance, reason=reason, duration=duration)
    addresses = [registered.address for registered in client.registered(service) if drain.covers(registered)]

    if options.json:
        output.as_json({"drain": asdict(drain), "addresses": addresses})
    elif addresses:
        output.line("drained " + ", ".join(with_masked_password(address, "***") for address in addresses))

    if not addresses:
        output.problem(
            f"coord drain: no registered instance of {service!r} matches; check the name with `coord services` "
            "(instances in other layouts cannot be drained)"
        )
        output.problem(
            "coord drain: the drain is stored, and applies to any that registers later; "
            f"remove it with `{_removal(service, instance)}`"
        )


def _removal(service: str, instance: str | None) -> str:
    """Return the command that removes a drain."""
    words = [service, with_masked_password(instance, "***")] if instance else [service]
    separator = ["--"] if any(word.startswith("-") for word in words) else []
    return shlex.join(["coord", "drain", "remove", *separator, *words])


@app.command(example="coord drain remove orders 127.0.0.1:8080")
@_service_argument
@_target_argument
@click.pass_obj
def remove(options: Options, service: str, instance: str | None) -> None:
    """Remove a drain. Exit status 1 if there is none."""
    if not options.connect().drains(service).remove(instance):
        target = with_masked_password(instance or "the whole service", "***")
        output.problem(f"coord drain: no drain of {target}; see coord drain list")
        sys.exit(1)


@app.command("list", example="coord drain list")
@argument("service", default="", help="Name of the service; all services by default.")
@click.pass_obj
def list_drains(options: Options, service: str) -> None:
    """List the drains."""
    client = options.connect()
    services: Sequence[str] = [service]
    if not service:
        services = client.inventory(locks=False).services

    rows = [asdict(drain) for name in services for drain in client.drains(name).list()]
    if not options.json:
        for row in rows:
            row["instance"] = with_masked_password(row["instance"] or "(all)", "***")
    output.records(options.json, "drains", rows, ("service", "instance", "since", "until", "by", "reason"))
