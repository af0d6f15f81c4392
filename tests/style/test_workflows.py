"""The GitHub workflows keep up with noxfile.py."""

import json
import subprocess
import sys

import pytest
import yaml

from tests.style.sources import ROOT

pytestmark = pytest.mark.slow  # they need nox, which is not among the packages of the other tests


def sessions_tagged(*tags: str) -> set[str]:
    listing = subprocess.check_output([sys.executable, "-m", "nox", "--list", "--json", "--tags", *tags], cwd=ROOT)
    return {session["session"] for session in json.loads(listing)}


def sessions_in(name: str) -> set[str]:
    workflow = yaml.safe_load((ROOT / ".github/workflows" / name).read_text(encoding="utf-8"))
    return set(workflow["jobs"]["sessions"]["strategy"]["matrix"]["session"])


def test_a_pull_request_runs_the_sessions_of_ci_run() -> None:
    """Those of `make test` have a job of their own, and `etcd_tests` builds what it needs."""
    assert sessions_in("tests.yml") == sessions_tagged("ci", "background") - {"build_etcd_tests"}


def test_the_oldest_and_newest_frameworks_and_the_other_suites_run_weekly() -> None:
    suites = {name for name in sessions_tagged("release") if name.startswith("e2e(")}
    assert sessions_in("weekly.yml") == {"all_types", "oldest", "newest", *suites}
