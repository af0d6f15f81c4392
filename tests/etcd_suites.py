"""etcd's own tests, `common` and `e2e`, with this server in place of etcd.

    python -m tests.etcd_suites                 # the selection of `make etcd-tests`: 3 minutes on two cores
    python -m tests.etcd_suites --all           # every test that applies
    python -m tests.etcd_suites TestWatch TestCurlV3Auth

Each test has a process, a time limit, a folder and a network of its own: all use the same ports, and a test that
hangs would end the others. What a test printed is in `.etcd/suites/TEST/output`.
"""

from __future__ import annotations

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
from pathlib import Path

from coord.server.version import ETCD_VERSION
from tests.golang import BUILT, MODULES, NEWEST, GoMissing, program

HOME = BUILT / "suites"
SUITES = ("common", "e2e")
LIMIT_S = 150

SELECTION = (
    *("TestAlarm", "TestAuthGracefulDisable", "TestAuthLeaseKeepAlive", "TestAuthTxn", "TestCompact"),
    *("TestDefragOnline", "TestEndpointHashKV", "TestKVDelete", "TestKVGet", "TestKVPut", "TestLeaseGrantRevoke"),
    *("TestMemberList", "TestRoleAdd_Simple", "TestStatus", "TestTxnSucc", "TestUserChangePassword", "TestWatch"),
    *("TestClusterVersion", "TestConnectionRejectMessage", "TestCtlV3AuthCertCN", "TestCtlV3AuthSnapshotJWT"),
    *("TestCtlV3Elect", "TestCtlV3GetRevokedCRL", "TestCtlV3LeaseKeepAlive", "TestCtlV3LockWithCmd"),
    *("TestCtlV3MakeMirror", "TestCtlV3MemberAddAsLearner", "TestCtlV3MemberUpdate", "TestCtlV3MoveLeaderScenarios"),
    *("TestCtlV3SnapshotVersion", "TestCtlV3WatchInteractive", "TestCurlV3Auth", "TestCurlV3CipherSuitesValid"),
    *("TestCurlV3ClusterOperations", "TestCurlV3ElectionLeader", "TestCurlV3KVTxn", "TestCurlV3LockOperations"),
    *("TestCurlV3MaintenanceStatus", "TestCurlV3Watch", "TestEtcdMultiPeer", "TestForceNewCluster"),
    *("TestMemberReplace", "TestServerJsonLogging", "TestV3MetricsSecure", "TestWatchWithLowPermissionUser"),
    *("TestGateway", "TestGrpcProxyAutoSync", "TestGrpcProxyTLSVersions"),
)
"""Quick tests, at least one for each part of the server."""

NOT_APPLICABLE = {
    "need other releases of etcd": r"TestDowngradeUpgrade\w+ TestDowngradeCancellation\w+ TestMixVersions\w+ "
    r"TestReleaseUpgrade\w* TestClusterUpgradeAfterPromotingMembers",
    "need failures that are built into etcd": "TestDefragNoSpace TestFailoverOnDefrag "
    r"TestHTTPLivezReadyzHandler TestRecoverSnapshotBackend TestReproduce17780 TestReproduce19406 TestIssue20271 "
    r"TestSnapDB\w+ TestLeaseRevoke_\w+ TestLeaseRevokeDuringRenew TestResumeCompactionOnTombstone",
    "open etcd's files": r"TestEtcdCorruptHash TestPeriodicCheckDetectsCorruption TestCompactHashCheck\w+ "
    r"TestCtlV3DefragOffline TestRestoreCompactionRevBump TestBreakConsistentIndexNewerThanSnapshot "
    r"TestForceNewCluster_(Mem|Back)\w+ TestEtctlutlMigrate TestV2DeprecationSnapshot\w+",
    "look for messages and metrics of Go": "TestAuthority TestEtcdPeer((Multi)?CNAuth|LocalAddr) TestNoMetricsMissing",
    "need a file that the module does not contain": "TestEtcdExampleConfig",
}
"""Tests that no other implementation can pass: why, and patterns of their names."""

_ETCD = """#!/bin/sh
[ "$1" = --version ] && exec echo "etcd Version: {version}"  # asked for each member; Python would take a second
exec {python} -m coord.server "$@"
"""
_ALONE = (
    *("unshare", "--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *("sh", "-c", 'ip link set lo up && exec "$@"', "sh"),
)


def main() -> int:
    """Run the tests and print a line for each, then the numbers. Returns the exit code."""
    parser = argparse.ArgumentParser()
    parser.add_argument("names", nargs="*")
    parser.add_argument("--all", action="store_true")
    parser.add_argument("--jobs", type=int, default=int(os.environ.get("JOBS", "2")))
    options = parser.parse_args()
    try:
        sources = _prepare()
    except GoMissing as missing:
        print(f"skipped: {missing}")
        return 0
    known = {name: suite for suite in SUITES for name in _names(suite, sources)}
    chosen = options.names or (known if options.all else SELECTION)
    excluded = re.compile("|".join(" ".join(NOT_APPLICABLE.values()).split()))
    todo = [name for name in chosen if options.names or not excluded.fullmatch(name)]
    with ThreadPoolExecutor(options.jobs) as pool:
        results = Counter(pool.map(lambda name: _run(known[name], name, sources), todo))
    print(", ".join(f"{count} {word}" for word, count in results.items()))
    return int(results["failed"] > 0)


def _prepare() -> Path:
    """Build the programs where the tests look for them; returns the folder of etcd's tests."""
    for name in ("etcdctl", "etcdutl"):
        link = HOME / "bin" / name
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(program(name))
    server = HOME / "bin" / "etcd"
    server.write_text(_ETCD.format(python=sys.executable, version=ETCD_VERSION))
    server.chmod(0o755)
    for suite in SUITES:
        program(f"{suite}.test")
    listing = ("go", "list", "-m", "-f", "{{.Dir}}", "go.etcd.io/etcd/tests/v3")
    return Path(
        subprocess.run(listing, cwd=MODULES / NEWEST, capture_output=True, text=True, check=True).stdout.strip()
    )


def _names(suite: str, sources: Path) -> list[str]:
    listing = (program(f"{suite}.test"), "-test.list", ".")
    return subprocess.run(listing, cwd=sources / suite, capture_output=True, text=True, check=True).stdout.split()


def _run(suite: str, name: str, sources: Path) -> str:
    """Run one test, print how it ended, and return that."""
    home, began = HOME / name, time.monotonic()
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
    found = re.search(rf"^--- (PASS|SKIP): {name} ", (home / "output").read_text(errors="replace"), re.MULTILINE)
    word = {"PASS": "passed", "SKIP": "skipped"}[found[1]] if found else "failed"
    print(f"{word:8} {time.monotonic() - began:4.0f}s  {suite}/{name}", flush=True)
    return word


if __name__ == "__main__":
    sys.exit(main())
