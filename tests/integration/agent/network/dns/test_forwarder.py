"""Tests the DNS forwarder with the real kernel, in a separate network namespace."""

import asyncio
import socket
import subprocess

import pytest

from edgekube.agent.app.host_files import upstream_servers
from edgekube.agent.kubelet.volumes.etc_files import HostFiles
from edgekube.agent.network.dns.forwarder import Forwarder
from edgekube.agent.network.dns.upstreams import parse_server_address

QUERY = bytes.fromhex("1234 0100 0001 0000 0000 0000 03 6e6173 00 0001 0001")


def response_to(query):
    return query[:2] + b"\x81\x80" + query[4:]


class UdpServer(asyncio.DatagramProtocol):
    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, address):
        self.transport.sendto(response_to(data), address)


async def serve_tcp(reader, writer):
    size = await reader.readexactly(2)
    writer.write(size + response_to(await reader.readexactly(int.from_bytes(size))))
    writer.close()


@pytest.fixture
def lan(namespace):
    commands = (
        "link set lo up\nlink add lan0 type veth peer name lan1\nlink set lan0 up\nlink set lan1 up\n"
        "address add fe80::1/64 dev lan0 nodad\naddress add fd00::1/64 dev lan0 nodad\n"
    )
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True, timeout=10)


@pytest.mark.parametrize("server", ["fd00::1", "fe80::1%lan0"])
async def test_name_server_from_resolv_conf_is_queried_over_udp_and_tcp(lan, server):
    files = HostFiles(resolv_conf=f"nameserver {server}\n", upstream_resolv_confs=(), hosts="")
    forwarder = Forwarder([parse_server_address(each) for each in upstream_servers(files, ())])
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
        UdpServer, ("::", 53), family=socket.AF_INET6
    )
    try:
        assert await forwarder.resolve(QUERY) == response_to(QUERY)
    finally:
        transport.close()
    async with await asyncio.start_server(serve_tcp, "::", 53):
        assert await forwarder.resolve(QUERY, tcp=True) == response_to(QUERY)
