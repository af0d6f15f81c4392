"""Template filters, and the conversion between values and URL parameters."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

from markupsafe import Markup, escape

from coord._core.keys import as_text
from coord._core.redaction import with_masked_password
from coord.console.escaping import clip, is_long, may_have_lost_bytes, message, to_bytes
from coord.console.long_keys import abbreviate
from coord.console.masking import MASK, address, masked_key
from coord.errors import SpaceExceeded
from coord.recipes.membership.shards import describe_shards
from coord.recipes.queue.gate import describe_gate
from coord.types import Contender, JobFailure, OwnerInfo, ProcessInfo

_UNITS: Final = ((86400, "d"), (3600, "h"), (60, "min"))
_YEAR_3000: Final = 32503680000


def encode_params(params: Mapping[str, object]) -> str:
    """Encode a query string that preserves bytes which are not UTF-8. Parameters that are None are left out."""
    return urlencode({name: to_bytes(value) for name, value in params.items() if value is not None}, safe="/")


def decode_params(query: str | bytes) -> dict[str, str]:
    """Decode a query string or a form. Bytes that are not UTF-8 become surrogates."""
    text = query if isinstance(query, str) else query.decode("utf-8", "surrogateescape")
    return dict(parse_qsl(text, keep_blank_values=True, errors="surrogateescape"))


def duration(seconds: float) -> str:
    """Format a duration in the largest unit that gives a value of at least 2."""
    for length, unit in _UNITS:
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s"


def exact_duration(seconds: float) -> str:
    """Format a duration to the second, or below a minute to a tenth of a second."""
    if seconds < 60:
        return f"{seconds:.1f} s"

    parts = []
    rest = round(seconds)
    for length, unit in (*_UNITS, (1, "s")):
        count, rest = divmod(rest, length)
        if count:
            parts.append(f"{count} {unit}")
    return " ".join(parts)


def schedule(text: str) -> str:
    """Format the schedule of a periodic job. An interval such as "7200 s" becomes "every 2 h"."""
    if (match := re.fullmatch(r"(\d{1,9}) s", text)) is None:
        return clip(text, 60)

    seconds = int(match[1])
    for length, unit in _UNITS:
        if seconds % length == 0:
            return f"every {seconds // length} {unit}"
    return f"every {text}"


def labelled(row: Markup, columns: Sequence[str]) -> Markup:
    """Label each cell of a row with its column name, which narrow windows show instead of the table header."""
    labels = (escape(column.partition(":")[0]) for column in columns if column != "actions")
    return Markup(re.sub("<td", lambda _: f'<td data-label="{next(labels, "")}"', row))


def since(timestamp: float, now: float) -> Markup:
    """Format the time from a Unix time until `now`, with the absolute time as its tooltip."""
    if not 0 < timestamp < _YEAR_3000:
        return when(None)

    elapsed = max(0.0, now - timestamp)  # the other host's clock may be ahead
    return _with_exact_time(duration(elapsed), timestamp)


def when(timestamp: float | None, unknown: str = "unknown") -> Markup:
    """Format a Unix time relative to now, with the absolute time as its tooltip. An implausible one is `unknown`."""
    if not timestamp or not 0 < timestamp < _YEAR_3000:
        return Markup('<span class="muted">{}</span>').format(unknown)

    elapsed = time.time() - timestamp
    if abs(elapsed) < 1:
        text = "just now" if elapsed >= 0 else "now"
    elif elapsed > 0:
        text = f"{duration(elapsed)} ago"
    else:
        text = f"in {duration(-elapsed)}"
    return _with_exact_time(text, timestamp)


def _with_exact_time(text: str, timestamp: float) -> Markup:
    return Markup('<time title="{}">{}</time>').format(format_time(timestamp), text)


def format_time(timestamp: float) -> str:
    """Format a Unix time with its date and the local time zone."""
    return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(timestamp))


def size(count: float) -> str:
    """Format a number of bytes."""
    for scale, unit in ((2**30, "GiB"), (2**20, "MiB"), (2**10, "KiB")):
        if count >= scale:
            return f"{count / scale:.1f} {unit}"
    return f"{count:.0f} B"


def plural(count: int, noun: str) -> str:
    """Format a count with its noun."""
    suffix = "" if count == 1 else "s"
    return f"{count:,} {noun}{suffix}"


def host_and_pid(of: OwnerInfo | ProcessInfo | JobFailure) -> str:
    """Describe a process like `ProcessInfo` does, but clip each part, so that a long hostname cannot hide the ID."""
    return f"{clip(of.host, 60)} (pid {clip(of.pid, 12)})"


def process(owner: OwnerInfo) -> str:
    """Describe an owner's process, or the custom value that the owner stored instead."""
    if owner.host:
        return host_and_pid(owner)
    return address(owner.raw, 60)


def who(contender: Contender) -> str:
    """Describe a holder or waiter."""
    return process(contender.owner) or f"lease {contender.lease:x}"


def sentence(text: str, limit: int = 400) -> str:
    """Format a text from the history. It may quote a leader's value, which can be an address with a password."""
    words = text.split(" ")[:limit]
    return message(" ".join(with_masked_password(word, MASK) for word in words), limit)


def explain(error: object) -> str:
    """Format an error as a sentence that another one can follow."""
    if isinstance(error, SpaceExceeded):
        return "The database is full, so the cluster refuses writes. The Cluster page says how to free space."
    return message(error).removesuffix(".") + "."


def pretty(text: str) -> str:
    """Indent a JSON object or array, unless that would change more than spaces, for example by rounding a number."""
    try:
        parsed = json.loads(text)
        if not isinstance(parsed, dict | list):
            return text

        # Apart from spaces, encoding the value again must give the same text.
        compact = json.dumps(parsed, separators=(",", ":"), ensure_ascii=False)
        if compact.replace(" ", "") != text.replace(" ", ""):
            return text

        # Indenting a deeply nested value multiplies its size.
        return message(json.dumps(parsed, indent=2, ensure_ascii=False), 10 * len(text))
    except ValueError, RecursionError:
        return text


FILTERS: Final[dict[str, Any]] = {
    "abbreviate": abbreviate,
    "address": address,
    "as_text": as_text,
    "clip": clip,
    "describe_gate": describe_gate,
    "describe_shards": describe_shards,
    "duration": duration,
    "explain": explain,
    "format_time": format_time,
    "hex": "{:x}".format,
    "host_and_pid": host_and_pid,
    "is_long": is_long,
    "labelled": labelled,
    "masked_key": masked_key,
    "may_have_lost_bytes": may_have_lost_bytes,
    "message": message,
    "number": "{:,}".format,
    "params": encode_params,
    "plural": plural,
    "pretty": pretty,
    "process": process,
    "schedule": schedule,
    "sentence": sentence,
    "since": since,
    "size": size,
    "when": when,
    "who": who,
}
