"""coord unlock: break a lock by revoking its holder's lease."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from coord._core.keys import as_text
from coord._core.process_key import PROCESSES
from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Command, argument, confirm, yes_option

if TYPE_CHECKING:
    from coord import Client
    from coord.types import Contender

_KEYS_SHOWN: Final = 20


@click.command(cls=Command, example="coord unlock invoices --yes")
@argument("name", help="Name of the lock, semaphore or election.")
@click.option("--fence", type=int, help="Only if the holder has this fencing token. Selects one of several holders.")
@yes_option
@click.pass_obj
def unlock(options: Options, name: str, fence: int | None, yes: bool) -> None:
    """Break a lock by revoking its holder's lease.

    This shows the holder and everything else that ends with its lease, and asks for confirmation. The holder keeps
    running until it notices the loss, so only writes that check the fencing token are safe meanwhile.

    Exit status 1 if the lock is not held, or has changed hands before the confirmation.
    """
    client = options.connect()
    holder = _holder(client, name, fence)

    output.problem(f"{name!r} is held by {output.printable(_describe(holder))}.")
    _show_other_keys(client, holder)
    confirm(f"Break {name!r}?", yes=yes)

    # The lock may have changed hands while the question was open.
    current = client.get(holder.key)
    if current is None or (current.create_revision, current.lease) != (holder.create_revision, holder.lease):
        raise click.ClickException("that holder no longer has the lock; nothing was revoked")
    client.lease.revoke(holder.lease, record=True)

    if options.json:
        output.as_json({"name": name, "fence": holder.create_revision, "lease": f"{holder.lease:x}"})
    else:
        output.line(f"revoked lease {holder.lease:x} to break {name!r}")


def _holder(client: Client, name: str, fence: int | None) -> Contender:
    """Return the holder to revoke, which must have the token `fence` if that is given.

    Several holders are accepted only if they share one lease.
    """
    locks = [lock for lock in client.lock_graph(name).locks if lock.name.rstrip("/") == name.rstrip("/")]
    holders = [holder for lock in locks for holder in lock.holders if fence in (None, holder.create_revision)]

    if not holders:
        with_token = "" if fence is None else f" with fencing token {fence}"
        raise click.ClickException(f"{name!r} is not held{with_token}; see coord locks")
    if len({holder.lease for holder in holders}) > 1:
        lines = "".join(f"\n  {output.printable(_describe(holder))}" for holder in holders)
        raise click.UsageError(f"{name!r} has several holders; select one with --fence:{lines}")
    return holders[0]


def _describe(holder: Contender) -> str:
    owner = str(holder.owner) or f"lease {holder.lease:x}"
    return f"{owner}, with fencing token {holder.create_revision}"


def _show_other_keys(client: Client, holder: Contender) -> None:
    """List what else is deleted when the holder's lease is revoked, except for the key that describes its process."""
    lease = client.lease.time_to_live(holder.lease, keys=True)
    process_key = PROCESSES + b"%x" % holder.lease  # in the holder's namespace, which may differ from this client's
    others = sorted(key for key in lease.keys if key != holder.key and not key.endswith(process_key))
    if not others:
        return

    output.problem(f"These locks and keys also end with its lease {holder.lease:x}:")
    for key in others[:_KEYS_SHOWN]:
        output.problem(f"  {output.printable(as_text(key))}")
    if len(others) > _KEYS_SHOWN:
        output.problem(f"  and {len(others) - _KEYS_SHOWN:,} more")
