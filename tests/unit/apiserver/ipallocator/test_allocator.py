"""Tests of cluster IP and node port allocation, including IPAddress and ServiceCIDR objects."""

import asyncio
import ipaddress
import random
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.resource import Key
from edgekube.apiserver.ipallocator import ip_addresses
from edgekube.apiserver.ipallocator.allocator import (
    AllocationMap,
    RangeAllocator,
    static_address_band,
    static_port_band,
)
from edgekube.apiserver.ipallocator.service_cidrs import in_use
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.memory import MemoryStore
from tests.support import waiting
from tests.support.apiserver.api import JOE

SERVICES = "/api/v1/namespaces/default/services"
NETWORKING = "/apis/networking.k8s.io/v1"
ADDRESSES = f"{NETWORKING}/ipaddresses"
CIDRS = f"{NETWORKING}/servicecidrs"
NOW = datetime(2026, 1, 1, tzinfo=UTC)


def service(name, **spec):
    return {"metadata": {"name": name}, "spec": {"ports": [{"port": 80}], **spec}}


def balancer(name, **spec):
    return service(name, type="LoadBalancer", **spec)


until = partial(waiting.until, seconds=30, interval=0.05)


async def owners(api):
    """Return the name of the owner of each address, according to the IPAddress objects."""
    listed = await api.get(ADDRESSES)
    return {item["metadata"]["name"]: item["spec"]["parentRef"]["name"] for item in listed["items"]}


async def consistent_owners(api):
    """Check that Services and IPAddresses agree, and return the owner of each address."""
    found = {}
    for item in (await api.get("/api/v1/services"))["items"]:
        address = item["spec"].get("clusterIP", "None")
        assert address == "None" or found.setdefault(address, item["metadata"]["name"]) is not None
    assert await owners(api) == {address: name for address, name in found.items() if address != "None"}
    return found


NODE_PORTS = {"node_ports": (30000, 30099), "reserved_ports": frozenset({30001, 30050})}
EXTERNAL = {"external_ips": tuple(map(ipaddress.ip_network, ("203.0.113.0/24", "2001:db8::/64")))}


@pytest.mark.parametrize("server_config", [NODE_PORTS], ids=["node-ports"])
async def test_ports_reserved_for_the_server_are_never_allocated_as_node_ports(api):
    manifest = service("a", type="NodePort", ports=[{"port": 80, "nodePort": 30050}])
    refused = await api.post(SERVICES, manifest, code=422)
    assert "30050: provided port is needed by the servers or the nodes themselves" in refused["message"]
    ports = [{"port": number, "name": f"p{number}"} for number in range(1, 91)]
    created = await api.post(SERVICES, service("b", type="NodePort", ports=ports))
    assert not {port["nodePort"] for port in created["spec"]["ports"]} & NODE_PORTS["reserved_ports"]


@pytest.mark.parametrize("server_config", [EXTERNAL], ids=["external-ips"])
async def test_service_external_ips_must_be_in_an_allowed_cidr(api):
    good = ["203.0.113.7", "2001:db8::7"]
    await api.post(SERVICES, service("a", externalIPs=good))
    for address in ("192.0.2.1", "2001:db9::1"):
        for write, path in ((api.post, SERVICES), (api.put, f"{SERVICES}/a")):
            refused = await write(
                path, service("a" if write == api.put else "b", externalIPs=[*good, address]), code=403
            )
            assert f"spec.externalIPs[2]: {address} is not in an allowed CIDR" in refused["message"]


async def test_ordinary_user_cannot_choose_which_node_answers_arp_for_a_service(api):
    """Otherwise a user could make a node answer ARP requests for all addresses of the Service.

    Without an address pool, these are the addresses of all nodes.
    """
    await api.post(
        "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings",
        {
            "metadata": {"name": "joe"},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"},
            "subjects": [{"kind": "User", "name": "joe"}],
        },
    )
    name = "edgekube.io/announced-by"
    joe = {"user": JOE}

    def speaker(value):
        return {"metadata": {"annotations": {name: value}}}

    created = await create_service_as_joe(
        api, {**balancer("a"), "metadata": {"name": "a", **speaker("edge2")["metadata"]}}
    )
    assert name not in created["metadata"].get("annotations", {})
    await api.patch(f"{SERVICES}/a", speaker("edge1"))
    for value in ("edge2", None):
        changed = await api.patch(f"{SERVICES}/a", speaker(value), **joe)
        assert changed["metadata"]["annotations"][name] == "edge1"


async def create_service_as_joe(api, tree):
    """Create a Service as joe, retrying until the new permissions are in effect."""

    async def try_create():
        response = await api.call("POST", SERVICES, tree, user=JOE)
        return response if response["kind"] == "Service" else None

    return await until(try_create)


async def test_external_ips_are_rejected_when_no_cidr_is_allowed(api):
    refused = await api.post(SERVICES, service("a", externalIPs=["203.0.113.7"]), code=403)
    assert "is not in an allowed CIDR (none)" in refused["message"]


async def test_ip_address_object_is_created_and_deleted_with_its_service(api):
    assert await owners(api) == {"10.43.0.1": "kubernetes"}
    address = (await api.post(SERVICES, service("a")))["spec"]["clusterIP"]
    shown = await api.get(f"{ADDRESSES}/{address}")
    assert shown["spec"]["parentRef"] == {
        "group": "",
        "resource": "services",
        "namespace": "default",
        "name": "a",
    }
    assert shown["metadata"]["labels"] == {
        "ipaddress.kubernetes.io/ip-family": "IPv4",
        "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
    }
    await api.put(f"{SERVICES}/a", service("a", selector={"x": "y"}))
    assert (await owners(api))[address] == "a"
    await api.delete(f"{SERVICES}/a")
    assert await owners(api) == {"10.43.0.1": "kubernetes"}


async def test_no_cluster_ip_is_allocated_for_a_rejected_or_dry_run_or_headless_or_external_name_service(api):
    await api.post(f"{SERVICES}?dryRun=All", service("a"))
    await api.post(SERVICES, service("a", ports=[{"port": 0}]), 422)
    await api.post(SERVICES, service("kubernetes"), 409)
    await api.post(SERVICES, service("h", clusterIP="None"))
    await api.post(SERVICES, service("e", type="ExternalName", externalName="example.com"))
    assert await owners(api) == {"10.43.0.1": "kubernetes"}
    quotas = "/api/v1/namespaces/default/resourcequotas"
    quota = await api.post(quotas, {"metadata": {"name": "q"}, "spec": {"hard": {"services": "0"}}})
    await api.put(f"{quotas}/q/status", quota | {"status": {"hard": {"services": "0"}, "used": {}}})
    await api.post(SERVICES, service("a"), 403)
    assert await owners(api) == {"10.43.0.1": "kubernetes"}


async def test_service_releases_its_cluster_ip_when_changed_to_external_name(api):
    created = await api.post(SERVICES, service("a", clusterIP="10.43.0.77"))
    created["spec"] |= {"type": "ExternalName", "externalName": "example.com"}
    alias = (await api.put(f"{SERVICES}/a", created))["spec"]
    assert not alias.keys() & {"clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"}
    assert await owners(api) == {"10.43.0.1": "kubernetes"}
    back = await api.patch(f"{SERVICES}/a", {"spec": {"type": "ClusterIP", "externalName": None}})
    assert (await owners(api))[back["spec"]["clusterIP"]] == "a"


async def test_ip_address_owned_by_another_resource_is_not_allocated_to_a_service(api):
    for number in range(2, 255):
        if number not in {10, 200}:
            body = {"metadata": {"name": f"10.43.0.{number}"}}
            body["spec"] = {"parentRef": {"group": "x.io", "resource": "gateways", "name": "g"}}
            await api.post(ADDRESSES, body)
    status = await api.post(SERVICES, service("asked", clusterIP="10.43.0.20"), 422)
    assert "provided IP is already allocated" in status["message"]
    assert (await api.post(SERVICES, service("drawn")))["spec"]["clusterIP"] == "10.43.0.200"
    assert "range is full" in (await api.post(SERVICES, service("more"), 500))["message"]


async def test_missing_and_orphaned_ip_address_objects_are_repaired_at_startup(make_server, start):
    store = MemoryStore()
    async with start(make_server(store)) as api:
        await api.post("/api/v1/namespaces", {"metadata": {"name": "default"}})
        kept, lost = [(await api.post(SERVICES, service(name)))["spec"]["clusterIP"] for name in ("a", "b")]
        await api.delete(f"{ADDRESSES}/{lost}")
        orphan = ip_addresses.new_ip_address("10.43.0.99", Key("default", "never"), NOW)
        await api.post(ADDRESSES, orphan)
    async with start(make_server(store)) as api:
        assert await owners(api) == {kept: "a", lost: "b"}


def test_cluster_ip_repair_keeps_ip_address_objects_that_are_new_or_not_owned_by_a_service():
    def stored(name, address):
        return {"metadata": {"namespace": "default", "name": name}, "spec": {"clusterIP": address}}

    young = NOW + timedelta(seconds=1)
    addresses = [
        ip_addresses.new_ip_address("10.0.0.1", Key("default", "a"), NOW),
        ip_addresses.new_ip_address("10.0.0.2", Key("default", "gone"), NOW - timedelta(hours=1)),
        ip_addresses.new_ip_address("10.0.0.3", Key("default", "coming"), young),
        ip_addresses.new_ip_address("10.0.0.4", Key("default", "before"), NOW - timedelta(hours=1)),
        {
            "metadata": {"name": "10.0.0.5", "creationTimestamp": "2020-01-01T00:00:00Z"},
            "spec": {"parentRef": {"resource": "gateways", "name": "g"}},
        },
    ]
    services = [
        stored("a", "10.0.0.1"),
        stored("b", "10.0.0.4"),
        stored("c", "10.0.0.6"),
        stored("h", "None"),
    ]
    plan = ip_addresses.plan(services, addresses, NOW)
    assert plan.missing == {"10.0.0.4": Key("default", "b"), "10.0.0.6": Key("default", "c")}
    assert plan.stale == ["10.0.0.2", "10.0.0.4"]


async def test_cluster_ips_and_node_ports_stay_unique_with_concurrent_writers(api):
    """Writers create, update and delete Services concurrently, with more Services than addresses."""
    rng = random.Random(11)
    await api.post(CIDRS, {"metadata": {"name": "extra"}, "spec": {"cidrs": ["10.43.1.0/28"]}})

    async def write(index):
        for step in range(8):
            name = f"s{index}-{step}"
            spec = {}
            if rng.random() < 0.3:
                spec = {"clusterIP": f"10.43.0.{rng.randint(1, 254)}"}
            elif rng.random() < 0.3:
                spec = {"type": "LoadBalancer", "externalTrafficPolicy": "Local"}
            response = await api.send("POST", SERVICES, service(name, **spec))
            assert response.code in {201, 422, 500}, response.body
            if rng.random() < 0.5:
                await api.send("DELETE", f"{SERVICES}/{name}")
            elif rng.random() < 0.3:
                alias = {"spec": {"type": "ExternalName", "externalName": "example.com"}}
                await api.send(
                    "PATCH", f"{SERVICES}/{name}", alias, content_type="application/merge-patch+json"
                )

    await asyncio.gather(*(write(index) for index in range(40)))
    assert len(await consistent_owners(api)) > 50
    items = (await api.get(SERVICES))["items"]
    ports = [p["nodePort"] for item in items for p in item["spec"]["ports"] if "nodePort" in p]
    ports += [item["spec"]["healthCheckNodePort"] for item in items if "healthCheckNodePort" in item["spec"]]
    assert ports
    assert len(ports) == len(set(ports))


# ---- ServiceCIDRs ----


def ready_of(cidr):
    conditions = (cidr.get("status") or {}).get("conditions") or ()
    return next((c["status"] for c in conditions if c["type"] == "Ready"), "")


async def ready(api, name):
    async def check():
        cidr = await api.call("GET", f"{CIDRS}/{name}")
        return ready_of(cidr) == "True" and cidr

    return await until(check)


async def test_configured_service_cidr_is_published_as_a_ready_object(api):
    cidr = await ready(api, "kubernetes")
    assert cidr["spec"]["cidrs"] == ["10.43.0.0/24"]
    assert cidr["metadata"]["finalizers"] == ["networking.k8s.io/service-cidr-finalizer"]
    assert cidr["status"]["conditions"][0]["message"] == "Kubernetes Service CIDR is ready"
    table = await api.get(CIDRS, accept="application/json;as=Table;v=v1;g=meta.k8s.io")
    assert [row["cells"][:2] for row in table["rows"]] == [["kubernetes", "10.43.0.0/24"]]


async def test_additional_service_cidr_provides_more_cluster_ips(api):
    await api.post(SERVICES, service("early", clusterIP="10.44.0.7"), 422)
    await api.post(CIDRS, {"metadata": {"name": "more"}, "spec": {"cidrs": ["10.44.0.0/28", "fd00::/120"]}})
    await ready(api, "more")
    await api.post(SERVICES, service("a", clusterIP="10.44.0.7"))
    await api.post(SERVICES, service("b", clusterIP="10.44.0.0"), 422)
    created = [await api.post(SERVICES, service(f"s{number}")) for number in range(252 + 13)]
    found = {ipaddress.ip_address(item["spec"]["clusterIP"]) for item in created}
    assert len(found) == 265
    assert sum(address in ipaddress.ip_network("10.44.0.0/28") for address in found) == 13
    assert "range is full" in (await api.post(SERVICES, service("more"), 500))["message"]


async def test_deleted_service_cidr_is_kept_until_its_addresses_are_released(api):
    await api.post(CIDRS, {"metadata": {"name": "more"}, "spec": {"cidrs": ["10.44.0.0/28"]}})
    await ready(api, "more")
    await api.post(SERVICES, service("a", clusterIP="10.44.0.7"))
    await api.delete(f"{CIDRS}/more")

    async def terminating():
        cidr = await api.call("GET", f"{CIDRS}/more")
        return ready_of(cidr) == "False" and cidr

    cidr = await until(terminating)
    assert cidr["status"]["conditions"][0]["reason"] == "Terminating"
    await api.post(SERVICES, service("b", clusterIP="10.44.0.8"), 422)
    await api.delete(f"{SERVICES}/a")

    async def gone():
        return (await api.send("GET", f"{CIDRS}/more")).code == 404

    await until(gone)


async def test_deleted_default_service_cidr_is_recreated(api):
    uid = (await ready(api, "kubernetes"))["metadata"]["uid"]
    await api.post(CIDRS, {"metadata": {"name": "wider"}, "spec": {"cidrs": ["10.43.0.0/23"]}})
    await ready(api, "wider")
    await api.delete(f"{CIDRS}/kubernetes")

    async def is_recreated():
        cidr = await api.call("GET", f"{CIDRS}/kubernetes")
        return ready_of(cidr) == "True" and cidr["metadata"]["uid"] != uid

    await until(is_recreated)
    await api.post(SERVICES, service("a", clusterIP="10.43.1.7"))
    await api.post(SERVICES, service("b", clusterIP="10.43.0.7"))


async def test_service_cidr_becomes_ready_after_the_store_was_unavailable(make_server, start, monkeypatch):
    store = MemoryStore()
    put = store.put
    failures = [StoreUnavailable("the disk is full")]

    async def fail_first_update(key, value, *, expected, **options):
        if expected and key.endswith("/servicecidrs/more") and failures:
            raise failures.pop()
        return await put(key, value, expected=expected, **options)

    monkeypatch.setattr(store, "put", fail_first_update)
    async with start(make_server(store)) as api:
        await api.post(CIDRS, {"metadata": {"name": "more"}, "spec": {"cidrs": ["10.44.0.0/28"]}})
        await ready(api, "more")
    assert not failures


NETWORKS = [ipaddress.ip_network(text) for text in ("10.0.0.0/30", "10.0.0.0/29", "10.0.0.8/30")]


@given(st.sets(st.sampled_from(NETWORKS)), st.sets(st.sampled_from(NETWORKS)), st.sets(st.integers(0, 11)))
def test_service_cidr_is_in_use_if_it_has_an_allocated_ip_that_no_other_service_cidr_covers(
    own, others, numbers
):
    taken = [f"10.0.0.{number}" for number in numbers]
    alone = {int(a) for n in own for a in n} - {int(a) for n in others for a in n}
    assert in_use(own, others, taken) == bool(alone & {int(ipaddress.ip_address(text)) for text in taken})


# ---- node ports ----


async def test_health_check_node_port_is_allocated_only_with_local_traffic_policy(api):
    created = await api.post(SERVICES, balancer("a", externalTrafficPolicy="Local"))
    port = created["spec"]["healthCheckNodePort"]
    node_port = created["spec"]["ports"][0]["nodePort"]
    assert 30000 <= port <= 32767
    assert port != node_port
    taken = balancer("b", externalTrafficPolicy="Local", healthCheckNodePort=port)
    assert "already allocated" in (await api.post(SERVICES, taken, 422))["message"]
    kept = await api.put(f"{SERVICES}/a", balancer("a", externalTrafficPolicy="Local", selector={"x": "y"}))
    assert kept["spec"]["healthCheckNodePort"] == port
    status = await api.patch(f"{SERVICES}/a", {"spec": {"healthCheckNodePort": 31999}}, 422)
    assert "spec.healthCheckNodePort: Invalid value: 31999: field is immutable" in status["message"]
    cluster = await api.patch(f"{SERVICES}/a", {"spec": {"externalTrafficPolicy": "Cluster"}})
    assert "healthCheckNodePort" not in cluster["spec"]
    assert (await api.post(SERVICES, taken))["spec"]["healthCheckNodePort"] == port
    await api.delete(f"{SERVICES}/b")
    local = {"spec": {"externalTrafficPolicy": "Local", "healthCheckNodePort": port}}
    assert (await api.patch(f"{SERVICES}/a", local))["spec"]["healthCheckNodePort"] == port


async def test_load_balancer_can_disable_node_port_allocation(api):
    created = await api.post(SERVICES, balancer("a", allocateLoadBalancerNodePorts=False))
    assert "nodePort" not in created["spec"]["ports"][0]
    ports = [{"name": "a", "port": 80, "nodePort": 30123}, {"name": "b", "port": 81}]
    created = await api.post(SERVICES, balancer("b", allocateLoadBalancerNodePorts=False, ports=ports))
    assert [port.get("nodePort") for port in created["spec"]["ports"]] == [30123, None]
    created = await api.post(SERVICES, balancer("c"))
    assert created["spec"]["allocateLoadBalancerNodePorts"] is True
    port = created["spec"]["ports"][0]["nodePort"]
    created["spec"]["allocateLoadBalancerNodePorts"] = False
    created = await api.put(f"{SERVICES}/c", created)
    assert created["spec"]["ports"][0]["nodePort"] == port
    del created["spec"]["ports"][0]["nodePort"]
    assert "nodePort" not in (await api.put(f"{SERVICES}/c", created))["spec"]["ports"][0]
    await api.post(SERVICES, service("d", type="NodePort", ports=[{"port": 80, "nodePort": port}]))


async def test_node_port_allocations_survive_a_server_restart(make_server, start):
    store = MemoryStore()
    async with start(make_server(store)) as api:
        await api.post("/api/v1/namespaces", {"metadata": {"name": "default"}})
        created = await api.post(SERVICES, balancer("a", externalTrafficPolicy="Local"))
    async with start(make_server(store)) as api:
        for port in (created["spec"]["ports"][0]["nodePort"], created["spec"]["healthCheckNodePort"]):
            manifest = service("b", type="NodePort", ports=[{"port": 80, "nodePort": port}])
            assert "already allocated" in (await api.post(SERVICES, manifest, 422))["message"]


@pytest.mark.parametrize(("size", "band"), [(2768, 86), (64, 16), (16, 0), (1 << 20, 128)])
def test_node_port_subrange_for_static_assignment_depends_on_the_range_size(size, band):
    assert static_port_band(size) == band


@given(st.integers(1, 80), st.data())
def test_range_allocator_returns_each_number_once_and_uses_the_static_assignment_subrange_last(size, data):
    allocations = AllocationMap()
    reserved = data.draw(st.sets(st.integers(0, size - 1)))
    allocator = RangeAllocator(
        0, size - 1, allocations=allocations, band=static_address_band(size), reserved=reserved
    )
    drawn = []
    while (number := allocator.allocate_next()) is not None:
        drawn.append(number)
    assert sorted(drawn) == sorted(set(range(size)) - reserved)
    low = [number < min(static_address_band(size), size - 1) for number in drawn]
    assert low == sorted(low)
