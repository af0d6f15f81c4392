"""Writes docs/reference/compatibility.md from the tables that tests check against real servers.

python -m tests.support.compatibility
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from coord._wire.methods import DEFRAGMENT, KV_RANGE_STREAM, METHODS, SNAPSHOT
from coord.server.config.flag_table import FLAGS, GATES, Support
from tests.conformance.differences import BY_CASE, CRASH, DIFFERENCES, Difference
from tests.e2e.etcd_suites import FAILING, NOT_APPLICABLE

PAGE = Path(__file__).parents[2] / "docs/reference/compatibility.md"

_TEXT = """\
# Compatibility with etcd

The server behaves like etcd 3.7, with the exceptions on this page. `python -m tests.support.compatibility` writes the
page from the tables that the project's tests check with both servers.

## Calls

| service | same | different | not supported |
|---|---|---|---|
{calls}

gRPC's health service is the same, too. Messages and codes of errors are those of etcd.

RangeStream and Snapshot differ because a connection runs only so many at a time. A connection has
[more limits](server-behavior.md#connections) that etcd does not have. Defragment is refused while the member
sends a snapshot. The other differences are [below](#all-differences).

## HTTP

| path | |
|---|---|
{paths}

`/v3/…` is the JSON gateway. It ignores the common name in a client's certificate, where etcd refuses the request. Its
other differences are [below](#all-differences). These paths need HTTP/1.1, and the pages only answer GET.

## Flags

{flags}

Different:

{different}

Names with the prefix `experimental-` are accepted, too. The hidden flags of etcd 0.4, which etcd ignores, are not.

[Server flags](server-flags.md) says what the flags mean.

## All differences

Where releases of etcd differ, the server behaves like the newest one.

| case | coord | other releases of etcd | reason |
|---|---|---|---|
{differences}

## etcd's own tests

`python -m tests.e2e.etcd_suites --all` runs the suites `common` and `e2e` of etcd 3.7 with this server, and prints how
many tests of each pass: at the last count 81 of 82 and 165 of 180. Some have tight time limits and need an idle
machine. These fail:

| tests | reason |
|---|---|
{failing}

Tests that skip themselves are not counted. Neither are these, which only etcd can pass:

| tests | reason |
|---|---|
{not_applicable}
"""

PATHS = {
    "/v3/…": "",
    "/v2/…": "like etcd 3.4, [with a few exceptions](../operations/v2.md#differences-from-etcd-34)",
    "/version": "",
    "/health": "",
    "/livez": "",
    "/readyz": "",
    "/metrics": "etcd's names, but only what this server measures",
    "/debug/vars": "only the state of Raft",
    "/debug/pprof": "",
}
_LIMITED = {"/v2/…", "/metrics", "/debug/vars"}
_MISSING = {"/debug/pprof"}

_SUPPORT = {
    Support.SET: "Same",
    Support.ACCEPTED: "Accepted without effect, and with a warning unless they have their default",
    Support.REFUSED: "Not supported, and refused unless they have their default",
}
_EXPLAINED_IN_TEXT = (DEFRAGMENT, KV_RANGE_STREAM, SNAPSHOT)
_DIFFERENT_FLAGS = {
    **dict.fromkeys(("cors", "host-whitelist", "enable-v2"), "another default on loopback addresses"),
    "max-concurrent-streams": "10,000 by default, where etcd has no limit",
    **dict.fromkeys(("client-cert-auth", "peer-client-cert-auth"), "needs a file of trusted CAs, not the system's"),
    "cipher-suites": "no suites with RC4 or 3DES",
    "feature-gates": "`AllAlpha` and `AllBeta` are refused, and these have no effect: "
    + ", ".join(f"`{gate}`" for gate, flag in GATES.items() if not flag),
}
_OWN = {"backup-dir", "backup-interval", "backup-keep", "idle-stop", "ready-fd", "discovery-srv-resolver"}


def document() -> str:
    """Return the complete page."""
    return _TEXT.format(
        calls="\n".join(_calls()),
        paths="\n".join(_paths()),
        flags="\n\n".join(_flags()),
        different="\n".join(f"* `{name}`: {how}." for name, how in _DIFFERENT_FLAGS.items()),
        differences="\n".join(_difference(each) for each in DIFFERENCES),
        failing=_tests(FAILING),
        not_applicable=_tests(NOT_APPLICABLE),
    )


def _differing() -> set[str]:
    return {path for each in DIFFERENCES for path in each.about} | {each.path for each in _EXPLAINED_IN_TEXT}


def _calls() -> Iterator[str]:
    missing, differing = BY_CASE["methods: not served"].bundled, _differing()
    for service in dict.fromkeys(path.rpartition("/")[0] for path in METHODS):
        columns: tuple[list[str], ...] = ([], [], [])
        for path in METHODS:
            if path.startswith(f"{service}/"):
                columns[2 if path in missing else path in differing].append(path.rpartition("/")[2])
        yield _row(service.rpartition(".")[2], *(", ".join(names) for names in columns))


def _paths() -> Iterator[str]:
    for path, note in PATHS.items():
        state = "not supported" if path in _MISSING else "different" if path in _LIMITED | _differing() else "same"
        yield _row(f"`{path}`", f"{state}: {note}" if note else state)


def _flags() -> Iterator[str]:
    found: dict[Support, list[str]] = {support: [] for support in _SUPPORT}
    for flag in FLAGS.values():
        if flag.name not in (*_OWN, *_DIFFERENT_FLAGS):
            reason = f" ({flag.reason})" if flag.reason else ""
            found[Support.SET if flag.text else flag.support].append(f"`{flag.name}`{reason}")
    for support, names in found.items():
        yield f"{_SUPPORT[support]}: {', '.join(names)}."


def _difference(each: Difference) -> str:
    def shown(answer: object) -> str:
        if isinstance(answer, frozenset):
            return f"{len(answer)} methods"
        return "the process dies" if answer is CRASH else str(answer)

    others = ", ".join(f"{kind[4]}.{kind[5]} {shown(answer)}" for kind, answer in each.others.items())
    return _row(each.case, shown(each.bundled), others, each.why)


def _tests(table: dict[str, str]) -> str:
    return "\n".join(_row(", ".join(f"`{name}`" for name in names.split()), why) for why, names in table.items())


def _row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


if __name__ == "__main__":
    PAGE.write_text(document(), encoding="utf-8")
