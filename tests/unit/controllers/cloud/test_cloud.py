"""Load balancers and machines: what Services and nodes are told by the provider."""

import pytest

from edgekube.api.errors import NotFound
from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.client.typed import MERGE_PATCH
from edgekube.cloud.base import CloudNode, InstanceMetadata
from edgekube.controllers.cloud.cloud_nodes import SHUT_DOWN, labels_to_update, taints_with_shutdown
from edgekube.controllers.cloud.plan import FINALIZER, choose_announcer, target_nodes, wants_load_balancer

SERVER = "192.0.2.1"
"""The API server's address, as fixtures have it."""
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
    ("made", "true"),
    [
        (service(), True),
        (service(type="NodePort"), False),
        (service(load_balancer_class="edgekube.io/edge"), True),
        (service(load_balancer_class="example.com/other"), False),
        (service(deleted="2030-01-01T00:00:00Z"), False),
    ],
)
def test_which_services_are_ours(made, true):
    assert wants_load_balancer(made, "edge") is true


def test_nodes_that_may_be_sent_to():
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


NODES = [CloudNode(name=f"n{number}", addresses=(f"192.0.2.{number}",)) for number in range(10)]


def test_the_announcer_stays_while_it_can_and_its_successor_is_the_same_for_all():
    first = choose_announcer(service(), ["192.0.2.100"], NODES)
    assert first == choose_announcer(service(), ["192.0.2.100"], NODES[::-1])
    left = [node for node in NODES if node.name != first]
    second = choose_announcer(service(annotations={ANNOUNCED_BY_ANNOTATION: first}), ["192.0.2.100"], left)
    assert second != first
    assert (
        choose_announcer(service(annotations={ANNOUNCED_BY_ANNOTATION: second}), ["192.0.2.100"], NODES)
        == second
    )
    assert choose_announcer(service(), ["192.0.2.100"], []) == ""
    spread = {choose_announcer(service(f"s{number}"), ["192.0.2.100"], NODES) for number in range(50)}
    assert len(spread) > 5


def test_only_a_neighbour_can_announce():
    far = [CloudNode(name="far", addresses=("198.51.100.1",)), NODES[3]]
    assert all(choose_announcer(service(f"s{n}"), ["192.0.2.100"], far) == "n3" for n in range(10))
    assert choose_announcer(service(), ["203.0.113.1"], far[:1]) == "far"


async def configured(world, data):
    await world.client.create(
        core.CONFIG_MAPS,
        core_v1.ConfigMap(
            metadata=meta_v1.ObjectMeta(name="cloud-config", namespace="kube-system"), data=data
        ),
    )


async def add(world, made):
    stored = await world.client.create(
        core.NODES,
        core_v1.Node(metadata=meta_v1.ObjectMeta(name=made.metadata.name, labels=made.metadata.labels)),
    )
    return await world.client.patch(
        core.NODES, key_of(stored), {"status": status_of(made)}, subresource="status"
    )


def status_of(made):
    return {
        "addresses": [{"type": a.type, "address": a.address} for a in made.status.addresses],
        "conditions": [{"type": c.type, "status": c.status} for c in made.status.conditions],
    }


async def create(world, made):
    meta = meta_v1.ObjectMeta(
        name=made.metadata.name, namespace="default", annotations=made.metadata.annotations
    )
    return await world.client.create(core.SERVICES, core_v1.Service(metadata=meta, spec=made.spec))


async def got(world, name, *addresses, **more):
    async def check():
        found = await world.client.get(core.SERVICES, Key("default", name))
        ingress = found.status.load_balancer.ingress if found.status.load_balancer else ()
        fits = all(found.metadata.annotations.get(key) == value for key, value in more.items())
        return found if tuple(item.ip for item in ingress) == addresses and fits else None

    return await world.eventually(check)


async def test_a_service_from_pool_to_deletion(world):
    await configured(world, POOL)
    await add(world, node("n1", address="192.0.2.101"))
    await add(world, node("n2", address="192.0.2.102"))
    await create(world, service("a"))
    # The pool's first address is the server's.
    first = await got(world, "a", "192.0.2.2")
    assert FINALIZER in first.metadata.finalizers
    speaker = first.metadata.annotations[ANNOUNCED_BY_ANNOTATION]
    await create(world, service("b"))
    await got(world, "b", "192.0.2.3")
    await create(world, service("c"))

    async def refused():
        events = await world.list(core.EVENTS)
        return [e for e in events if e.reason == "SyncLoadBalancerFailed" and "no address left" in e.message]

    await world.eventually(refused)
    silent = {"conditions": [{"type": "Ready", "status": "False"}]}
    await world.client.patch(core.NODES, Key("", speaker), {"status": silent}, subresource="status")
    await got(world, "a", "192.0.2.2", **{ANNOUNCED_BY_ANNOTATION: ({"n1", "n2"} - {speaker}).pop()})
    await world.client.delete(core.SERVICES, Key("default", "b"))

    async def gone():
        try:
            await world.client.get(core.SERVICES, Key("default", "b"))
        except NotFound:
            return True
        return False

    await world.eventually(gone)
    await world.client.patch(
        core.SERVICES, Key("default", "c"), {"metadata": {"labels": {"try": "again"}}}, kind=MERGE_PATCH
    )
    await got(world, "c", "192.0.2.3")
    await world.client.patch(
        core.SERVICES, Key("default", "a"), {"spec": {"type": "ClusterIP"}}, kind=MERGE_PATCH
    )
    plain = await got(world, "a")

    async def released():
        now = await world.client.get(core.SERVICES, key_of(plain))
        return (
            FINALIZER not in now.metadata.finalizers
            and ANNOUNCED_BY_ANNOTATION not in now.metadata.annotations
        )

    await world.eventually(released)


async def test_without_a_pool_the_nodes_addresses(world):
    await add(world, node("n1", address="192.0.2.101"))
    await create(world, service("a"))
    made = await got(world, "a", "192.0.2.101")
    assert ANNOUNCED_BY_ANNOTATION not in made.metadata.annotations
    await add(world, node("n2", address="192.0.2.102"))
    await got(world, "a", "192.0.2.101", "192.0.2.102")


async def test_without_a_pool_a_server_keeps_its_ports(world):
    """A Mosquitto with TLS would take the port by which nodes reach the cluster's own."""
    await add(world, node("master", address=SERVER))
    await create(world, service("mosquitto", ports=(core_v1.ServicePort(port=8883),)))

    async def told():
        return [e for e in await world.list(core.EVENTS) if e.reason == "SyncLoadBalancerFailed"]

    (event, *_) = await world.eventually(told)
    assert "port 8883/TCP is needed by node master itself" in event.message
    await create(world, service("web"))
    await got(world, "web", SERVER)
    await got(world, "mosquitto")


async def test_a_bad_pool_is_told_and_changes_nothing(world):
    await configured(world, {"pool.default": "everywhere"})
    await add(world, node("n1", address="192.0.2.101"))
    await create(world, service("a"))
    await got(world, "a", "192.0.2.101")

    async def told():
        return [e for e in await world.list(core.EVENTS) if e.reason == "BadCloudConfig"]

    (event, *_) = await world.eventually(told)
    assert event.message.startswith("pool.default: ")
    assert event.involved_object.name == "cloud-config"


async def test_nodes_learn_their_zone(world):
    await configured(world, {"zone.attic": "192.0.2.0/24"})
    await add(world, node("n1", address="192.0.2.101"))

    async def labelled():
        found = await world.client.get(core.NODES, Key("", "n1"))
        return found.metadata.labels.get("topology.kubernetes.io/zone") == "attic"

    await world.eventually(labelled)


def test_labels_and_taints_of_machines():
    lost = node("n", ready=False, labels={"topology.kubernetes.io/zone": "z"})
    assert labels_to_update(lost, InstanceMetadata(zone="z", type="Pi 5")) == {
        "node.kubernetes.io/instance-type": "Pi 5"
    }
    assert taints_with_shutdown(lost, InstanceMetadata(shut_down=True)) == (SHUT_DOWN,)
    assert taints_with_shutdown(node("n"), InstanceMetadata(shut_down=True)) == ()
    off = core_v1.Node(metadata=lost.metadata, spec=core_v1.NodeSpec(taints=(SHUT_DOWN,)), status=lost.status)
    assert taints_with_shutdown(off, InstanceMetadata(shut_down=True)) == (SHUT_DOWN,)
    assert taints_with_shutdown(off, InstanceMetadata()) == ()


def test_what_is_no_machines_address_is_no_load_balancers():
    for text in ("nonsense", "::", "127.0.0.1", "224.0.0.1", "fe80::1%x", "::ffff:10.96.0.1"):
        assert target_nodes(service(), [node("liar", address=text)], ())[0].addresses == (), text


@pytest.mark.attack("user", "drains a pool of addresses")
async def test_a_service_without_its_finalizer_gives_its_address_back(world):
    await configured(world, {"pool.default": "192.0.2.2-192.0.2.2"})
    await add(world, node("n1", address="192.0.2.101"))
    await create(world, service("a"))
    await got(world, "a", "192.0.2.2")
    patch = {"metadata": {"finalizers": None}, "spec": {"type": "ClusterIP"}}
    await world.client.patch(core.SERVICES, Key("default", "a"), patch, kind=MERGE_PATCH)
    await got(world, "a", **{ANNOUNCED_BY_ANNOTATION: None})
    await create(world, service("b"))
    await got(world, "b", "192.0.2.2")
