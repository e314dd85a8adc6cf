"""Tests the multicast memberships through which a node receives neighbor solicitations."""

import socket
import subprocess
from contextlib import closing

import pytest

from edgekube.host.network.neighbors.packet_socket import MulticastMemberships

GROUP = "ff02::1:ff00:99"


@pytest.mark.root
def test_membership_follows_an_interface_that_is_created_again_or_gets_ipv6_late(namespace):
    switch = "/proc/sys/net/ipv6/conf/usb0/disable_ipv6"
    with closing(MulticastMemberships(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))) as memberships:
        for change, is_member in (
            ("ip link add usb0 up type bridge", True),
            ("ip link del usb0 && ip link add usb0 up type bridge", True),
            (f"echo 1 > {switch} && echo 0 > {switch}", True),
            ("ip link del usb0", False),
            # An interface with such a small MTU has no IPv6.
            ("ip link add usb0 up mtu 576 type bridge", False),
            ("ip link set usb0 mtu 1500", True),
        ):
            subprocess.run(["sh", "-c", change], check=True)
            memberships.set_groups(["usb0"], [GROUP])
            assert (GROUP in subprocess.check_output(["ip", "maddress"], text=True)) == is_member, change
