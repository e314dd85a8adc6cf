"""Tests which addresses and programs of a machine conflict with the cluster."""

import pytest

from edgekube.agent.app.host_conflicts import plan_address_problems
from edgekube.host.network.base import NodeAddress
from edgekube.host.network.node_address import AddressPreference


@pytest.mark.parametrize(
    ("address", "preference", "expected"),
    [
        ("192.0.2.2", AddressPreference(), []),
        ("192.0.2.2", AddressPreference("192.0.2.2"), []),
        ("192.0.2.3", AddressPreference("192.0.2.2"), ["NodeAddressMissing"]),
        # The machine is waiting for a lease.
        ("169.254.7.7", AddressPreference("192.0.2.2"), []),
        ("192.0.2.2", AddressPreference(interface="eth0"), []),
        ("192.0.2.2", AddressPreference(interface="wlan0"), ["NodeAddressMissing"]),
        ("10.42.0.1", AddressPreference(), ["NetworkOverlapsCluster"]),
    ],
)
def test_addresses_must_match_the_settings_and_avoid_the_cluster(address, preference, expected):
    found = plan_address_problems([NodeAddress("eth0", address)], preference, cidrs=["10.42.0.0/16", ""])
    assert [each.reason for each in found] == expected
