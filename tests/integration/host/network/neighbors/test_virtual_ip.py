"""Tests for the virtual IP address that moves between servers."""

import asyncio
import socket
import subprocess
from pathlib import Path

import pytest

from edgekube.host.network import netns
from edgekube.host.network.neighbors import virtual_ip
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.problems import Problems
from tests.support.network.interfaces import wait_for_carrier
from tests.support.waiting import until


@pytest.mark.root
async def test_client_connections_are_closed_when_virtual_ip_is_released(namespace):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    holder = asyncio.create_task(virtual_ip.hold("192.0.2.9", lambda: True))
    with socket.create_server(("", 6443)) as server, socket.socket() as client:
        client.bind(("127.0.0.1", 0))
        while client.connect_ex(("192.0.2.9", 6443)):
            await asyncio.sleep(0.01)
        with server.accept()[0]:
            await cancel_and_wait(holder)
            client.settimeout(5)
            assert client.recv(1) == b""


@pytest.mark.root
async def test_virtual_ip_returns_after_another_program_has_deleted_it(namespace):
    command = ["ip", "address", "del", "192.0.2.9/32", "dev", "lo"]
    holder = asyncio.create_task(virtual_ip.hold("192.0.2.9", lambda: True))
    try:
        for _ in range(2):
            await until(lambda: subprocess.run(command, check=False, capture_output=True).returncode == 0)
    finally:
        await cancel_and_wait(holder)


@pytest.mark.root
@pytest.mark.parametrize(
    ("address", "cause", "is_assigned"),
    [
        ("192.0.2.0", "the network address", False),
        ("192.0.2.255", "the broadcast address", False),
        ("192.0.2.1", "the address of the router", False),
        ("192.0.2.7", "used by another device", True),
        ("192.0.3.9", "in no subnet", True),
    ],
)
async def test_unusable_virtual_ip_is_reported_until_the_lan_changes(
    namespace, monkeypatch, address, cause, is_assigned
):
    def ip(*commands: str) -> str:
        return "".join(
            subprocess.check_output(["ip", *each.split()], text=True, timeout=20) for each in commands
        )

    problems = Problems()
    monkeypatch.setattr(virtual_ip, "current_problems", lambda: problems)
    monkeypatch.setattr(virtual_ip, "RENEW_SECONDS", 0.002)
    other = Path(f"{namespace}-lan")
    netns.create(other)
    ip(f"link add lan0 up type veth peer name lan0 netns {other.name}", "address add 192.0.2.2/24 dev lan0")
    ip(f"-n {other.name} address add 192.0.2.7/24 dev lan0", f"-n {other.name} link set lan0 up")
    ip("route add default via 192.0.2.1")
    for each in (namespace, other):
        wait_for_carrier(each, "lan0")
    holder = asyncio.create_task(virtual_ip.hold(address, lambda: True))
    try:
        await until(lambda: any(cause in each.message for each in problems.current))
        await until(lambda: (address in ip("address show lo")) == is_assigned)
        ip(f"-n {other.name} address flush lan0", "address flush lan0", "address add 192.0.2.2/21 dev lan0")
        await until(lambda: not problems.current and address in ip("address show lo"))
    finally:
        await cancel_and_wait(holder)
