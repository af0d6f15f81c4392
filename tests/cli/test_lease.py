"""``coord lease`` on a cluster that several applications share."""

import pytest

import coord
from tests.support.cli import run_cli
from tests.support.waiting import PATIENCE


def test_a_lease_of_another_namespace_is_not_listed_as_empty(capsys: pytest.CaptureFixture[str]) -> None:
    with coord.connect("memory://", timeout=PATIENCE) as store, store.lock("billing/payouts", ttl=600):
        listed = run_cli(capsys, f"--endpoints={store.endpoints[0]}", "--namespace=shop/", "lease", "list")

    assert "none in this namespace" in listed.out
