"""coord lease: list and revoke leases."""

from __future__ import annotations

import click

from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Group

app = Group(help="List and revoke leases.")


@app.command("list", example="coord lease list")
@click.pass_obj
def list_leases(options: Options) -> None:
    """List all leases with their remaining time and their keys."""
    client = options.connect()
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


@app.command(example="coord lease revoke 694d77aa9e38260f")
@click.argument("lease", help="ID of the lease, in hex.")
@click.pass_obj
def revoke(options: Options, lease: str) -> None:
    """Revoke a lease. This breaks its locks; their holder keeps running until it detects the loss."""
    try:
        number = int(lease, 16)
    except ValueError:
        raise click.UsageError(f"{lease!r} is not a hexadecimal number") from None
    options.connect().lease.revoke(number, record=True)
    output.line(f"lease {number:x} revoked")
