"""Tests CoAP server discovery on real network interfaces."""

import subprocess
import sys
from unittest.mock import Mock

import pytest

from edgekube.host.board.interfaces import lan_interfaces
from edgekube.protocol.coap.responder import JoinResponder

LINKS = """
ip link set lo up; n=0
for name in eth0 wlan0 ek0a0b0c0d; do
    n=$((n + 1)); ip link add $name type veth peer name veth$n; ip link set veth$n up; ip link set $name up
    ip address add 10.9.$n.1/24 dev $name
done; exec "$@"
"""
PROGRAM = """
import asyncio, socket
from edgekube.host.board.interfaces import lan_interfaces
from edgekube.protocol.coap import protocol as link, responder, search

async def echo(body, address):
    return 201, body + address.encode()

async def main():
    tasks, found = [], {}
    for index, addresses in lan_interfaces().items():
        offer = link.ServerOffer(socket.if_indextoname(index), "ab" * 32, "https://x:1")
        server = responder.JoinResponder(lambda offer=offer: offer, echo)
        server.set_interfaces({index: addresses})
        tasks.append(asyncio.create_task(server.run()))
    while len(found) < len(tasks):
        found = await asyncio.to_thread(search.find_servers, lan_interfaces())
    response = await asyncio.to_thread(search.post_application, "10.9.2.1", b"from ")
    print(sorted(offer.cluster for offer in found), response)

asyncio.run(main())
"""


@pytest.mark.root
def test_coap_discovery_finds_servers_on_lan_interfaces_but_not_pod_interfaces():
    command = ["unshare", "--net", "sh", "-ec", LINKS, "-", sys.executable, "-c", PROGRAM]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=100)
    assert result.stdout == "['eth0', 'wlan0'] (201, b'from 10.9.2.1')\n", result.stderr


@pytest.mark.root
async def test_responder_joins_its_groups_on_an_interface_that_was_created_again(namespace):
    def groups():
        joined = subprocess.check_output(["ip", "maddress", "show", "usb0"], text=True).split()
        return {"224.0.1.187", "ff02::fd"}.intersection(joined)

    responder = JoinResponder(Mock(), Mock())
    plug_in = "ip link add usb0 up type bridge && ip address add 10.9.1.1/24 dev usb0"
    try:
        for change in (plug_in, f"ip link del usb0 && {plug_in}"):
            subprocess.run(["sh", "-c", change], check=True)
            assert not groups()
            responder.set_interfaces(lan_interfaces())
            assert len(groups()) == 2
    finally:
        responder.set_interfaces({})
