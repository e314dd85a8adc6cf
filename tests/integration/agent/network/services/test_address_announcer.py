"""Tests which subnets a node reports, with the real kernel in a separate network namespace."""

import asyncio
import subprocess

import pytest

from edgekube.agent.network.services.address_announcer import follow_subnets
from edgekube.host.network.neighbors.lan_interfaces import read_lans
from edgekube.lib.aio import cancel_and_wait
from tests.support.waiting import eventually, until

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("namespace")]


async def test_bridge_of_the_owner_is_a_lan_but_that_of_docker_is_not():
    commands = """
        link add br-0123456789ab type veth peer name br-lan
        address add 172.18.0.1/16 dev br-0123456789ab
        address add 192.0.2.1/24 dev br-lan
        link set br-0123456789ab up
        link set br-lan up
        address add 2001:db8::1/64 dev br-lan nodad
        route add default via 192.0.2.254
        route add ::/0 via 2001:db8::fe
        route add 10.244.2.0/24 via 192.0.2.2
    """
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True, timeout=10)
    eventually(lambda: read_lans(ipv6=False).subnets, "the interfaces are running")
    reports = []
    following = asyncio.create_task(follow_subnets(lambda *report: reports.append(report), ipv6=True))
    await until(lambda: reports)
    await cancel_and_wait(following)
    assert reports[0] == (["192.0.2.0/24", "2001:db8::/64"], ["192.0.2.254", "2001:db8::fe"])
