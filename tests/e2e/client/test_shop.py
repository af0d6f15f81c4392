"""The example in examples/shop, started as its README says."""

import os
import signal
import sys
from contextlib import closing
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

import coord
from tests.conftest import make_server
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ROOT, Port
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]


def order(port: int, item: str) -> str:
    with urlopen(Request(f"http://127.0.0.1:{port}/orders/{item}", method="POST"), timeout=30) as response:
        text: str = response.read().decode()
        return text


def test_the_programs_of_the_shop_work_together() -> None:
    """honcho starts the four programs. An order is packed, a discount applies, and Ctrl-C deregisters the shop."""
    with make_server("bundled") as server, closing(Port()) as port, coord.connect(server.start().endpoint) as client:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = {"COORD_ENDPOINTS": server.endpoint, "PATH": path}
        start = f"cd '{ROOT}/examples/shop' && exec honcho start --port {port.number} web worker helper scheduler"

        with Subprocess("sh", "-c", start, environment=environment) as shop:
            until(lambda: client.instances("shop") or not shop.running, "the web service is registered", seconds=60)
            assert order(port.number, "apples") == "order 1: apples for 100\n", shop.text
            shop.wait_for("packed order 1: apples")

            client.put("/shop/discount", "10")
            until(lambda: "for 90" in order(port.number, "pears"), "the discount applies")
            shop.wait_for("sold ")

            shop.signal(signal.SIGINT)
            shop.wait_for_exit()
            assert client.instances("shop") == ()
