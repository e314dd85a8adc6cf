"""Tests of dual-stack Services (KEP-563): the IP families of a Service and its address in each family."""

import asyncio
import ipaddress
import random
import time
from datetime import UTC, datetime

import pytest

from edgekube.api.resource import Key
from edgekube.apiserver.ipallocator import ip_addresses
from edgekube.apiserver.ipallocator.cluster_ips import ClusterIpAllocator
from edgekube.apiserver.ipallocator.ip_families import (
    AllocationError,
    default_cluster_ips,
    default_ip_families,
)
from edgekube.apiserver.store.memory import MemoryStore

SERVICES = "/api/v1/namespaces/default/services"
MERGE = "application/merge-patch+json"
NETWORKING = "/apis/networking.k8s.io/v1"
IPV4_CIDR = "10.43.0.0/24"
IPV6_CIDR = "fd00:10:43::/112"
DUAL_STACK = ("IPv4", "IPv6")
IPV4_ONLY = ("IPv4",)
SINGLE = "SingleStack"
PREFER = "PreferDualStack"
REQUIRE = "RequireDualStack"
NOT_DUAL_STACK_MESSAGE = f'Invalid value: "{REQUIRE}": this cluster is not configured for dual-stack services'


@pytest.mark.parametrize(
    ("cluster", "fields", "policy", "families"),
    [
        (IPV4_ONLY, {}, SINGLE, ["IPv4"]),
        (DUAL_STACK, {}, SINGLE, ["IPv4"]),
        (("IPv6", "IPv4"), {}, SINGLE, ["IPv6"]),
        (IPV4_ONLY, {"ipFamilyPolicy": PREFER}, PREFER, ["IPv4"]),
        (DUAL_STACK, {"ipFamilyPolicy": PREFER}, PREFER, ["IPv4", "IPv6"]),
        (DUAL_STACK, {"ipFamilyPolicy": REQUIRE}, REQUIRE, ["IPv4", "IPv6"]),
        (DUAL_STACK, {"ipFamilyPolicy": REQUIRE, "ipFamilies": ["IPv6"]}, REQUIRE, ["IPv6", "IPv4"]),
        (DUAL_STACK, {"ipFamilies": ["IPv6"]}, SINGLE, ["IPv6"]),
        (DUAL_STACK, {"ipFamilies": ["IPv6", "IPv4"]}, REQUIRE, ["IPv6", "IPv4"]),
        (DUAL_STACK, {"clusterIP": "fd00::1"}, SINGLE, ["IPv6"]),
        (
            DUAL_STACK,
            {"clusterIP": "fd00::1", "clusterIPs": ["fd00::1", "10.43.0.9"]},
            REQUIRE,
            ["IPv6", "IPv4"],
        ),
        (IPV4_ONLY, {"clusterIP": "None", "selector": {"a": "b"}}, SINGLE, ["IPv4"]),
        (
            DUAL_STACK,
            {"clusterIP": "None", "selector": {"a": "b"}, "ipFamilyPolicy": PREFER},
            PREFER,
            ["IPv4", "IPv6"],
        ),
        (IPV4_ONLY, {"clusterIP": "None"}, REQUIRE, ["IPv4", "IPv6"]),
        (IPV4_ONLY, {"clusterIP": "None", "ipFamilyPolicy": SINGLE}, SINGLE, ["IPv4"]),
    ],
)
def test_ip_families_and_policy_are_defaulted_from_the_service_spec(cluster, fields, policy, families):
    spec = {"type": "ClusterIP", **fields}
    default_cluster_ips(spec, None)
    assert default_ip_families(spec, cluster) is None
    assert (spec["ipFamilyPolicy"], spec["ipFamilies"]) == (policy, families)


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"ipFamilyPolicy": REQUIRE}, AllocationError("spec.ipFamilyPolicy", NOT_DUAL_STACK_MESSAGE)),
        ({"ipFamilies": ["IPv4", "IPv6"]}, AllocationError("spec.ipFamilyPolicy", NOT_DUAL_STACK_MESSAGE)),
        (
            {"ipFamilies": ["IPv6"]},
            AllocationError("spec.ipFamilies[0]", 'Invalid value: "IPv6": not configured on this cluster'),
        ),
        (
            {"ipFamilyPolicy": PREFER, "ipFamilies": ["IPv4", "IPv6"]},
            AllocationError("spec.ipFamilies[1]", 'Invalid value: "IPv6": not configured on this cluster'),
        ),
    ],
)
def test_single_stack_cluster_rejects_ipv6_and_required_dual_stack(fields, error):
    assert default_ip_families({"type": "ClusterIP", **fields}, IPV4_ONLY) == error


@pytest.fixture
async def dual(make_server, start):
    async with start(make_server(service_cidr=f"{IPV4_CIDR},{IPV6_CIDR}")) as found:
        await found.post("/api/v1/namespaces", {"metadata": {"name": "default"}})
        yield found


def service(name, **spec):
    return {"metadata": {"name": name}, "spec": {"ports": [{"port": 80}], **spec}}


async def allocated_addresses(api):
    listed = await api.get(f"{NETWORKING}/ipaddresses")
    return {
        item["metadata"]["name"]
        for item in listed["items"]
        if item["spec"]["parentRef"]["name"] != "kubernetes"
    }


def in_ranges(addresses, *networks):
    found = [ipaddress.ip_address(address) for address in addresses]
    return len(found) == len(networks) and all(
        address in ipaddress.ip_network(network) for address, network in zip(found, networks, strict=True)
    )


async def test_cluster_ips_are_added_and_released_when_ip_family_policy_changes(dual):
    created = (await dual.post(SERVICES, service("a", type="NodePort")))["spec"]
    assert in_ranges(created["clusterIPs"], IPV4_CIDR)
    first = created["clusterIP"]
    port = created["ports"][0]["nodePort"]
    up = (await dual.patch(f"{SERVICES}/a", {"spec": {"ipFamilyPolicy": PREFER}}))["spec"]
    assert up["ipFamilies"] == ["IPv4", "IPv6"]
    assert in_ranges(up["clusterIPs"], IPV4_CIDR, IPV6_CIDR)
    assert up["clusterIPs"][0] == up["clusterIP"] == first
    assert up["ports"][0]["nodePort"] == port
    assert await allocated_addresses(dual) == set(up["clusterIPs"])
    # A PUT that omits the IP families keeps them.
    kept = (await dual.put(f"{SERVICES}/a", service("a", type="NodePort", selector={"x": "y"})))["spec"]
    assert (kept["clusterIPs"], kept["ipFamilyPolicy"]) == (up["clusterIPs"], PREFER)
    down = (await dual.patch(f"{SERVICES}/a", {"spec": {"ipFamilyPolicy": SINGLE}}))["spec"]
    assert (down["clusterIPs"], down["ipFamilies"]) == ([first], ["IPv4"])
    assert await allocated_addresses(dual) == {first}
    await dual.patch(f"{SERVICES}/a", {"spec": {"ipFamilyPolicy": REQUIRE}})
    alias = {
        "type": "ExternalName",
        "externalName": "x.example",
        "clusterIP": None,
        "clusterIPs": None,
        "ipFamilies": None,
        "ipFamilyPolicy": None,
    }
    await dual.patch(f"{SERVICES}/a", {"spec": alias})
    assert await allocated_addresses(dual) == set()


async def test_requested_dual_stack_cluster_ips_are_allocated_if_free_and_in_range(dual):
    requested = ["fd00:10:43::77", "10.43.0.77"]
    created = (await dual.post(SERVICES, service("a", clusterIP=requested[0], clusterIPs=requested)))["spec"]
    assert (created["clusterIPs"], created["ipFamilies"]) == (requested, ["IPv6", "IPv4"])
    assert created["ipFamilyPolicy"] == REQUIRE
    taken = await dual.post(SERVICES, service("b", clusterIP=requested[0]), code=422)
    assert "provided IP is already allocated" in taken["message"]
    # An address that was allocated for a rejected Service is released.
    both = {"clusterIP": "10.43.0.78", "clusterIPs": ["10.43.0.78", "fd00:10:44::1"]}
    outside = await dual.post(SERVICES, service("c", **both), code=422)
    assert f"The range of valid IPs is {IPV6_CIDR}" in outside["message"]
    again = await dual.post(SERVICES, service("d", clusterIP="10.43.0.78"))
    assert again["spec"]["clusterIPs"] == ["10.43.0.78"]
    await dual.delete(f"{SERVICES}/a")
    await dual.post(SERVICES, service("b", clusterIP=requested[0]))


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"ipFamilyPolicy": SINGLE, "ipFamilies": ["IPv4", "IPv6"]}, "spec.ipFamilyPolicy"),
        (
            {
                "ipFamilyPolicy": SINGLE,
                "clusterIP": "10.43.0.9",
                "clusterIPs": ["10.43.0.9", "fd00:10:43::9"],
            },
            "spec.ipFamilyPolicy",
        ),
        ({"ipFamilies": ["IPv4", "IPv6", "IPv4"]}, "spec.ipFamilies[2]"),
        ({"clusterIPs": ["10.43.0.9"]}, "spec.clusterIPs"),
        ({"clusterIP": "10.43.0.8", "clusterIPs": ["10.43.0.9"]}, "spec.clusterIPs"),
        ({"clusterIP": "10.43.0.8", "clusterIPs": ["10.43.0.8", "10.43.0.9"]}, "spec.clusterIPs"),
        ({"clusterIP": "None", "clusterIPs": ["None", "10.43.0.9"]}, "spec.clusterIPs"),
        ({"ipFamilyPolicy": PREFER, "ipFamilies": ["IPv4", "IPv4"]}, "spec.ipFamilies[1]"),
        ({"ipFamilyPolicy": PREFER, "ipFamilies": ["IPv5"]}, "spec.ipFamilies[0]"),
        ({"clusterIP": "10.43.0.9", "ipFamilies": ["IPv6"]}, "spec.clusterIPs[0]"),
    ],
)
async def test_service_with_inconsistent_ip_family_fields_is_rejected(dual, fields, field):
    refused = await dual.post(SERVICES, service("a", **fields), code=422)
    assert field in [cause["field"] for cause in refused["details"]["causes"]]
    assert await allocated_addresses(dual) == set()


async def test_default_service_cidr_lists_both_ip_families(dual):
    found = await dual.get(f"{NETWORKING}/servicecidrs/kubernetes")
    assert found["spec"]["cidrs"] == [IPV4_CIDR, IPV6_CIDR]


async def test_dual_stack_allocations_survive_a_server_restart(make_server, start):
    store = MemoryStore()
    async with start(make_server(store, service_cidr=f"{IPV4_CIDR},{IPV6_CIDR}")) as dual:
        await dual.post("/api/v1/namespaces", {"metadata": {"name": "default"}})
        created = (await dual.post(SERVICES, service("a", ipFamilyPolicy=REQUIRE)))["spec"]["clusterIPs"]
    async with start(make_server(store, service_cidr=f"{IPV4_CIDR},{IPV6_CIDR}")) as again:
        for number, address in enumerate(created):
            refused = await again.post(SERVICES, service(f"b{number}", clusterIP=address), code=422)
            assert "already allocated" in refused["message"]


async def test_different_spellings_of_an_ipv6_cluster_ip_are_the_same_address(dual):
    created = (await dual.post(SERVICES, service("a", clusterIP="FD00:10:43:0::0b")))["spec"]
    assert created["clusterIPs"] == [created["clusterIP"]] == ["FD00:10:43:0::0b"]
    assert await allocated_addresses(dual) == {"fd00:10:43::b"}
    for written in ("fd00:10:43::b", "fd00:10:43:0:0::B"):
        refused = await dual.post(SERVICES, service("b", clusterIP=written), code=422)
        assert "provided IP is already allocated" in refused["message"]
    await dual.patch(f"{SERVICES}/a", {"metadata": {"labels": {"x": "y"}}})
    await dual.delete(f"{SERVICES}/a")
    assert await allocated_addresses(dual) == set()
    await dual.post(SERVICES, service("b", clusterIP="fd00:10:43::b"))


async def test_ip_address_objects_of_both_families_are_repaired_at_startup(make_server, start):
    store = MemoryStore()
    cidrs = f"{IPV4_CIDR},{IPV6_CIDR}"
    async with start(make_server(store, service_cidr=cidrs)) as dual:
        await dual.post("/api/v1/namespaces", {"metadata": {"name": "default"}})
        created = (await dual.post(SERVICES, service("a", ipFamilyPolicy=REQUIRE)))["spec"]["clusterIPs"]
        await dual.post(SERVICES, service("b", clusterIP="fd00:10:43::0c"))
        for address in (created[1], "fd00:10:43::c"):
            await dual.delete(f"{NETWORKING}/ipaddresses/{address}")
        orphan = ip_addresses.new_ip_address(
            "fd00:10:43::99", Key("default", "never"), datetime(2026, 1, 1, tzinfo=UTC)
        )
        await dual.post(f"{NETWORKING}/ipaddresses", orphan)
    async with start(make_server(store, service_cidr=cidrs)) as again:
        assert await allocated_addresses(again) == {*created, "fd00:10:43::c"}


def test_leaked_cluster_ips_of_both_families_are_released():
    ranges = ClusterIpAllocator(IPV4_CIDR, IPV6_CIDR)
    kept = ["10.43.0.20", "fd00:10:43::0:20"]
    for address in (*kept, "10.43.0.30", "fd00:10:43::30"):
        ranges.allocate(address)
    assert set(ranges.retain(kept, time.monotonic() + 1)) == {"10.43.0.30", "fd00:10:43::30"}
    assert set(ranges.allocated()) == {"10.43.0.20", "fd00:10:43::20"}


async def test_dual_stack_cluster_ips_stay_unique_with_concurrent_writers(dual):
    rng = random.Random(7)
    policies = (SINGLE, PREFER, REQUIRE)

    async def write(index):
        for step in range(6):
            name = f"s{index}-{step}"
            spec = {"ipFamilyPolicy": rng.choice(policies)}
            if rng.random() < 0.4:
                spec["clusterIP"] = f"{IPV6_CIDR.removesuffix('/112')}{rng.randint(1, 40):x}"
            response = await dual.send("POST", SERVICES, service(name, **spec))
            assert response.code in {201, 422, 500}, response.body
            if rng.random() < 0.4:
                patch = {"spec": {"ipFamilyPolicy": rng.choice(policies)}}
                await dual.send("PATCH", f"{SERVICES}/{name}", patch, content_type=MERGE)
            if rng.random() < 0.3:
                await dual.send("DELETE", f"{SERVICES}/{name}")

    await asyncio.gather(*(write(index) for index in range(40)))
    items = (await dual.get(SERVICES))["items"]
    allocated = [address for item in items for address in item["spec"]["clusterIPs"]]
    assert len([address for address in allocated if ":" in address]) > 20
    assert len(allocated) == len(set(allocated))
    assert await allocated_addresses(dual) == set(allocated)
