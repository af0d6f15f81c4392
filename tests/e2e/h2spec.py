"""Runs h2spec on the bundled server (``nox -s h2spec``), and fails unless exactly the expected cases fail."""

import subprocess
import sys
from xml.etree import ElementTree

from tests.support import golang, shell
from tests.support.servers import running

CASES = 145
EXPECTED_FAILURES = {
    # These expect a response body, or a stream that stays open. Their requests are not gRPC, so they are rejected.
    "generic/2/2",  # WINDOW_UPDATE on a half-closed stream
    "generic/2/3",  # PRIORITY on a half-closed stream
    "http2/5.1.2/1",  # too many concurrent streams
    "http2/6.9.1/3",  # a stream's window overflows
    # This expects no response to an invalid preface. The same port serves HTTP/1.1, which responds with an error.
    "http2/3.5/2",
    # A stream depends on itself. The server ignores priorities, which RFC 9113 deprecates.
    "http2/5.3.1/1",
    "http2/5.3.1/2",
    # The body's length differs from `content-length`. The server ignores it: gRPC messages carry their own length.
    "http2/8.1.2.6/1",
    "http2/8.1.2.6/2",
}
EXPECTED_SKIPS = {"http2/6.5.3/1", "http2/6.9.1/1", "http2/6.9.2/1", "http2/6.9.2/2"}  # these need a response body


def run() -> dict[str, str]:
    """Return the outcome of each case, by the name that selects it on h2spec's command line."""
    program = golang.program("h2spec", "h2spec")
    with running("bundled", flags=["--max-concurrent-streams=100"]) as server:
        report = server.home / "report.xml"
        target = f"--port={server.ports[0].number}", "--path=/etcdserverpb.KV/Range"
        subprocess.run([program, *target, f"--junit-report={report}"], check=False, timeout=600)
        return {
            f"{case.get('package')}/{number}": outcome(case)
            for suite in ElementTree.parse(report).iter("testsuite")
            for number, case in enumerate(suite, 1)
        }


def outcome(case: ElementTree.Element) -> str:
    if case.find("skipped") is not None:
        return "skipped"
    return "failed" if len(case) else "passed"


def main() -> None:
    outcomes = run()

    if len(outcomes) != CASES:
        sys.exit(f"h2spec ran {len(outcomes)} cases instead of {CASES}")

    expected = dict.fromkeys(EXPECTED_FAILURES, "failed") | dict.fromkeys(EXPECTED_SKIPS, "skipped")
    if unexpected := [f"{case} {found}" for case, found in outcomes.items() if found != expected.get(case, "passed")]:
        sys.exit(f"unexpected results: {', '.join(unexpected)}")

    print("All results are as expected; tests/e2e/h2spec.py explains the failures.")


if __name__ == "__main__":
    shell.ignore_settings()
    main()
