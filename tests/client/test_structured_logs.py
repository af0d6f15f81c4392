"""An application that sets up structlog as the reference shows receives the fields of coord's messages."""

import itertools
import json

import pytest
import structlog

import coord
from tests.support.waiting import PATIENCE, until


def test_alerts_name_their_subject_but_no_stored_value(caplog: pytest.LogCaptureFixture) -> None:
    formatter = structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=[structlog.stdlib.ExtraAdder()], processor=structlog.processors.JSONRenderer()
    )

    def wait_for_fields(**expected: str) -> None:
        def received() -> list[dict[str, str]]:
            lines = [json.loads(formatter.format(record)) for record in caplog.records]
            return [{name: line[name] for name in line if name.startswith("coord_")} for line in lines]

        until(lambda: expected in received(), f"{expected} is logged")

    with coord.connect("memory://", timeout=PATIENCE) as client:
        with client.config("/app/", defaults={"port": 80}):
            client.put("/app/port", "a secret")
            wait_for_fields(coord_event="config_invalid", coord_name="/app/")

        results = itertools.cycle([True, False])  # only an instance that has been healthy can become unhealthy
        with client.register("orders", "127.0.0.1:80", check=lambda: next(results), check_every=0.1, check_failures=1):
            wait_for_fields(coord_event="unhealthy", coord_name="orders")
