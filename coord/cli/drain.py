"""coord drain: take instances out of load balancing."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from coord.cli import output
from coord.cli.options import options_of

app = typer.Typer(help="Stop sending requests to an instance or a service.", no_args_is_help=True)

Service = Annotated[str, typer.Argument(help="Name of the service.", show_default=False)]
Target = Annotated[str | None, typer.Argument(help="Id or address of an instance; the whole service by default.")]


@app.command()
def add(
    context: typer.Context,
    service: Service,
    instance: Target = None,
    *,
    reason: Annotated[str, typer.Option(help="An explanation for other operators.", show_default=False)],
    duration: Annotated[str | None, typer.Option(help="Remove the drain after this time, such as 30m.")] = None,
) -> None:
    """Drain an instance or a whole service.

    Drains do not apply to the go, traefik and skydns layouts, which other programs read directly.
    """
    options = options_of(context)
    with options.connect() as client:
        seconds = float(duration) if duration and duration.isdecimal() else duration
        drain = client.drains(service).add(instance, reason=reason, duration=seconds)
        addresses = [each.address for each in client.instances(service) if drain.covers(each)]
    if options.json:
        output.as_json({"drain": asdict(drain), "addresses": addresses})
    elif addresses:
        output.line(f"drained {', '.join(addresses)}")
    if not addresses:
        output.problem("coord drain: no registered instance matches; the drain applies to any that registers later")
        output.problem("coord drain: instances registered with --layout go, traefik or skydns cannot be drained")


@app.command()
def remove(context: typer.Context, service: Service, instance: Target = None) -> None:
    """Remove a drain. Exit code 1 if there is none."""
    with options_of(context).connect() as client:
        if not client.drains(service).remove(instance):
            output.problem(f"coord drain: no drain of {instance or 'the whole service'}; see coord drain list")
            raise typer.Exit(1)


@app.command("list")
def list_drains(
    context: typer.Context,
    service: Annotated[str, typer.Argument(help="Name of the service; all services by default.")] = "",
) -> None:
    """List the drains."""
    options = options_of(context)
    with options.connect() as client:
        services = (service,) if service else client.inventory(locks=False).services
        drains = [drain for name in services for drain in client.drains(name).list()]
    output.records(
        options.json,
        "drains",
        [asdict(drain) | ({} if options.json else {"instance": drain.instance or "(all)"}) for drain in drains],
        ("service", "instance", "since", "until", "by", "reason"),
    )
