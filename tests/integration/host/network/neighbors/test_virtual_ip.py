"""Tests for the virtual IP address that moves between servers."""

import asyncio
import socket
import subprocess

import pytest

from edgekube.host.network.neighbors import virtual_ip
from edgekube.lib.aio import cancel_and_wait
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
