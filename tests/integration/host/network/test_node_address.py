"""Tests the selection of the node's address with the real kernel, in a separate network namespace."""

import subprocess
from pathlib import Path

import pytest

from edgekube.host.network.netlink.host_addresses import LinuxHostAddresses
from edgekube.host.network.node_address import (
    AddressPreference,
    ClusterHosts,
    NodeAddressLoop,
    choose_address,
    choose_secondary_address,
)

VIRTUAL = "address add 192.168.1.250/32 dev eth0"
LEASE = "address add 192.168.1.10/24 dev eth0 valid_lft 600 preferred_lft 600"
GATEWAY = "route add default via 192.168.1.1 dev eth0 onlink"


def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True, timeout=10)


@pytest.fixture
def lan(namespace):
    ip("link set lo up", "link add eth0 type veth peer name lan1", "link set eth0 up", "link set lan1 up")


async def addresses():
    async with LinuxHostAddresses() as host:
        return await host.addresses()


async def chosen(current, *, interface=""):
    return choose_address(await addresses(), AddressPreference(interface=interface), current=current)


@pytest.mark.parametrize("interface", ["", "eth0"])
async def test_virtual_address_is_not_adopted_while_the_lease_is_lost(lan, interface):
    ip(LEASE, GATEWAY, VIRTUAL, "address del 192.168.1.10/24 dev eth0")
    assert await chosen("192.168.1.10", interface=interface) == "192.168.1.10"
    # The kernel now lists the virtual address first.
    ip("address add 10.0.0.7/24 dev eth0")
    for current in ("192.168.1.10", "192.168.1.250", ""):
        assert await chosen(current, interface=interface) == "10.0.0.7"


@pytest.mark.parametrize("interface", ["", "eth0"])
async def test_link_local_address_does_not_replace_a_lost_lease(lan, interface):
    # dhcpcd does this when no DHCP server responds.
    ip("address add 169.254.7.7/16 dev eth0 scope global", "route add default dev eth0 metric 1002")
    assert await chosen("192.168.1.10", interface=interface) == "192.168.1.10"
    # A LAN without DHCP has only such addresses.
    for current in ("", "169.254.8.8"):
        assert await chosen(current, interface=interface) == "169.254.7.7"
    ip(LEASE.replace(".10/", ".11/"))
    for current in ("192.168.1.10", "169.254.7.7"):
        assert await chosen(current, interface=interface) == "192.168.1.11"


async def test_link_local_address_is_not_the_secondary_address(lan):
    ip("address add fd00::10/64 dev eth0 nodad", "address add 169.254.7.7/16 dev eth0 scope global")
    assert choose_secondary_address(await addresses(), "fd00::10", current="192.168.1.10") == ""
    ip(LEASE)
    assert choose_secondary_address(await addresses(), "fd00::10") == "192.168.1.10"


async def test_single_host_address_is_adopted_at_boot_only_with_a_default_route(lan):
    ip(VIRTUAL)
    assert await chosen("") == "127.0.0.1"
    ip(GATEWAY)
    assert await chosen("127.0.0.1") == "192.168.1.250"


async def test_leased_single_host_address_replaces_the_previous_one(lan):
    ip("address add 10.0.0.7/32 dev eth0 valid_lft 600 preferred_lft 600", GATEWAY)
    assert await chosen("10.0.0.6") == "10.0.0.7"


async def test_virtual_ipv6_address_is_not_the_secondary_address(lan):
    ip(LEASE, "address add fd00::10/64 dev eth0 nodad", "address add fd00::250/128 dev eth0 nodad")
    for current in ("", "fd00::250"):
        assert choose_secondary_address(await addresses(), "192.168.1.10", current=current) == "fd00::10"


@pytest.mark.parametrize(
    ("afterward", "expected"),
    [
        ((), "192.168.1.10"),
        ((LEASE.replace(".10/", ".11/"), GATEWAY), "192.168.1.11"),
        # The owner has replaced DHCP with a static address.
        ((GATEWAY,), "192.168.1.250"),
        (("address add 10.0.0.7/24 dev eth0",), "10.0.0.7"),
    ],
)
async def test_virtual_address_with_the_prefix_of_the_lan_does_not_replace_a_lease(lan, afterward, expected):
    reported = ["192.168.1.10"]
    Path("/proc/sys/net/ipv4/conf/eth0/promote_secondaries").write_text("1")
    ip(LEASE, GATEWAY, "address add 192.168.1.250/24 dev eth0")
    async with LinuxHostAddresses() as host:
        loop = NodeAddressLoop(
            host, AddressPreference(), lambda found, _: reported.append(found), initial=(reported[0], "")
        )
        for commands in ((), ("route del default", "address del 192.168.1.10/24 dev eth0"), afterward):
            ip(*commands)
            await loop._check()
    assert reported == list(dict.fromkeys(["192.168.1.10", expected]))


@pytest.mark.parametrize(("prefix", "bits"), [("192.168.1.", "24"), ("fd00::", "64 nodad")])
@pytest.mark.parametrize(("metric", "host"), [(100, 10), (700, 11)])
async def test_node_leaves_wifi_when_the_preferred_default_route_returns(lan, prefix, bits, metric, host):
    ip("link add wlan0 up type veth peer name lan2", "link set lan2 up")
    ip(f"address add {prefix}11/{bits} dev wlan0", f"route add default via {prefix}1 dev wlan0 metric 600")
    ip(f"address add {prefix}10/{bits} dev eth0", f"route add default via {prefix}1 dev eth0 metric {metric}")
    found = choose_address(await addresses(), AddressPreference(), current=f"{prefix}11", ipv6=":" in prefix)
    assert found == f"{prefix}{host}"


def add_uplink(name, *, metric):
    ip(f"link add {name} up type veth peer name modem", "link set modem up")
    ip(f"address add 192.168.8.100/24 dev {name}", f"route add default via 192.168.8.1 metric {metric}")


@pytest.mark.parametrize("name", ["usb0", "eth1"])
async def test_node_uses_a_second_uplink_only_while_its_lan_is_gone(lan, name):
    reported = []
    async with LinuxHostAddresses() as host:
        loop = NodeAddressLoop(host, AddressPreference(), lambda address, _: reported.append(address))
        ip(LEASE, f"{GATEWAY} metric 600")
        await loop._check()
        add_uplink(name, metric=100)
        await loop._check()
        assert reported == ["192.168.1.10"]
        ip("address flush dev eth0")
        await loop._check()
        ip(LEASE, f"{GATEWAY} metric 600")
        await loop._check()
    assert reported == ["192.168.1.10", "192.168.8.100", "192.168.1.10"]


@pytest.mark.parametrize("name", ["usb0", "wwan0", "ppp0"])
async def test_node_that_starts_with_only_a_modem_moves_to_the_lan(lan, name):
    reported = []
    async with LinuxHostAddresses() as host:
        loop = NodeAddressLoop(host, AddressPreference(), lambda address, _: reported.append(address))
        add_uplink(name, metric=700)
        await loop._check()
        # NetworkManager adds 20000 to the metric of a connection without Internet access.
        ip(LEASE, f"{GATEWAY} metric 20100")
        await loop._check()
    assert reported == ["192.168.8.100", "192.168.1.10"]
    assert await chosen("") == "192.168.1.10"


async def test_node_that_starts_on_wifi_moves_to_a_cable_in_the_same_subnet(lan):
    reported = []
    ip("link add wlan0 up type veth peer name lan2", "link set lan2 up")
    ip("address add 192.168.1.11/24 dev wlan0", "route add default via 192.168.1.1 metric 600")
    async with LinuxHostAddresses() as host:
        loop = NodeAddressLoop(host, AddressPreference(), lambda address, _: reported.append(address))
        await loop._check()
        ip(LEASE, f"{GATEWAY} metric 100")
        await loop._check()
        ip("address flush dev wlan0")
        add_uplink("eth1", metric=50)
        await loop._check()
    assert reported == ["192.168.1.11", "192.168.1.10"]


LAN = "192.168.1.10"
MODEM = "192.168.8.100"
STATIC = f"address add {LAN}/24 dev eth0"
ALONE = ClusterHosts()
AS_AGENT = ClusterHosts(servers=["pi.example", "192.168.1.2"])
AS_SERVER = ClusterHosts(nodes=["192.168.1.3"])


async def follow(*steps, cluster=ALONE, stored=""):
    """Return the address after each step, which is a list of `ip` commands or a new ClusterHosts."""
    reported = []
    found = []

    async def hosts():
        return cluster

    async with LinuxHostAddresses() as host:
        loop = NodeAddressLoop(
            host,
            AddressPreference(),
            lambda address, _: reported.append(address),
            stored=stored,
            cluster=hosts,
        )
        for step in steps:
            if isinstance(step, ClusterHosts):
                cluster = step
            else:
                ip(*step)
            await loop._check()
            found.append(reported[-1])
    return found


@pytest.mark.parametrize("name", ["wwan0", "eth1"])
@pytest.mark.parametrize("address", [LEASE, STATIC])
async def test_node_stays_in_a_lan_without_a_default_route_while_it_has_a_carrier(lan, name, address):
    add_uplink(name, metric=700)
    steps = ([address, GATEWAY], ["route del default dev eth0"], ["link set lan1 down"], ["link set lan1 up"])
    assert await follow(*steps) == [LAN, LAN, MODEM, LAN]


@pytest.mark.parametrize(
    ("cluster", "stored"), [(AS_AGENT, MODEM), (AS_SERVER, MODEM), (ALONE, "192.168.1.9")]
)
async def test_node_leaves_a_modem_with_an_ethernet_name_that_came_first(lan, cluster, stored):
    add_uplink("eth1", metric=50)
    assert await follow([], [LEASE, f"{GATEWAY} metric 100"], cluster=cluster, stored=stored) == [MODEM, LAN]


@pytest.mark.parametrize(("cluster", "address"), [(AS_AGENT, STATIC), (AS_SERVER, STATIC), (ALONE, LEASE)])
async def test_restart_during_a_failover_keeps_the_lan(lan, cluster, address):
    add_uplink("eth1", metric=50)
    assert await follow([address], cluster=cluster, stored=LAN) == [LAN]


@pytest.mark.parametrize("cluster", [AS_AGENT, AS_SERVER, ALONE])
async def test_node_with_a_modem_follows_wifi_failover_and_a_new_router(lan, cluster):
    add_uplink("eth1", metric=50)
    ip("link add wlan0 up type veth peer name lan2", "link set lan2 up")
    ip("address add 192.168.1.11/24 dev wlan0", "route add default via 192.168.1.1 metric 600")
    steps = (
        [LEASE, f"{GATEWAY} metric 100"],
        ["address flush dev eth0"],
        ["address flush dev wlan0"],
        ["address add 10.0.0.7/24 dev eth0", "route add default via 10.0.0.1 metric 100"],
    )
    assert await follow(*steps, cluster=cluster, stored=LAN) == [LAN, "192.168.1.11", MODEM, "10.0.0.7"]


async def test_server_returns_to_its_lan_after_the_whole_cluster_has_used_another(lan):
    add_uplink("wlan0", metric=600)
    steps = (
        [LEASE, GATEWAY],
        ["address flush dev eth0"],
        ClusterHosts(nodes=["192.168.8.3"]),
        [LEASE, GATEWAY],
    )
    assert await follow(*steps, cluster=AS_SERVER) == [LAN, "192.168.8.100", "192.168.8.100", LAN]


@pytest.mark.parametrize(
    ("cluster", "stored"), [(ClusterHosts(nodes=["10.42.0.2"]), ""), (ALONE, "10.42.0.1")]
)
async def test_hotspot_does_not_become_the_home_lan(lan, cluster, stored):
    ip("link add wlan0 up type veth peer name lan2", "link set lan2 up", "address add 10.42.0.1/24 dev wlan0")
    assert await follow([], [LEASE, GATEWAY], cluster=cluster, stored=stored) == ["10.42.0.1", LAN]
