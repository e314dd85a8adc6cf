"""Tests that a flood of real ARP packets cannot block the node's event loop."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.attack("LAN host", "floods a node with packets")

LINK = """
ip link add lan0 type veth peer name lan1
ip address add 10.0.0.2/24 dev lan1
ip link set lan0 up
ip link set lan1 up
exec "$@"
"""
ARP_FLOOD = """
import asyncio, socket
from edgekube.host.network.neighbors.address_claims import AddressClaims, PacketKind
from edgekube.host.network.neighbors.arp import Arp
from edgekube.host.network.neighbors.packet_socket import EthernetSocket

async def main():
    lan = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    received = []
    def send():
        lan.sendto(Arp().broadcast(PacketKind.ANNOUNCE, "10.0.0.1", b"\\2guest"), ("lan0", 0))
    def one_more(address):
        received.append(address)
        if len(received) < 1000:
            send()
    claims = AddressClaims()
    claims.set_addresses(["10.0.0.1"], 0)
    EthernetSocket(Arp()).open(claims, one_more, lambda: None)
    while not received:
        send()
        await asyncio.sleep(0)
    print(len(received))

asyncio.run(main())
"""


@pytest.mark.root
def test_arp_flood_does_not_block_event_loop():
    command = ["unshare", "--net", "sh", "-ec", LINK, "-", sys.executable, "-c", ARP_FLOOD]
    assert int(subprocess.check_output(command, timeout=100)) < 100
