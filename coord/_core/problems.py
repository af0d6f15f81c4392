"""A problem that only its own process can see, such as a failing callback, and how a process key lists it.

Recipes report problems through `coord.recipes._base.problems`, the keeper publishes them
(`coord._backend.problem_publisher`), and `doctor` reads them (`coord._client.diagnostics.process_checks`).
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

from coord._core.ops import Put

PROBLEMS_MAX: Final = 20
"""The most problems that one process key lists."""

TEXT_MAX: Final = 200
"""The most characters in one field of a stored problem."""


class Problem(NamedTuple):
    """What fails or waits in a process.

    Attributes:
        severity: "warning" if it is failing now and has for a while, otherwise "info".
        kind: The kind of object, as in a `Finding`.
        name: The name of the object.
        message: What the process saw.
        error: The name of the exception's type, if there is one. Never its text, which may quote secrets.
    """

    severity: Literal["warning", "info"]
    kind: str
    name: str
    message: str
    error: str = ""

    def shortened(self) -> Problem:
        """Return a copy with at most `TEXT_MAX` characters in each field."""
        return Problem(
            severity=self.severity,
            kind=self.kind[:TEXT_MAX],
            name=self.name[:TEXT_MAX],
            message=self.message[:TEXT_MAX],
            error=self.error[:TEXT_MAX],
        )


def warnings_first(problem: Problem) -> tuple[bool, bool, Problem]:
    """Return a problem's sort key. Errors precede waits, so that many waits cannot displace them from a list."""
    return problem.severity != "warning", not problem.error, problem


def with_problems(process_key: Put, problems: Sequence[Problem]) -> Put:
    """Return the write of a process key that also lists these problems. Without any, the key has no such field."""
    if not problems:
        return process_key

    fields = json.loads(process_key.value)
    fields["problems"] = [problem._asdict() for problem in problems]
    return process_key._replace(value=json.dumps(fields, separators=(",", ":")).encode())


def parse_problems(value: bytes) -> list[Problem]:
    """Return the problems in the value of a process key. Any client may have written it, so the limits apply again.

    Raises:
        ValueError, LookupError, TypeError, AttributeError, RecursionError: If the value has another shape.
    """
    problems = []
    for fields in json.loads(value).get("problems", [])[:PROBLEMS_MAX]:
        problem = Problem(
            severity="warning" if fields["severity"] == "warning" else "info",
            kind=untrusted_text(fields["kind"]),
            name=untrusted_text(fields["name"]),
            message=untrusted_text(fields["message"]),
            error=untrusted_text(fields["error"]),
        )
        problems.append(problem)
    return problems


def untrusted_text(text: object) -> str:
    """Shorten a stored string, and escape its lone surrogates, which JSON allows but UTF-8 cannot encode.

    Raises:
        TypeError: If it is not a str.
    """
    if not isinstance(text, str):
        raise TypeError(f"the field must be a str, got {type(text).__name__}")
    return text[:TEXT_MAX].encode(errors="backslashreplace").decode()[:TEXT_MAX]
