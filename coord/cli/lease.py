"""coord lease: list and revoke leases."""

from __future__ import annotations

from typing import Annotated

import typer

from coord.cli import output
from coord.cli.options import options_of

app = typer.Typer(help="List and revoke leases.", no_args_is_help=True)


@app.command("list")
def list_leases(context: typer.Context) -> None:
    """List all leases with their remaining time and their keys."""
    options = options_of(context)
    with options.connect() as client:
        leases = [client.lease.time_to_live(each, keys=True) for each in sorted(client.lease.list())]
    rows = [
        (f"{each.id:x}", each.remaining, [key.decode("utf-8", "backslashreplace") for key in each.keys])
        for each in leases
        if each.exists
    ]
    if options.json:
        output.as_json({"leases": [dict(zip(("id", "remaining", "keys"), row, strict=True)) for row in rows]})
    else:
        output.table(("ID", "REMAINING", "KEYS"), ((name, f"{left}s", " ".join(keys)) for name, left, keys in rows))


@app.command()
def revoke(context: typer.Context, lease: Annotated[str, typer.Argument(help="ID of the lease, in hex.")]) -> None:
    """Revoke a lease. This breaks its locks; their holder keeps running until it detects the loss."""
    try:
        number = int(lease, 16)
    except ValueError:
        raise typer.BadParameter(f"{lease!r} is not a hexadecimal number") from None
    with options_of(context).connect() as client:
        client.lease.revoke(number)
    output.line(f"lease {number:x} revoked")
