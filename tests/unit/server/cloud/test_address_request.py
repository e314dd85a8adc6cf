"""Tests how the `edge` provider follows the annotations of MetalLB and kube-vip."""

from dataclasses import replace

import pytest

from edgekube.server.cloud.base import AddressUnavailable, CloudNode, LoadBalancer
from edgekube.server.cloud.edge import EdgeCloud

POOLS = {"pool.default": "192.0.2.1-192.0.2.9", "pool.iot": "198.51.100.1-198.51.100.9, 2001:db8::/120"}
NODES = [CloudNode(name="a", addresses=("10.0.0.1",)), CloudNode(name="b", addresses=("10.0.0.2",))]
METALLB = ["metallb.io", "metallb.universe.tf"]
KUBE_VIP = "kube-vip.io/loadbalancerIPs"
ADDRESS_KEYS = [*(f"{prefix}/loadBalancerIPs" for prefix in METALLB), KUBE_VIP]


@pytest.fixture
def cloud():
    cloud = EdgeCloud()
    cloud.configure(POOLS)
    return cloud


def balancer(annotations, name="default/web", *, port=80, **fields):
    return LoadBalancer(
        uid=name, name=name, ports=frozenset({("TCP", port)}), annotations=annotations, **fields
    )


@pytest.mark.parametrize("key", ADDRESS_KEYS)
async def test_requested_addresses_come_from_the_pool_that_has_them(cloud, key):
    own = balancer({key: "2001:DB8:0::7, 198.51.100.7"}, ip_families=("IPv4", "IPv6"))
    status = await cloud.ensure(own, NODES)
    assert (status.addresses, status.ignored) == (("198.51.100.7", "2001:db8::7"), ())
    with pytest.raises(AddressUnavailable, match="taken by default/web"):
        await cloud.ensure(balancer({key: "198.51.100.7"}, "default/other"), NODES)


@pytest.mark.parametrize("prefix", METALLB)
async def test_pool_is_selected_by_name_and_must_exist(cloud, prefix):
    own = balancer({f"{prefix}/address-pool": "iot"})
    assert (await cloud.ensure(own, NODES)).addresses == ("198.51.100.1",)
    with pytest.raises(AddressUnavailable, match="no address pool 'iot'"):
        await EdgeCloud().ensure(own, NODES)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("0.0.0.0", "DHCP"),
        ("web.example.com", "not an IP address"),
        ("192.0.2.1,192.0.2.2", "more than one IPv4"),
        ("192.0.2.200", "not in address pool"),
        ("192.0.2.9", "address of a node or server"),
    ],
)
async def test_request_that_cannot_be_met_gets_no_other_address(cloud, value, message):
    with pytest.raises(AddressUnavailable, match=message):
        await cloud.ensure(balancer({KUBE_VIP: value}, machine_ips=frozenset({"192.0.2.9"})), NODES)


@pytest.mark.parametrize("key", ADDRESS_KEYS)
async def test_only_the_address_of_a_node_can_be_requested_without_a_pool(key):
    assert (await EdgeCloud().ensure(balancer({key: "10.0.0.2"}), NODES)).addresses == ("10.0.0.2",)
    with pytest.raises(AddressUnavailable, match="no address pool is configured"):
        await EdgeCloud().ensure(balancer({key: "192.0.2.1"}), NODES)


@pytest.mark.attack("user", "shares another namespace's address with a foreign annotation")
@pytest.mark.parametrize(
    "annotations",
    [
        *({f"{each}/allow-shared-ip": "dns", f"{each}/loadBalancerIPs": "192.0.2.5"} for each in METALLB),
        {KUBE_VIP: "192.0.2.5"},
    ],
)
async def test_confined_service_shares_an_address_only_within_its_namespace(cloud, annotations):
    confined = {**annotations, "edgekube.io/confined": "true"}
    cloud.adopt([replace(balancer(confined, "home/dns"), current_ips=("192.0.2.5",))])
    assert (await cloud.ensure(balancer(confined, "home/web", port=81), NODES)).addresses == ("192.0.2.5",)
    with pytest.raises(AddressUnavailable, match="taken by home/dns"):
        await cloud.ensure(balancer(confined, "guest/web", port=82), NODES)


async def test_unsupported_and_overridden_settings_are_listed(cloud):
    annotations = {
        "metallb.io/loadBalancerIPs": "192.0.2.5",
        "metallb.universe.tf/loadBalancerIPs": "192.0.2.6",
        KUBE_VIP: "192.0.2.5",
        "kube-vip.io/egress": "true",
        "kube-vip.io/vipHost": "a",
        "metallb.io/ip-allocated-from-pool": "default",
        "example.com/owner": "me",
    }
    status = await cloud.ensure(balancer(annotations, requested_ip="192.0.2.7"), NODES)
    assert status.addresses == ("192.0.2.5",)
    assert status.ignored == (
        "kube-vip.io/egress",
        "metallb.universe.tf/loadBalancerIPs",
        "spec.loadBalancerIP",
    )


@pytest.mark.parametrize(
    "key", ["lbipam.cilium.io/ips", "io.cilium/lb-ipam-ips", "purelb.io/addresses", "purelb.io/service-group"]
)
async def test_address_requests_for_other_load_balancers_are_listed(cloud, key):
    status = await cloud.ensure(balancer({key: "192.0.2.5", "purelb.io/allocated-by": "PureLB"}), NODES)
    assert status.ignored == (key,)
