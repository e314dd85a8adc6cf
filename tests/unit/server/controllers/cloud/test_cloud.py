"""Tests how the cloud controllers assign load balancer addresses to Services and metadata to nodes."""

import pytest

from edgekube.api.errors import NotFound
from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.client.control.overwrites import FieldOwners, read_field_owners
from edgekube.client.typed import MERGE_PATCH, Client
from edgekube.server.cloud.base import InstanceMetadata
from edgekube.server.controllers.cloud import load_balancers
from edgekube.server.controllers.cloud.cloud_nodes import (
    SHUTDOWN_TAINT,
    labels_to_update,
    taints_with_shutdown,
)
from edgekube.server.controllers.cloud.plan import (
    FINALIZER,
    served_classes,
    target_nodes,
    wants_load_balancer,
)

SERVER = "192.0.2.1"
"""The API server's address in the test fixtures."""
SUBNETS = "edgekube.io/subnets"
POOL = {"pool.default": "192.0.2.1-192.0.2.3"}


def node(name, *, ready=True, address="192.0.2.10", **meta):
    return core_v1.Node(
        metadata=meta_v1.ObjectMeta(name=name, **meta),
        status=core_v1.NodeStatus(
            addresses=(core_v1.NodeAddress(type="InternalIP", address=address),),
            conditions=(core_v1.NodeCondition(type="Ready", status="True" if ready else "Unknown"),),
        ),
    )


def service(name="web", *, annotations=None, deleted="", **spec):
    spec = {"type": "LoadBalancer", "ports": (core_v1.ServicePort(port=80),), **spec}
    meta = meta_v1.ObjectMeta(
        name=name,
        namespace="default",
        uid=f"uid-{name}",
        annotations=annotations or {},
        deletion_timestamp=deleted,
    )
    return core_v1.Service(metadata=meta, spec=core_v1.ServiceSpec(**spec))


@pytest.mark.parametrize(
    ("obj", "expected"),
    [
        (service(), True),
        (service(type="NodePort"), False),
        (service(load_balancer_class="edgekube.io/edge"), True),
        (service(load_balancer_class="example.com/other"), False),
        (service(deleted="2030-01-01T00:00:00Z"), False),
    ],
)
def test_only_load_balancer_services_with_no_class_or_the_provider_class_are_handled(obj, expected):
    assert wants_load_balancer(obj, served_classes("edge", external_cloud=False)) is expected


def test_load_balancer_targets_only_ready_and_eligible_nodes():
    nodes = [
        node("well"),
        node("lost", ready=False),
        node("going", deletion_timestamp="2030-01-01T00:00:00Z"),
        node("busy"),
        node("excluded", labels={"node.kubernetes.io/exclude-from-external-load-balancers": ""}),
    ]
    ends = (
        discovery_v1.Endpoint(addresses=("10.0.0.1",), node_name="busy"),
        discovery_v1.Endpoint(
            addresses=("10.0.0.2",), node_name="well", conditions=discovery_v1.EndpointConditions(ready=False)
        ),
    )
    slices = [discovery_v1.EndpointSlice(address_type="IPv4", endpoints=ends)]
    assert [n.name for n in target_nodes(service(), nodes, slices)] == ["busy", "well"]
    assert [n.name for n in target_nodes(service(external_traffic_policy="Local"), nodes, slices)] == ["busy"]


async def create_cloud_config(control_plane, data):
    await control_plane.client.create(
        core.CONFIG_MAPS,
        core_v1.ConfigMap(
            metadata=meta_v1.ObjectMeta(name="cloud-config", namespace="kube-system"), data=data
        ),
    )


async def add_node(control_plane, obj):
    stored = await control_plane.client.create(
        core.NODES,
        core_v1.Node(
            metadata=meta_v1.ObjectMeta(
                name=obj.metadata.name, labels=obj.metadata.labels, annotations={SUBNETS: "192.0.2.0/24"}
            )
        ),
    )
    return await control_plane.client.patch(
        core.NODES, key_of(stored), {"status": status_of(obj)}, subresource="status"
    )


def status_of(obj):
    return {
        "addresses": [{"type": a.type, "address": a.address} for a in obj.status.addresses],
        "conditions": [{"type": c.type, "status": c.status} for c in obj.status.conditions],
    }


async def create(control_plane, obj):
    meta = meta_v1.ObjectMeta(
        name=obj.metadata.name, namespace="default", annotations=obj.metadata.annotations
    )
    return await control_plane.client.create(core.SERVICES, core_v1.Service(metadata=meta, spec=obj.spec))


async def wait_for_addresses(control_plane, name, *addresses, **annotations):
    """Wait until the Service has these load balancer addresses and annotations, and return it."""

    async def check():
        found = await control_plane.client.get(core.SERVICES, Key("default", name))
        ingress = found.status.load_balancer.ingress if found.status.load_balancer else ()
        fits = all(found.metadata.annotations.get(key) == value for key, value in annotations.items())
        return found if tuple(item.ip for item in ingress) == addresses and fits else None

    return await control_plane.eventually(check)


async def test_load_balancer_pool_address_goes_through_allocation_failover_and_release(control_plane):
    await create_cloud_config(control_plane, POOL)
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    await add_node(control_plane, node("n2", address="192.0.2.102"))
    await create(control_plane, service("a"))
    # The first address of the pool is skipped, because it belongs to the server.
    first = await wait_for_addresses(control_plane, "a", "192.0.2.2")
    assert FINALIZER in first.metadata.finalizers
    announcer = first.metadata.annotations[ANNOUNCED_BY_ANNOTATION]
    await create(control_plane, service("b"))
    await wait_for_addresses(control_plane, "b", "192.0.2.3")
    await create(control_plane, service("c"))

    async def refused():
        events = await control_plane.list(core.EVENTS)
        return [e for e in events if e.reason == "SyncLoadBalancerFailed" and "no address left" in e.message]

    await control_plane.eventually(refused)
    not_ready = {"conditions": [{"type": "Ready", "status": "False"}]}
    await control_plane.client.patch(
        core.NODES, Key("", announcer), {"status": not_ready}, subresource="status"
    )
    await wait_for_addresses(
        control_plane, "a", "192.0.2.2", **{ANNOUNCED_BY_ANNOTATION: ({"n1", "n2"} - {announcer}).pop()}
    )
    await control_plane.client.delete(core.SERVICES, Key("default", "b"))

    async def gone():
        try:
            await control_plane.client.get(core.SERVICES, Key("default", "b"))
        except NotFound:
            return True
        return False

    await control_plane.eventually(gone)
    await control_plane.client.patch(
        core.SERVICES, Key("default", "c"), {"metadata": {"labels": {"try": "again"}}}, kind=MERGE_PATCH
    )
    await wait_for_addresses(control_plane, "c", "192.0.2.3")
    await control_plane.client.patch(
        core.SERVICES, Key("default", "a"), {"spec": {"type": "ClusterIP"}}, kind=MERGE_PATCH
    )
    plain = await wait_for_addresses(control_plane, "a")

    async def released():
        now = await control_plane.client.get(core.SERVICES, key_of(plain))
        return (
            FINALIZER not in now.metadata.finalizers
            and ANNOUNCED_BY_ANNOTATION not in now.metadata.annotations
        )

    await control_plane.eventually(released)


async def test_address_in_a_vlan_follows_the_node_that_is_in_that_vlan(control_plane):
    async def set_subnets(name, subnets):
        patch = {"metadata": {"annotations": {SUBNETS: subnets}}}
        await control_plane.client.patch(core.NODES, Key("", name), patch, kind=MERGE_PATCH)

    await create_cloud_config(control_plane, {"pool.iot": "198.51.100.7"})
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    await add_node(control_plane, node("n2", address="192.0.2.102"))
    await create(control_plane, service("a"))
    await wait_for_addresses(control_plane, "a", "198.51.100.7", **{ANNOUNCED_BY_ANNOTATION: None})
    for name in ("n1", "n2"):
        await set_subnets(name, "192.0.2.0/24,198.51.100.0/24")
        await wait_for_addresses(control_plane, "a", "198.51.100.7", **{ANNOUNCED_BY_ANNOTATION: name})
        await set_subnets(name, "192.0.2.0/24")
        await wait_for_addresses(control_plane, "a", "198.51.100.7", **{ANNOUNCED_BY_ANNOTATION: None})


@pytest.mark.parametrize("change", [{SUBNETS: "192.0.2.0/25"}, {"edgekube.io/routers": "192.0.2.127"}])
async def test_service_leaves_an_address_once_it_is_unusable_for_all_nodes(control_plane, change):
    async def report(name):
        patch = {"metadata": {"annotations": change}}
        await control_plane.client.patch(core.NODES, Key("", name), patch, kind=MERGE_PATCH)

    await create_cloud_config(control_plane, {"pool.default": "192.0.2.0, 192.0.2.127, 192.0.2.9"})
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    await create(control_plane, service("a"))
    await wait_for_addresses(control_plane, "a", "192.0.2.127", **{ANNOUNCED_BY_ANNOTATION: "n1"})
    await add_node(control_plane, node("n2", address="192.0.2.102"))
    await report("n1")
    await wait_for_addresses(control_plane, "a", "192.0.2.127", **{ANNOUNCED_BY_ANNOTATION: "n2"})
    await report("n2")
    await wait_for_addresses(control_plane, "a", "192.0.2.9")


async def test_services_that_share_an_address_are_announced_by_one_node(control_plane):
    await create_cloud_config(control_plane, {"pool.default": "192.0.2.53"})
    for number in range(4):
        await add_node(control_plane, node(f"n{number}", address=f"192.0.2.10{number}"))
    for port in range(1, 6):
        key = {"edgekube.io/address-sharing-key": "dns"}
        await create(
            control_plane, service(f"s{port}", annotations=key, ports=(core_v1.ServicePort(port=port),))
        )
        await wait_for_addresses(control_plane, f"s{port}", "192.0.2.53")

    async def has_one_announcer():
        services = [
            each for each in await control_plane.list(core.SERVICES) if each.spec.type == "LoadBalancer"
        ]
        return len({each.metadata.annotations[ANNOUNCED_BY_ANNOTATION] for each in services}) == 1

    await control_plane.eventually(has_one_announcer)


async def test_load_balancer_uses_node_addresses_when_no_pool_is_configured(control_plane):
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    await create(control_plane, service("a"))
    obj = await wait_for_addresses(control_plane, "a", "192.0.2.101")
    assert ANNOUNCED_BY_ANNOTATION not in obj.metadata.annotations
    await add_node(control_plane, node("n2", address="192.0.2.102"))
    await wait_for_addresses(control_plane, "a", "192.0.2.101", "192.0.2.102")


async def test_load_balancer_without_a_pool_cannot_take_a_port_that_the_server_needs(control_plane):
    """A user's Mosquitto with TLS would take port 8883, which nodes use to reach the cluster's own broker."""
    await add_node(control_plane, node("server1", address=SERVER))
    await create(control_plane, service("mosquitto", ports=(core_v1.ServicePort(port=8883),)))

    async def failure_events():
        return [e for e in await control_plane.list(core.EVENTS) if e.reason == "SyncLoadBalancerFailed"]

    (event, *_) = await control_plane.eventually(failure_events)
    assert "port 8883/TCP is needed by node server1 itself" in event.message
    await create(control_plane, service("web"))
    await wait_for_addresses(control_plane, "web", SERVER)
    await wait_for_addresses(control_plane, "mosquitto")


async def test_invalid_address_pool_is_reported_in_an_event_and_ignored(control_plane):
    await create_cloud_config(control_plane, {"pool.default": "everywhere"})
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    await create(control_plane, service("a"))
    await wait_for_addresses(control_plane, "a", "192.0.2.101")

    async def failure_events():
        return [e for e in await control_plane.list(core.EVENTS) if e.reason == "BadCloudConfig"]

    (event, *_) = await control_plane.eventually(failure_events)
    assert event.message.startswith("pool.default: ")
    assert event.involved_object.name == "cloud-config"


async def test_node_gets_its_zone_label_from_the_cloud_config(control_plane):
    await create_cloud_config(control_plane, {"zone.attic": "192.0.2.0/24"})
    await add_node(control_plane, node("n1", address="192.0.2.101"))

    async def labeled():
        found = await control_plane.client.get(core.NODES, Key("", "n1"))
        return found.metadata.labels.get("topology.kubernetes.io/zone") == "attic"

    await control_plane.eventually(labeled)


def test_instance_metadata_determines_node_labels_and_the_shutdown_taint():
    lost = node("n", ready=False, labels={"topology.kubernetes.io/zone": "z"})
    assert labels_to_update(lost, InstanceMetadata(zone="z", type="Pi 5")) == {
        "node.kubernetes.io/instance-type": "Pi 5"
    }
    assert taints_with_shutdown(lost, InstanceMetadata(shut_down=True)) == (SHUTDOWN_TAINT,)
    assert taints_with_shutdown(node("n"), InstanceMetadata(shut_down=True)) == ()
    off = core_v1.Node(
        metadata=lost.metadata, spec=core_v1.NodeSpec(taints=(SHUTDOWN_TAINT,)), status=lost.status
    )
    assert taints_with_shutdown(off, InstanceMetadata(shut_down=True)) == (SHUTDOWN_TAINT,)
    assert taints_with_shutdown(off, InstanceMetadata()) == ()


def test_invalid_and_special_node_addresses_are_not_used_for_load_balancers():
    for text in ("nonsense", "::", "127.0.0.1", "224.0.0.1", "fe80::1%x", "::ffff:10.96.0.1"):
        assert target_nodes(service(), [node("liar", address=text)], ())[0].addresses == (), text


@pytest.mark.attack("user", "exhausts the pool of load balancer addresses")
async def test_load_balancer_address_is_released_even_if_the_service_finalizer_was_removed(control_plane):
    await create_cloud_config(control_plane, {"pool.default": "192.0.2.2-192.0.2.2"})
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    await create(control_plane, service("a"))
    await wait_for_addresses(control_plane, "a", "192.0.2.2")
    patch = {"metadata": {"finalizers": None}, "spec": {"type": "ClusterIP"}}
    await control_plane.client.patch(core.SERVICES, Key("default", "a"), patch, kind=MERGE_PATCH)
    await wait_for_addresses(control_plane, "a", **{ANNOUNCED_BY_ANNOTATION: None})
    await create(control_plane, service("b"))
    await wait_for_addresses(control_plane, "b", "192.0.2.2")


@pytest.mark.attack("user", "keeps a pool address that is assigned to the next Service")
async def test_service_that_refuses_the_controllers_writes_loses_its_address(control_plane):
    await create_cloud_config(control_plane, POOL)
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    await create(control_plane, service("a", external_traffic_policy="Local"))
    await wait_for_addresses(control_plane, "a", "192.0.2.2", **{ANNOUNCED_BY_ANNOTATION: None})
    # The annotations have no room for the name of the announcing node.
    move = {
        "metadata": {"annotations": {"x": "x" * ((256 << 10) - 1)}},
        "spec": {"externalTrafficPolicy": "Cluster", "loadBalancerIP": "192.0.2.3"},
    }
    await control_plane.client.patch(core.SERVICES, Key("default", "a"), move, kind=MERGE_PATCH)
    await create(control_plane, service("b"))
    await wait_for_addresses(control_plane, "b", "192.0.2.2")
    await wait_for_addresses(control_plane, "a")

    async def failure_events():
        return [e for e in await control_plane.list(core.EVENTS) if e.reason == "SyncLoadBalancerFailed"]

    assert "metadata.annotations" in (await control_plane.eventually(failure_events))[0].message
    shrink = {"metadata": {"annotations": {"x": None}}}
    await control_plane.client.patch(core.SERVICES, Key("default", "a"), shrink, kind=MERGE_PATCH)
    await wait_for_addresses(control_plane, "a", "192.0.2.3", **{ANNOUNCED_BY_ANNOTATION: "n1"})


@pytest.mark.attack("user", "adds another namespace's port to a load balancer while stalling its controller")
@pytest.mark.parametrize("is_thief_first", [True, False])
async def test_stalled_service_cannot_publish_another_namespaces_port(
    control_plane, monkeypatch, is_thief_first
):
    async def publishes(*addresses):
        status = (await client.get(core.SERVICES, thief)).status.load_balancer
        return tuple(each.ip for each in (status.ingress if status else ())) == addresses

    async def outdated_for_thief(api, resource, key):
        return FieldOwners() if key == thief else await read_field_owners(api, resource, key)

    async def create_victim():
        await create(control_plane, service(ports=(core_v1.ServicePort(port=1883),)))
        await wait_for_addresses(control_plane, "web", "192.0.2.101")

    client = control_plane.client
    thief = Key("guest", "thief")
    level = {"pod-security.kubernetes.io/enforce": "restricted"}
    await client.create(
        core.NAMESPACES, core_v1.Namespace(metadata=meta_v1.ObjectMeta(name="guest", labels=level))
    )
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    meta = meta_v1.ObjectMeta(namespace="guest", name="thief")
    await client.create(core.SERVICES, core_v1.Service(metadata=meta, spec=service().spec))
    await control_plane.eventually(lambda: publishes("192.0.2.101"))
    with monkeypatch.context() as stall:
        # A user who writes continuously keeps the controller's copy of the Service outdated.
        stall.setattr(load_balancers, "read_field_owners", outdated_for_thief)
        if not is_thief_first:
            await create_victim()
            assert await publishes("192.0.2.101")
        await client.patch(core.SERVICES, thief, {"spec": {"ports": [{"port": 1883}]}}, kind=MERGE_PATCH)
        if is_thief_first:
            await create_victim()
        await control_plane.eventually(publishes)
    await client.patch(core.SERVICES, thief, {"spec": {"ports": [{"port": 80}]}}, kind=MERGE_PATCH)
    await control_plane.eventually(lambda: publishes("192.0.2.101"))
    await wait_for_addresses(control_plane, "web", "192.0.2.101")


WEB = Key("default", "web")


async def write_status(control_plane, manager, *addresses):
    """Write the status of the Service `web` as another controller."""
    patch = {"status": {"loadBalancer": {"ingress": [{"ip": address} for address in addresses] or None}}}
    other = Client(control_plane.client.transport, field_manager=manager)
    await other.patch(core.SERVICES, WEB, patch, subresource="status")


async def wait_for_conflict(control_plane):
    async def conflicts():
        return [e for e in await control_plane.list(core.EVENTS) if e.reason == "StatusConflict"]

    return (await control_plane.eventually(conflicts))[0].message


async def wait_for_release(control_plane, key=WEB):
    async def released():
        found = await control_plane.client.get(core.SERVICES, key)
        return None if found.metadata.finalizers else found

    return await control_plane.eventually(released)


async def test_service_is_left_to_a_controller_that_writes_its_own_address(control_plane):
    await create_cloud_config(control_plane, POOL)
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    await create(control_plane, service())
    await wait_for_addresses(control_plane, "web", "192.0.2.2", **{ANNOUNCED_BY_ANNOTATION: "n1"})
    await write_status(control_plane, "metallb", "192.0.2.240")
    message = await wait_for_conflict(control_plane)
    assert "metallb wrote status.loadBalancer" in message
    assert "disable=servicelb" in message
    released = await wait_for_release(control_plane)
    assert [entry.ip for entry in released.status.load_balancer.ingress] == ["192.0.2.240"]
    assert ANNOUNCED_BY_ANNOTATION not in released.metadata.annotations
    await create(control_plane, service("next"))
    await wait_for_addresses(control_plane, "next", "192.0.2.2")
    await write_status(control_plane, "kubectl-patch")
    await wait_for_addresses(control_plane, "web", "192.0.2.3")


async def test_status_that_another_controller_keeps_clearing_is_repaired_only_once(control_plane):
    """MetalLB clears the status of every Service until it has an address pool."""
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    await create(control_plane, service())
    for _ in range(2):
        await wait_for_addresses(control_plane, "web", "192.0.2.101")
        await write_status(control_plane, "metallb")
    assert "keeps clearing" in await wait_for_conflict(control_plane)
    assert not (await control_plane.client.get(core.SERVICES, WEB)).status.load_balancer.ingress


@pytest.mark.parametrize("controller_settings", [{"load_balancers": False}])
async def test_disabled_load_balancer_removes_only_what_it_wrote(control_plane):
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    for name, manager in (("other", "hcloud"), ("web", "edgekube-servicelb")):
        writer = Client(control_plane.client.transport, field_manager=manager)
        key = key_of(await create(control_plane, service(name)))
        await writer.patch(core.SERVICES, key, {"metadata": {"finalizers": [FINALIZER]}})
        status = {"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.50"}]}}}
        await writer.patch(core.SERVICES, key, status, subresource="status")
    await wait_for_release(control_plane)
    await wait_for_addresses(control_plane, "web")
    other = await wait_for_addresses(control_plane, "other", "192.0.2.50")
    assert other.metadata.finalizers == (FINALIZER,)


async def test_service_of_another_class_keeps_its_status_and_finalizer(control_plane):
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    await create(control_plane, service(load_balancer_class="example.com/other"))
    await write_status(control_plane, "other", "192.0.2.240")
    await control_plane.client.patch(core.SERVICES, WEB, {"metadata": {"finalizers": [FINALIZER]}})
    await create(control_plane, service("later"))
    await wait_for_addresses(control_plane, "later", "192.0.2.101")
    assert (await wait_for_addresses(control_plane, "web", "192.0.2.240")).metadata.finalizers == (FINALIZER,)


async def test_status_in_the_merged_entry_of_old_changes_is_still_maintained(control_plane):
    await add_node(control_plane, node("n1", address="192.0.2.101"))
    await create(control_plane, service())
    await wait_for_addresses(control_plane, "web", "192.0.2.101")
    await write_status(control_plane, "ancient-changes", "192.0.2.240")
    await wait_for_addresses(control_plane, "web", "192.0.2.101")


@pytest.mark.parametrize("controller_settings", [{"external_cloud": True}])
async def test_external_cloud_leaves_only_the_edge_class_to_the_built_in_load_balancer(control_plane):
    client = control_plane.client
    await client.create(core.NODES, node("pi"))
    await create(control_plane, service("vendor"))
    await create(control_plane, service("lan", load_balancer_class="edgekube.io/edge"))
    key = Key("default", "vendor")
    await client.patch(core.SERVICES, key, {"metadata": {"finalizers": [FINALIZER], "managedFields": [{}]}})

    async def is_served_by_excluded_board():
        board = await client.get(core.NODES, Key("", "pi"))
        await control_plane.quiet()
        status = (await client.get(core.SERVICES, Key("default", "lan"))).status.load_balancer
        return "outside-cloud" in board.metadata.labels.values() and status.ingress

    await control_plane.eventually(is_served_by_excluded_board)
    vendor = await client.get(core.SERVICES, key)
    assert (vendor.metadata.finalizers, vendor.status.load_balancer.ingress) == ((FINALIZER,), ())


@pytest.mark.parametrize("controller_settings", [{"external_cloud": True}])
async def test_external_cloud_leaves_the_labels_and_taints_of_instances_to_the_vendor(control_plane):
    client = control_plane.client
    for name, provider_id in (("vm", "gce://a/b/vm"), ("pi", "")):
        meta = meta_v1.ObjectMeta(name=name, labels={"edgekube.io/model": "own"})
        spec = core_v1.NodeSpec(provider_id=provider_id, taints=(SHUTDOWN_TAINT,))
        await client.create(core.NODES, core_v1.Node(metadata=meta, spec=spec))

    async def is_board_updated():
        return SHUTDOWN_TAINT not in (await client.get(core.NODES, Key("", "pi"))).spec.taints

    await control_plane.eventually(is_board_updated)
    await control_plane.quiet()
    instance = await client.get(core.NODES, Key("", "vm"))
    assert SHUTDOWN_TAINT in instance.spec.taints
    assert instance.metadata.labels == {"edgekube.io/model": "own"}
