"""Tests how the edge cloud provider assigns load balancer addresses, and the errors that it reports."""

from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.types import core_v1, meta_v1
from edgekube.config.options import ServerOptions
from edgekube.host.board.linux import LinuxBoard
from edgekube.server.app.config import pool_reservations
from edgekube.server.cloud.address_request import POOL_ANNOTATION, SHARING_ANNOTATION
from edgekube.server.cloud.base import (
    AddressUnavailable,
    BadCloudConfig,
    CloudNode,
    LoadBalancer,
    LoadBalancerStatus,
)
from edgekube.server.cloud.edge import (
    AddressAssignment,
    EdgeCloud,
    assign_addresses,
    open_cloud,
    parse_config,
)
from edgekube.server.controllers.cloud.announcer import lan_reservations
from tests.support.boards import file_trees

POOLS = parse_config(
    {
        "pool.default": "192.0.2.1-192.0.2.2, 192.0.2.9",
        "pool.public": "203.0.113.0/31",
        "pool.both": "198.51.100.7, 2001:db8::/64",
    }
)
NODES = (
    CloudNode(name="b", addresses=("10.0.0.10",)),
    CloudNode(name="a", addresses=("10.0.0.9", "fd00::1")),
)
HTTP = frozenset({("TCP", 80)})


def load_balancer(uid="u", *, requested_ip="", ports=HTTP, families=("IPv4",), **annotations):
    names = {"pool": POOL_ANNOTATION, "key": SHARING_ANNOTATION}
    return LoadBalancer(
        uid=uid,
        name=f"default/{uid}",
        ports=ports,
        requested_ip=requested_ip,
        ip_families=families,
        annotations={names[name]: value for name, value in annotations.items()},
    )


def assignment(*addresses, ports=HTTP, key=""):
    return AddressAssignment("default/other", addresses, ports, key)


@pytest.mark.parametrize(
    ("balancer", "assignments", "address"),
    [
        (load_balancer(), {}, "192.0.2.1"),
        (load_balancer(), {"o": assignment("192.0.2.1")}, "192.0.2.2"),
        (load_balancer(), {"o": assignment("192.0.2.1"), "p": assignment("192.0.2.2")}, "192.0.2.9"),
        (load_balancer(), {"u": assignment("192.0.2.9")}, "192.0.2.9"),
        (load_balancer(), {"u": assignment("198.51.100.1")}, "192.0.2.1"),
        (load_balancer(pool="public"), {}, "203.0.113.0"),
        (load_balancer(pool="public"), {"u": assignment("192.0.2.9")}, "203.0.113.0"),
        (load_balancer(requested_ip="192.0.2.9"), {"u": assignment("192.0.2.1")}, "192.0.2.9"),
        (
            load_balancer(key="k"),
            {"o": assignment("192.0.2.1", ports=frozenset({("TCP", 81)}), key="k")},
            "192.0.2.1",
        ),
        (load_balancer(key="k"), {"o": assignment("192.0.2.1", key="k")}, "192.0.2.2"),
        (load_balancer(key="k"), {"o": assignment("192.0.2.1", ports=frozenset({("TCP", 81)}))}, "192.0.2.2"),
    ],
)
def test_load_balancer_receives_the_expected_pool_address(balancer, assignments, address):
    status = assign_addresses(balancer, NODES, POOLS, assignments)
    assert status.addresses == (address,)
    assert status.pool


@pytest.mark.parametrize(
    ("families", "assignments", "addresses"),
    [
        (("IPv4", "IPv6"), {}, ("198.51.100.7", "2001:db8::1")),
        (("IPv6", "IPv4"), {"o": assignment("2001:db8::1")}, ("2001:db8::2", "198.51.100.7")),
        (("IPv6",), {"u": assignment("198.51.100.7", "2001:db8::9")}, ("2001:db8::9",)),
    ],
)
def test_load_balancer_receives_one_address_per_ip_family(families, assignments, addresses):
    assert (
        assign_addresses(load_balancer(pool="both", families=families), NODES, POOLS, assignments).addresses
        == addresses
    )


def test_dual_stack_load_balancer_skips_an_ip_family_missing_from_the_pool():
    assert assign_addresses(load_balancer(families=("IPv4", "IPv6")), NODES, POOLS, {}).addresses == (
        "192.0.2.1",
    )


def test_dual_stack_load_balancer_gets_its_requested_ip_and_an_address_of_the_other_ip_family():
    balancer = load_balancer(pool="both", requested_ip="2001:db8::5", families=("IPv4", "IPv6"))
    assert assign_addresses(balancer, NODES, POOLS, {}).addresses == ("198.51.100.7", "2001:db8::5")


def test_dual_stack_load_balancer_without_pools_uses_node_addresses_of_both_families():
    balancer = load_balancer(families=("IPv4", "IPv6"))
    assert assign_addresses(balancer, NODES, parse_config({}), {}).addresses == (
        "10.0.0.9",
        "10.0.0.10",
        "fd00::1",
    )


@pytest.mark.parametrize(
    ("balancer", "assignments", "message"),
    [
        (
            load_balancer(pool="nowhere"),
            {},
            "there is no address pool 'nowhere' in ConfigMap kube-system/cloud-config",
        ),
        (
            load_balancer(requested_ip="192.0.2.5"),
            {},
            "the requested load balancer IP 192.0.2.5 is not in address pool 'default'",
        ),
        (
            load_balancer(requested_ip="attic"),
            {},
            "the requested load balancer IP attic is not an IP address",
        ),
        (
            load_balancer(requested_ip="fd00::1"),
            {},
            "the requested load balancer IP fd00::1 is not in address pool 'default'",
        ),
        (
            load_balancer(pool="both", requested_ip="2001:db8::1"),
            {},
            "the requested IP 2001:db8::1 is not an IPv4 address",
        ),
        (load_balancer(families=("IPv6",)), {}, "address pool 'default' has no IPv6 address"),
        (
            load_balancer(pool="both", families=("IPv4", "IPv6")),
            {"o": assignment("198.51.100.7")},
            (
                "address pool 'both' has no address left. "
                "Add addresses to it in ConfigMap kube-system/cloud-config"
            ),
        ),
        (
            load_balancer(requested_ip="192.0.2.1"),
            {"o": assignment("192.0.2.1")},
            "the requested load balancer IP 192.0.2.1 is taken by default/other",
        ),
        (
            load_balancer(pool="public"),
            {"o": assignment("203.0.113.0", "203.0.113.1")},
            (
                "address pool 'public' has no address left. "
                "Add addresses to it in ConfigMap kube-system/cloud-config"
            ),
        ),
    ],
)
def test_failed_load_balancer_address_assignment_reports_the_reason(balancer, assignments, message):
    with pytest.raises(AddressUnavailable, match=f"^{message}$"):
        assign_addresses(balancer, NODES, POOLS, assignments)


def test_load_balancer_without_address_pools_uses_node_addresses():
    assert assign_addresses(load_balancer(), NODES, parse_config({}), {}) == LoadBalancerStatus(
        ("10.0.0.9", "10.0.0.10")
    )
    assert assign_addresses(
        load_balancer(requested_ip="10.0.0.10"), NODES, parse_config({}), {}
    ) == LoadBalancerStatus(("10.0.0.10",))
    other = {"o": assignment("10.0.0.9", "10.0.0.10", ports=frozenset({("TCP", 443)}))}
    assert assign_addresses(load_balancer(), NODES, parse_config({}), other).addresses
    with pytest.raises(AddressUnavailable, match="port 80/TCP of the nodes is taken by default/other"):
        assign_addresses(load_balancer(), NODES, parse_config({}), {"o": assignment("10.0.0.9")})


def test_load_balancer_without_address_pools_cannot_use_ports_reserved_by_a_node():
    ssh = ("TCP", 22)
    http = ("TCP", 80)
    nodes = (NODES[0], replace(NODES[1], reserved_ports=frozenset({ssh})))
    assert assign_addresses(load_balancer(), nodes, parse_config({}), {}).addresses
    with pytest.raises(
        AddressUnavailable, match=r"^port 22/TCP is needed by node a itself, and there is no address pool"
    ):
        assign_addresses(load_balancer(ports=frozenset({ssh, http})), nodes, parse_config({}), {})
    assert assign_addresses(load_balancer(ports=frozenset({ssh})), nodes, POOLS, {}).addresses == (
        "192.0.2.1",
    )


def test_address_pool_never_assigns_the_address_of_a_node_or_server():
    balancer = replace(load_balancer(), machine_ips=frozenset({"192.0.2.1"}))
    assert assign_addresses(balancer, NODES, POOLS, {}).addresses == ("192.0.2.2",)
    # An existing load balancer keeps its address even if a node claims that address.
    assert assign_addresses(balancer, NODES, POOLS, {"u": assignment("192.0.2.1")}).addresses == (
        "192.0.2.1",
    )
    with pytest.raises(
        AddressUnavailable,
        match=r"^the requested load balancer IP 192.0.2.1 is the address of a node or server",
    ):
        assign_addresses(replace(balancer, requested_ip="192.0.2.1"), NODES, POOLS, {})


@pytest.mark.parametrize(
    "data",
    [
        {"pool.a": ""},
        {"pool.a": "x"},
        {"pool.a": "192.0.2.9-192.0.2.1"},
        {"pool.a": "10.0.0.0/8"},
        {"pool.a": "192.0.2.1/24"},
        {"pools": "192.0.2.1"},
        {"zone.z": "1.2.3"},
    ],
)
def test_invalid_cloud_config_error_names_the_invalid_setting(data):
    (name,) = data
    with pytest.raises(BadCloudConfig, match=name):
        parse_config(data)


async def test_cloud_provider_derives_the_zone_of_a_node_from_its_ip_address():
    cloud = EdgeCloud()
    cloud.configure({"zone.attic": "10.0.0.8/31"})
    assert [(await cloud.instance(node)).zone for node in NODES] == ["", "attic"]


async def test_cloud_provider_reports_the_raspberry_pi_model_as_the_instance_type(tmp_path):
    labels = LinuxBoard(file_trees.pi4(tmp_path)).facts().labels
    instance = await EdgeCloud().instance(CloudNode(name="pi", addresses=("10.0.0.7",), labels=labels))
    assert instance.type == "raspberry-pi-4-model-b-rev-1.5"


@given(
    st.lists(
        st.tuples(st.booleans(), st.integers(0, 5), st.sampled_from(["", "k"]), st.integers(80, 82)),
        max_size=40,
    )
)
async def test_no_two_load_balancers_share_the_same_address_and_port(steps):
    cloud = EdgeCloud()
    cloud.configure({"pool.default": "192.0.2.1-192.0.2.3"})
    assigned = {}
    for add, number, key, port in steps:
        uid = f"u{number}"
        if add:
            try:
                ports = frozenset({("TCP", port)})
                assigned[uid] = (
                    (await cloud.ensure(load_balancer(uid, ports=ports, key=key), NODES)).addresses[0],
                    port,
                    key,
                )
            except AddressUnavailable:
                assigned.pop(uid, None)
        else:
            await cloud.delete(uid)
            assigned.pop(uid, None)
        claims = [(address, port) for address, port, _ in assigned.values()]
        assert len(set(claims)) == len(claims)
        for address in {address for address, _, _ in assigned.values()}:
            keys = [key for other_address, _, key in assigned.values() if other_address == address]
            assert len(keys) == 1 or set(keys) == {"k"}


@pytest.mark.attack("user", "takes the other ports of another namespace's pool address")
async def test_confined_service_shares_an_address_only_within_its_namespace():
    def balancer(name, port, *, is_confined):
        plain = load_balancer(name, ports=frozenset({("TCP", port)}), key="web")
        marks = {"edgekube.io/confined": "true"} if is_confined else {}
        return replace(plain, name=name, annotations=plain.annotations | marks)

    cloud = open_cloud("edge://")
    cloud.configure({"pool.default": "192.0.2.1-192.0.2.9"})
    for each, address in (
        (balancer("shop/https", 443, is_confined=False), "192.0.2.1"),
        (balancer("guest/http", 80, is_confined=True), "192.0.2.2"),
        (balancer("guest/mail", 25, is_confined=True), "192.0.2.2"),
        (balancer("other/dns", 53, is_confined=True), "192.0.2.3"),
        (balancer("blog/http", 80, is_confined=False), "192.0.2.1"),
    ):
        assert (await cloud.ensure(each, NODES)).addresses == (address,)


async def test_load_balancer_reports_the_configured_published_address_instead_of_node_ips():
    cloud = open_cloud("edge://?published-address=127.0.0.1")
    status = await cloud.load_balancers.ensure(load_balancer(families=("IPv6",)), NODES)
    assert status == LoadBalancerStatus(("127.0.0.1",), proxied=True)
    with pytest.raises(AddressUnavailable, match="port 80/TCP of the nodes is taken by default/u"):
        await cloud.load_balancers.ensure(load_balancer("other"), NODES)
    assert (await cloud.instances.instance(NODES[0])).external_addresses == ("127.0.0.1",)


@pytest.mark.parametrize("requested_ip", ["", "10.0.0.9"])
async def test_load_balancer_keeps_its_port_while_it_has_no_ready_node(requested_ip):
    cloud = EdgeCloud()
    owner = load_balancer(requested_ip=requested_ip)
    thief = replace(load_balancer("thief"), name="shop/thief")
    await cloud.ensure(owner, NODES)
    with suppress(AddressUnavailable):
        await cloud.ensure(owner, ())
    with pytest.raises(AddressUnavailable, match="taken by default/u"):
        await cloud.ensure(thief, NODES[:1])
    await cloud.delete(owner.uid)
    assert (await cloud.ensure(thief, NODES)).addresses


@pytest.mark.parametrize(
    ("entry", "reason"),
    [
        ("192.0.2.0", "the network address of 192.0.2.0/23"),
        ("192.0.3.255", "the broadcast address of 192.0.2.0/23"),
        ("2001:db8::", "the Subnet-Router anycast address"),
        ("192.0.2.1", "the address of the router"),
        ("192.0.2.9", "the virtual IP"),
        ("224.0.0.251", "a multicast address"),
        ("ff02::1-ff03::", "a multicast address"),
        ("127.0.0.1", "a loopback address"),
        ("255.255.255.255", "a reserved address"),
        ("fe80::1", "a link-local"),
        ("10.244.0.0-10.244.9.9", "in the cluster's CIDR"),
        ("10.96.0.10", "in the cluster's CIDR"),
    ],
)
def test_address_that_cannot_work_is_skipped_or_refused_with_the_reason(entry, reason):
    annotations = {
        "edgekube.io/subnets": "192.0.2.0/23,2001:db8::/64,text",
        "edgekube.io/routers": "192.0.2.1,0.0.0.0/0,fe80::1%x",
    }
    node = core_v1.Node(metadata=meta_v1.ObjectMeta(annotations=annotations))
    reservations = (*pool_reservations(ServerOptions(virtual_ip="192.0.2.9")), *lan_reservations([node]))
    family, usable = ("IPv6", "2001:db8::7") if ":" in entry else ("IPv4", "192.0.2.255")
    balancer = replace(load_balancer(), ip_families=(family,), reservations=reservations)
    address = entry.partition("-")[0]
    pools = parse_config({"pool.default": f"{entry}, {usable}"})
    for current in ({}, {"u": assignment(address)}):
        assert assign_addresses(balancer, NODES, pools, current).addresses == (usable,)
    requesting = replace(balancer, annotations={"metallb.io/loadBalancerIPs": address})
    with pytest.raises(AddressUnavailable, match=f"requested load balancer IP {address} is {reason}"):
        assign_addresses(requesting, NODES, pools, {})
    with pytest.raises(AddressUnavailable, match=f"no address left .* is {reason}"):
        assign_addresses(balancer, NODES, parse_config({"pool.default": entry}), {})
