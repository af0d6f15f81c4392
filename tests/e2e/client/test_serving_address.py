"""The address that `serving()` registers for a wildcard socket, with the kernel's routing table."""

import sys
from pathlib import Path

import pytest

from tests.e2e.support.containers import Host

IN_AN_EMPTY_NETWORK = """
import socket, subprocess
from coord.recipes.registry.listening import reachable_address

def ip(*commands):
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)

def addresses():
    endpoints = ["[fd00::1]:2379", "198.18.0.1:2379"]
    return [reachable_address("orders", served, ":80", endpoints) for served in ("0.0.0.0:80", "[::]:80")]

ip("link set lo up", "link add name eth0 up type bridge")
assert addresses() == ["127.0.0.1:80", "127.0.0.1:80"], addresses()
ip("address add 198.18.0.7/24 dev eth0", "address add fd00::7/64 dev eth0 nodad")
assert addresses() == ["198.18.0.7:80", "[fd00::7]:80"], addresses()
ip("route add ::/0 dev eth0")
assert addresses() == ["198.18.0.7:80", "[fd00::7]:80"], addresses()
ip("address add 198.19.0.7/24 dev eth0", "route add default via 198.19.0.1")
assert addresses() == ["198.19.0.7:80", "198.19.0.7:80"], addresses()

with socket.create_server(("::", 80), family=socket.AF_INET6, dualstack_ipv6=True):
    assert addresses()[1] == "198.19.0.7:80", addresses()
with socket.create_server(("::", 80), family=socket.AF_INET6):
    assert addresses()[1] == "[fd00::7]:80", addresses()
    with socket.create_server(("0.0.0.0", 80)):
        assert addresses()[1] == "198.19.0.7:80", addresses()
"""


@pytest.mark.linux
def test_the_address_is_that_of_the_default_route_or_else_of_the_route_to_the_registry(tmp_path: Path) -> None:
    """The program builds up a network in an empty namespace, and asserts which address is chosen after each step.

    That is loopback without any route, then the address on the registry's network, and finally that of the IPv4 default
    route. An IPv6 default route changes nothing. A server that refuses IPv4 gets the IPv6 address.
    """
    with Host(tmp_path) as host:
        assert host.succeeds("unshare", "--net", sys.executable, "-c", IN_AN_EMPTY_NETWORK)
