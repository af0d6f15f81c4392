"""etcd's own tests, `common` and `e2e`, with this server in place of etcd.

    python -m tests.e2e.etcd_suites                 # the selection of `nox -s etcd_tests`: 2 minutes on two cores
    python -m tests.e2e.etcd_suites --all           # every test that applies
    python -m tests.e2e.etcd_suites TestWatch TestCurlV3Auth

Each test gets its own process, timeout, directory and network, because they all use the same ports and one hung test
would abort the rest. Output goes to `.etcd/suites/TEST/output`. The exit code is 1 if a test that is not listed in
`FAILING` fails.

TestWatchDelayForEvent and TestCtlV3ConsistentMemberList have tight time limits, and sometimes fail on a slow machine.
"""

import argparse
import contextlib
import os
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from pathlib import Path

from coord.server.version import ETCD_VERSION
from tests.support import shell
from tests.support.golang import BUILT, MODULES, NEWEST, ROOT, GoMissing, program

HOME = BUILT / "suites"
SUITES = ("common", "e2e")
LIMIT_S = 150
REPEATED = {
    "They change the members or the leader within deadlines of a few seconds.": (
        "TestMember* TestCtlV3Member* TestCtlV3MoveLeader* TestV3LearnerMetricRecover TestEtcdMultiPeer"
    ),
    "They rely on leases or waits of one to three seconds.": (
        "Test*Lease* TestCtlV3Elect TestCtlV3Lock* TestWatch TestGrpcProxyAutoSync"
    ),
    "They allow a watch a delay of 150 ms while ten clients read the whole store.": "TestWatchDelayFor*",
}
"""Tests that are repeated once if they fail, since a busy machine can cause that. Maps reasons to name patterns."""

SELECTION = (
    *("TestAlarm", "TestAuthGracefulDisable", "TestAuthLeaseKeepAlive", "TestAuthTxn", "TestCompact"),
    *("TestDefragOnline", "TestEndpointHashKV", "TestKVDelete", "TestKVGet", "TestKVPut", "TestLeaseGrantRevoke"),
    *("TestMemberList", "TestRoleAdd_Simple", "TestStatus", "TestTxnSucc", "TestUserChangePassword", "TestWatch"),
    *("TestClusterVersion", "TestConnectionRejectMessage", "TestCtlV3AuthCertCN", "TestCtlV3AuthSnapshotJWT"),
    *("TestCtlV3Elect", "TestCtlV3GetRevokedCRL", "TestCtlV3LeaseKeepAlive", "TestCtlV3LockWithCmd"),
    *("TestCtlV3MakeMirror", "TestCtlV3MemberAddAsLearner", "TestCtlV3MemberUpdate", "TestCtlV3MoveLeaderScenarios"),
    *("TestCtlV3SnapshotVersion", "TestCtlV3WatchInteractive", "TestCurlV3Auth", "TestCurlV3CipherSuitesValid"),
    *("TestCurlV3ClusterOperations", "TestCurlV3ElectionLeader", "TestCurlV3KVTxn", "TestCurlV3LockOperations"),
    *("TestCurlV3MaintenanceStatus", "TestCurlV3Watch", "TestEtcdMultiPeer"),
    *("TestMemberReplace", "TestServerJsonLogging", "TestV3MetricsSecure", "TestWatchWithLowPermissionUser"),
    *("TestGateway", "TestGrpcProxyAutoSync", "TestGrpcProxyTLSVersions"),
)
"""Quick tests, at least one for each part of the server."""

NOT_APPLICABLE = {
    "They downgrade a cluster, or mix releases of etcd.": "TestDowngradeUpgrade* TestDowngradeCancellation* "
    "TestMixVersions* TestReleaseUpgrade* TestClusterUpgradeAfterPromotingMembers TestV2DeprecationSnapshot*",
    "They need a special build of etcd that injects failures.": "TestDefragNoSpace TestFailoverOnDefrag "
    "TestHTTPHealthHandler "
    "TestHTTPLivezReadyzHandler TestRecoverSnapshotBackend TestReproduce17780 TestReproduce19406 TestIssue20271 "
    "TestSnapDB* TestLeaseRevoke_* TestLeaseRevokeDuringRenew TestResumeCompactionOnTombstone",
    "They open etcd's own database file.": "TestEtcdCorruptHash TestPeriodicCheckDetectsCorruption "
    "TestCompactHashCheckDetectCorruption TestCompactHashCheckDetectCorruptionWithFeatureGate TestCtlV3DefragOffline "
    "TestBreakConsistentIndexNewerThanSnapshot TestForceNewCluster_MemberCount TestForceNewCluster_Backend* "
    "TestEtctlutlMigrate",
    "It reads the debug log of Go's HTTP/2 library.": "TestAuthority",
}
"""Tests that only etcd can pass, which are not counted. Maps reasons to name patterns."""

FAILING = {
    "They expect the checksum of the data that etcd saves during each compaction. coord computes it afterwards.": (
        "TestVerifyHashKVAfterCompactAndDefrag TestCompactHashCheckDetectCorruptionInterrupt*"
    ),
    "coord cannot serve both `http://` and `https://` on one address.": "TestConnectionMultiplexing",
    "It starts the server on a directory that `etcdutl` restored. Use `coord snapshot restore`.": (
        "TestRestoreCompactionRevBump"
    ),
    "coord lacks some of etcd's metrics.": "TestNoMetricsMissing",
    "They wait for etcd's log messages about flags that have no effect here.": (
        "TestBootstrapDefragFlag TestEtcdDeprecatedFlags TestV2DeprecationEnforceDefaultValue TestV2DeprecationNotYet"
    ),
    "They give a member a forbidden certificate, and wait for Go's error text. coord rejects it with another text.": (
        "TestEtcdPeerCNAuth TestEtcdPeerMultiCNAuth"
    ),
    "It needs a route to the internet, and the feature gate `SetMemberLocalAddr`, which has no effect here.": (
        "TestEtcdPeerLocalAddr"
    ),
    "They need `--discovery-insecure-skip-tls-verify`, which coord refuses.": "TestClusterOf3UsingV3Discovery_*",
    "It starts a new cluster with only two of its three members, whereas coord needs all.": "TestEtcdPeerNameAuth",
    "It expects the cluster and member IDs that etcd derives from the peer URLs.": "TestCtlV3GetFormat",
    "It reads an example file that is not distributed with etcd's tests.": "TestEtcdExampleConfig",
}
"""Known failures, which are counted as such. Maps reasons to name patterns."""

_ETCD = """#!/bin/sh
[ "$1" = --version ] && exec echo "etcd Version: {version}"  # asked for each member; Python would take a second
export PYTHONPATH="{root}"  # the tests drop the environment, and another checkout may be installed
export ETCD_INSECURE=true  # some listen on 0.0.0.0, in a network of their own
exec {python} -P "{root}/tests/support/quick_server.py" "$@"
"""
_ALONE = (
    *("unshare", "--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *("sh", "-c", 'ip link set lo up && exec "$@"', "sh"),
)


class NoNamespaces(Exception):
    """This machine cannot create network namespaces."""


def main() -> int:
    """Run the tests, print a line for each and the totals, and return the exit code."""
    options = _options()
    try:
        _check_namespaces()
        sources = _prepare()
    except (NoNamespaces, GoMissing) as missing:
        print(f"skipped, NO TEST RAN: {missing}")
        return int(os.environ.get("CI") == "true")

    if options.build:
        return 0

    suites = {name: suite for suite in SUITES for name in _names(suite, sources)}
    if unknown := set(options.names) - set(suites):
        sys.exit(f"no such test: {', '.join(sorted(unknown))}")
    applicable = [name for name in suites if not _reason(NOT_APPLICABLE, name)]
    names = options.names or (applicable if options.all else SELECTION)

    with ThreadPoolExecutor(options.jobs) as pool:
        results = dict(zip(names, pool.map(lambda name: _run(suites[name], name, sources), names), strict=True))

    # A busy machine can make some tests fail, so these get a second run on their own.
    for name in _unexpected(results):
        print(f"=== {name}: the end of its output ===\n{_output(name)[-2000:]}")
        if reason := _reason(REPEATED, name):
            print(f"=== {name} is repeated alone. {reason} ===")
            results[name] = _run(suites[name], name, sources)

    counts = {suite: Counter(word for name, word in results.items() if suites[name] == suite) for suite in SUITES}
    print("; ".join(f"{suite}: {_rate(count)}" for suite, count in counts.items() if count))

    if os.environ.get("CI") == "true" and set(results.values()) <= {"skipped"}:
        print("NO TEST RAN: all of them skipped themselves")
        return 1
    return int(bool(_unexpected(results)))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", help="tests to run instead of the selection")
    parser.add_argument("--all", action="store_true", help="run every test that applies")
    parser.add_argument("--build", action="store_true", help="only build the tests")
    parser.add_argument("--jobs", type=int, default=int(os.environ.get("JOBS", "2")), help="tests at once")
    return parser.parse_args()


def _reason(table: dict[str, str], name: str) -> str:
    """Return the reason why a test is in the table, or an empty string."""
    return next(
        (why for why, patterns in table.items() if any(fnmatch(name, pattern) for pattern in patterns.split())), ""
    )


def _unexpected(results: dict[str, str]) -> list[str]:
    return [name for name, word in results.items() if word == "failed" and not _reason(FAILING, name)]


def _rate(count: Counter[str]) -> str:
    passed = count["passed"]
    ran = count["passed"] + count["failed"]
    return f"{passed} of {ran} passed ({passed / max(ran, 1):.1%}), {count['skipped']} more skipped themselves"


def _check_namespaces() -> None:
    tried = subprocess.run(["env", *_ALONE, "true"], capture_output=True, text=True, check=False)
    if tried.returncode:
        raise NoNamespaces(f"these tests need `unshare`, `ip`, and user and network namespaces: {tried.stderr.strip()}")


def _prepare() -> Path:
    """Build the binaries where the tests expect them, and return etcd's test directory."""
    for name in ("etcdctl", "etcdutl"):
        link = HOME / "bin" / name
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(program(name))

    server = HOME / "bin" / "etcd"
    server.write_text(_ETCD.format(root=ROOT, python=sys.executable, version=ETCD_VERSION))
    server.chmod(0o755)

    for suite in SUITES:
        program(f"{suite}.test")

    listing = ("go", "list", "-m", "-f", "{{.Dir}}", "go.etcd.io/etcd/tests/v3")
    folder = subprocess.check_output(listing, cwd=MODULES / NEWEST, env=shell.download_environment(), text=True)
    return Path(folder.strip())


def _names(suite: str, sources: Path) -> list[str]:
    listing = (program(f"{suite}.test"), "-test.list", ".")
    return subprocess.run(listing, cwd=sources / suite, capture_output=True, text=True, check=True).stdout.split()


def _run(suite: str, name: str, sources: Path) -> str:
    """Run one test, then print and return its result."""
    home = HOME / name
    began = time.monotonic()
    shutil.rmtree(home, ignore_errors=True)
    (home / suite).mkdir(parents=True)
    (home / "fixtures").symlink_to(sources / "fixtures")  # the tests look for ../fixtures

    test = (program(f"{suite}.test"), "-test.v", "-test.run", f"^{name}$", "-bin-dir", HOME / "bin")
    with (home / "output").open("w") as output, contextlib.suppress(subprocess.TimeoutExpired):
        subprocess.run(
            [*_ALONE, *test, "-cert-dir", sources / "fixtures"],
            cwd=home / suite,
            env={**os.environ, "E2E_TEST_MINIMAL": "true"},
            stdout=output,
            stderr=output,
            timeout=LIMIT_S,
            check=False,
        )

    found = re.search(rf"^--- (PASS|SKIP): {name} ", _output(name), re.MULTILINE)
    word = {"PASS": "passed", "SKIP": "skipped"}[found[1]] if found else "failed"
    print(f"{word:8} {time.monotonic() - began:4.0f}s  {suite}/{name}  {_reason(FAILING, name)}".rstrip(), flush=True)
    return word


def _output(name: str) -> str:
    return (HOME / name / "output").read_text(errors="replace")


if __name__ == "__main__":
    shell.ignore_settings()
    sys.exit(main())
