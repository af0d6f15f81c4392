"""coord lease: list and revoke leases."""

from __future__ import annotations

from typing import Any

import click

from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Group, argument

app = Group(help="List and revoke leases.")


@app.command("list", example="coord lease list")
@click.pass_obj
def list_leases(options: Options) -> None:
    """List all leases with their remaining time and their keys."""
    client = options.connect()
    leases = [client.lease.time_to_live(lease_id, keys=True) for lease_id in sorted(client.lease.list())]
    rows: list[dict[str, Any]] = [
        {
            "id": f"{lease.id:x}",
            "remaining": lease.remaining,
            "keys": [key.decode("utf-8", "backslashreplace") for key in lease.keys],
        }
        for lease in leases
        if lease.exists
    ]

    if options.json:
        output.as_json({"leases": rows})
    else:
        no_keys = "(none in this namespace)" if client.namespace else ""  # leases belong to the whole cluster
        cells = ((row["id"], f"{row['remaining']}s", " ".join(row["keys"]) or no_keys) for row in rows)
        output.table(("ID", "REMAINING", "KEYS"), cells)


@app.command(example="coord lease revoke 694d77aa9e38260f")
@argument("lease", help="ID of the lease, in hex.")
@click.pass_obj
def revoke(options: Options, lease: str) -> None:
    """Revoke a lease. This breaks its locks; their holder keeps running until it detects the loss."""
    try:
        number = int(lease, 16)
    except ValueError:
        raise click.UsageError(f"{lease!r} is not a hexadecimal number") from None

    options.connect().lease.revoke(number, record=True)
    output.line(f"lease {number:x} revoked")
