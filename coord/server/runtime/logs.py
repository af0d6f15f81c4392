"""Server logging in zap's format (level, ts, caller, msg), which etcd monitoring tools can parse.

Server code logs through `logger`, which passes structured events to the standard library's logger ``coord.server`` and
configures nothing. An application that embeds a server decides what happens to its log lines; by default they are
dropped. A server process calls `configure` once.
"""

from __future__ import annotations

import datetime
import logging
import os
import sys
from collections.abc import MutableMapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import structlog

ROOT = "coord.server"
_LEVELS = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warn": logging.WARNING,
    "error": logging.ERROR,
    "panic": logging.CRITICAL,
    "fatal": logging.CRITICAL,
}
_CALLSITE = structlog.processors.CallsiteParameterAdder(
    {structlog.processors.CallsiteParameter.PATHNAME, structlog.processors.CallsiteParameter.LINENO}
)
_STDERR = ("default", "systemd/journal")  # journald captures a service's stderr
_NOT_FIELDS = ("event", "exception", "pathname", "lineno")
_LEVEL_NAMES = {"warning": "warn", "critical": "fatal"}

logging.getLogger(ROOT).addHandler(logging.NullHandler())


class _Event(dict[str, Any]):
    """An event that renders readably in applications that embed a server and format their own logs."""

    def __str__(self) -> str:
        fields = [f"{name}={value}" for name, value in self.items() if name not in _NOT_FIELDS]
        text = " ".join([str(self.get("event", "")), *fields])
        if "exception" in self:
            text += f"\n{self['exception']}"
        return text

    @classmethod
    def processor(cls, _logger: Any, _method: str, event: MutableMapping[str, Any]) -> _Event:
        return cls(event)


def logger(name: str = ROOT) -> Any:
    """Return a structured logger: ``logger(__name__).info("ready to serve client requests", address=…)``.

    It ignores structlog's global configuration, which belongs to the application.
    """
    return structlog.wrap_logger(
        logging.getLogger(name),
        processors=[
            structlog.stdlib.filter_by_level,
            _CALLSITE,
            structlog.processors.format_exc_info,
            _Event.processor,
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=True,
    )


def configure(level: str, style: str, outputs: Sequence[str]) -> list[logging.Handler]:
    """Write log lines to `outputs` in `style` ("json" or "console"), and return the handlers for `release`.

    Raises:
        OSError: An output file cannot be opened.
    """
    formatter = structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=[structlog.stdlib.ExtraAdder()],
        processors=[_zap_fields, structlog.stdlib.ProcessorFormatter.remove_processors_meta, *_renderers(style)],
    )

    # Several names mean stderr, and each destination gets only one handler.
    destinations = ["stderr" if output in _STDERR else output for output in outputs or ("default",)]
    handlers: list[logging.Handler] = []
    for destination in dict.fromkeys(destinations):
        handler = _make_handler(destination)
        handler.setFormatter(formatter)
        handlers.append(handler)

    root = logging.getLogger("coord")
    root.setLevel(_LEVELS[level])
    root.propagate = False
    for handler in handlers:
        root.addHandler(handler)
    return handlers


def _make_handler(destination: str) -> logging.Handler:
    """Return the handler for a standard stream, /dev/null or a file."""
    if destination == "stderr":
        return logging.StreamHandler(sys.stderr)
    if destination == "stdout":
        return logging.StreamHandler(sys.stdout)
    if destination == "/dev/null":
        return logging.NullHandler()

    # Create the file first, so that only its owner can read it.
    with suppress(FileExistsError):
        Path(destination).touch(0o600, exist_ok=False)
    return logging.FileHandler(destination, encoding="utf-8")


def release(handlers: Sequence[logging.Handler]) -> None:
    """Undo `configure`."""
    root = logging.getLogger("coord")
    for handler in handlers:
        root.removeHandler(handler)
        handler.close()
    root.propagate = True
    root.setLevel(logging.NOTSET)


def _zap_fields(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> dict[str, Any]:
    """Return the event with zap's fields first."""
    record: logging.LogRecord = event["_record"]
    level = record.levelname.lower()
    time = datetime.datetime.fromtimestamp(record.created, datetime.UTC)
    fields: dict[str, Any] = {
        "level": _LEVEL_NAMES.get(level, level),
        "ts": time.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "caller": _caller(event.pop("pathname", record.pathname), event.pop("lineno", record.lineno)),
        "msg": event.pop("event", ""),
    }

    # The event's other fields follow, and the stack trace comes last.
    trace = event.pop("exception", "")
    event.pop("exc_info", None)
    fields.update(event)
    if record.exc_info and record.exc_info[1] is not None:
        trace = logging.Formatter().formatException(record.exc_info)
    if trace:
        fields["stacktrace"] = trace
    return fields


def _caller(path: str, line: int) -> str:
    folder, file = os.path.split(path)
    return f"{os.path.basename(folder)}/{file}:{line}"


def _renderers(style: str) -> list[Any]:
    if style == "json":
        return [structlog.processors.JSONRenderer(default=str, separators=(",", ":"))]
    return [_console]


def _console(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> str:
    """Format a line like zap's console encoder: tab-separated columns, then the stack trace."""
    trace = event.pop("stacktrace", "")
    columns = [str(event.pop(name)) for name in ("ts", "level", "caller", "msg")]
    if event:
        fields = structlog.processors.JSONRenderer(default=str)(None, "", event)
        columns.append(fields if isinstance(fields, str) else fields.decode())

    line = "\t".join(columns)
    if trace:
        line += f"\n{trace}"
    return line
