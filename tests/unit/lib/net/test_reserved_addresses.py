"""Tests which addresses of a LAN are kept from load balancers."""

from ipaddress import ip_network

import pytest

from edgekube.lib.net.reserved_addresses import Lans


@pytest.mark.parametrize(
    ("subnets", "expected"),
    [
        ("192.0.2.200/29", "192.0.2.200 192.0.2.207"),
        ("192.0.2.0/24 192.0.2.200/29", "192.0.2.0 192.0.2.255"),
        ("192.0.2.0/24 fd00::/64 fd00::100/120", "192.0.2.0 192.0.2.255 fd00::"),
    ],
)
def test_route_inside_a_wider_subnet_reserves_no_address(subnets, expected):
    lans = Lans(tuple(map(ip_network, subnets.split())))
    assert [str(each.network[0]) for each in lans.reservations()] == expected.split()
