"""The GitHub workflows keep up with noxfile.py."""

from __future__ import annotations

import re

from tests.style.sources import ROOT


def test_every_end_to_end_suite_runs_in_a_workflow() -> None:
    noxfile = (ROOT / "noxfile.py").read_text(encoding="utf-8")
    suites = re.findall(r'^    "(\w+)": \(', noxfile, re.MULTILINE)  # the keys of SUITES and RELEASE_SUITES
    workflows = "".join(path.read_text(encoding="utf-8") for path in ROOT.glob(".github/workflows/*.yml"))

    assert suites
    assert set(re.findall(r"e2e\((\w+)\)", workflows)) == set(suites)
