"""Tests which subnets a node reports, with the real kernel in a separate network namespace."""

import subprocess

import pytest

from edgekube.agent.network.services.address_announcer import read_subnets
from tests.support.waiting import eventually

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("namespace")]


def test_bridge_of_the_owner_is_a_lan_but_that_of_docker_is_not():
    commands = """
        link add br-0123456789ab type veth peer name br-lan
        address add 172.18.0.1/16 dev br-0123456789ab
        address add 192.0.2.1/24 dev br-lan
        link set br-0123456789ab up
        link set br-lan up
    """
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True, timeout=10)
    eventually(lambda: read_subnets(ipv6=False), "the interfaces are running")
    assert read_subnets(ipv6=False) == ["192.0.2.0/24"]
