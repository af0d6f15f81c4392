"""Generates parts of the reference from the code. A page that calls these macros sets ``render_macros: true``."""

from typing import Any

from coord.server.config.flag_table import FLAGS
from tools.docs.api import api, asyncio_api, exceptions
from tools.docs.commands import commands


def server_flags() -> str:
    """Return the table of the flags of ``coord server``."""
    rows = ["| Flag | Default | Description |", "|---|---|---|"]
    for flag in FLAGS.values():
        if flag.text:
            default = f"`{flag.default}`" if flag.default else ""
            rows.append(f"| `--{flag.name}` | {default} | {flag.text} |")
    return "\n".join(rows)


def define_env(env: Any) -> None:
    """Register the macros with Zensical."""
    for macro in (api, asyncio_api, commands, exceptions, server_flags):
        env.macro(macro)
