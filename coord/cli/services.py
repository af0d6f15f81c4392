"""coord register and coord services: register an instance of a service, and list the instances."""

from __future__ import annotations

import signal
from typing import Annotated, Any

import typer

from coord._core.waiting import Mailbox
from coord._system.processes import HANGUP
from coord.cli import output, processes
from coord.cli.health_checks import health_check
from coord.cli.options import options_of
from coord.recipes.registry.layouts import Layout


def add(app: typer.Typer) -> None:
    """Register the commands."""
    app.command()(register)
    app.command()(services)


def register(
    context: typer.Context,
    service: Annotated[str, typer.Argument(help="Name of the service.", show_default=False)],
    address: Annotated[str, typer.Argument(help="Address of the instance.", show_default=False)],
    command: Annotated[
        list[str] | None,
        typer.Argument(help="Command to run while it is registered, after --.", show_default=False),
    ] = None,
    meta: Annotated[list[str] | None, typer.Option(help="Metadata as NAME=VALUE. Can be repeated.")] = None,
    weight: Annotated[int, typer.Option(min=0, help="Relative share of the requests for this instance.")] = 1,
    zone: Annotated[str, typer.Option(help="Zone of the instance.")] = "",
    ttl: Annotated[float, typer.Option(help="Seconds until the registration is removed if coord dies.")] = 10.0,
    drain: Annotated[
        float, typer.Option(min=0, help="Seconds from deregistration to the SIGTERM for the command.")
    ] = 0.0,
    layout: Annotated[
        Layout, typer.Option(help="Program that reads the registration: Go, Traefik, CoreDNS.")
    ] = "coord",
    check_http: Annotated[str | None, typer.Option(help="Healthy while this URL returns a status below 400.")] = None,
    check_tcp: Annotated[str | None, typer.Option(help="Healthy while HOST:PORT accepts connections.")] = None,
    check_cmd: Annotated[str | None, typer.Option(help="Healthy while this shell command exits with 0.")] = None,
    check_every: Annotated[float, typer.Option(help="Seconds between two checks.")] = 10.0,
    check_timeout: Annotated[float, typer.Option(help="Seconds a check may take, up to --check-every.")] = 5.0,
    check_failures: Annotated[int, typer.Option(help="Consecutive failures that make it unhealthy.")] = 3,
) -> None:
    """Register an instance of a service.

    It stays registered until coord is interrupted or the given command exits, in which case the command's exit code is
    returned. On SIGTERM, the instance is deregistered before the command receives the signal.
    """
    metadata = dict(_pair(word) for word in meta or [])
    options = options_of(context)
    check_timeout = min(check_timeout, check_every)
    check = health_check(check_http, check_tcp, check_cmd, check_timeout)
    ended = Mailbox()
    with (
        processes.handle_signals((signal.SIGTERM, signal.SIGINT, HANGUP), lambda _number, _frame: ended.post()),
        options.connect() as client,
        client.register(
            service,
            address,
            metadata=metadata,
            weight=weight,
            zone=zone,
            ttl=ttl,
            layout=layout,
            check=check,
            check_every=check_every,
            check_timeout=check_timeout,
            check_failures=check_failures,
        ) as registration,
    ):
        if not command:
            output.line(f"registered {registration.instance.id} as {service} at {address}")
            ended.wait()
        elif not ended.wait(0):

            def leave() -> None:
                registration.close()
                Mailbox().wait(drain)  # gives clients and proxies time to notice

            raise typer.Exit(processes.run(command, before_sigterm=leave))


def services(
    context: typer.Context,
    service: Annotated[str, typer.Argument(help="Name of the service; all services by default.")] = "",
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep running and print every change.")] = False,
) -> None:
    """List the registered instances."""
    options = options_of(context)
    with options.connect() as client:
        if follow:
            with client.discover(service) as view:  # fails if there is no server, instead of waiting for it
                _follow(options.json, view)
            return
        instances = client.instances(service)
    if options.json:
        output.as_json({"instances": [_document(instance) for instance in instances]})
        return
    output.table(
        ("SERVICE", "ID", "ADDRESS", "STATE", "ZONE", "WEIGHT", "METADATA"),
        (
            (
                instance.service,
                instance.id,
                instance.address,
                instance.state + (",drained" if instance.drained else ""),
                instance.zone,
                str(instance.weight),
                " ".join(f"{name}={value}" for name, value in instance.metadata.items()),
            )
            for instance in instances
        ),
    )


def _follow(as_json: bool, view: Any) -> None:
    for change in view.changes():
        instance = change.instance
        if as_json:
            output.as_json({"change": change.kind.value, "instance": _document(instance)})
        else:
            output.line(f"{change.kind.value:8} {instance.service} {instance.id} {instance.address}")


def _document(instance: Any) -> dict[str, Any]:
    return {
        "service": instance.service,
        "id": instance.id,
        "address": instance.address,
        "state": instance.state,
        "drained": instance.drained,
        "zone": instance.zone,
        "weight": instance.weight,
        "metadata": dict(instance.metadata),
    }


def _pair(word: str) -> tuple[str, str]:
    name, equals, value = word.partition("=")
    if not equals or not name:
        raise typer.BadParameter(f"{word!r} is not NAME=VALUE", param_hint="--meta")
    return name, value
