"""Devices that other drivers publish, with the API server, controllers and scheduler."""

from edgekube.api.edge.devices import GONE_DRIVERS_ANNOTATION
from edgekube.api.kinds import resource_v1 as resource
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.resource import Key
from tests.support.controllers.devices import create, pod, until

DRIVER = "npu.example.com"
CONFIG = [{"opaque": {"driver": DRIVER, "parameters": {"mode": "fast"}}}]


async def put(world, row, name, **spec):
    await world.client.create(row, {"metadata": {"name": name}, "spec": spec})


async def publish(world, name, device, **place):
    pool = {"name": name, "generation": 0, "resourceSliceCount": 1}
    await put(
        world,
        resource.RESOURCE_SLICES,
        name,
        driver=DRIVER,
        pool=pool,
        devices=[{"name": "npu", **device}],
        **place,
    )


def get(world, row, name):
    return world.informers.of(row).get(Key("default", name))


async def node_of(world, name):
    await until(lambda: (found := get(world, PODS, name)) and found.spec.node_name)
    return get(world, PODS, name).spec.node_name


async def test_alternatives_limits_taints_and_a_driver_that_leaves(world):
    for size, name in enumerate("abc"):
        await world.node(name)
        await publish(world, name, {"attributes": {"size": {"int": size}}}, nodeName=name)
    await put(world, resource.DEVICE_CLASSES, "npu", config=CONFIG, extendedResourceName="example.com/npu")
    large = [{"cel": {"expression": f'device.attributes["{DRIVER}"].size == 1'}}]
    either = [
        {"name": "best", "deviceClassName": "npu", "selectors": large},
        {"name": "any", "deviceClassName": "npu"},
    ]
    config = [{**CONFIG[0], "requests": [name]} for name in ("r/best", "r/any")]
    devices = {"requests": [{"name": "r", "firstAvailable": either}], "config": config}
    await create(world.client, resource.RESOURCE_CLAIMS, "c", {"devices": devices})
    await pod(world.client, "picky", claim={"resourceClaimName": "c"})
    assert await node_of(world, "picky") == "b"
    told = get(world, resource.RESOURCE_CLAIMS, "c").status.allocation.devices.config
    assert [(one.source, *one.requests) for one in told] == [("FromClass", "r/best"), ("FromClaim", "r/best")]
    await pod(world.client, "placed", claim={"resourceClaimName": "c"}, nodeName="b")
    await until(lambda: len(get(world, resource.RESOURCE_CLAIMS, "c").status.reserved_for) == 2)

    await put(
        world,
        resource.DEVICE_TAINT_RULES,
        "hot",
        deviceSelector={"pool": "b"},
        taint={"key": "hot", "effect": "NoExecute"},
    )
    await until(lambda: get(world, resource.RESOURCE_CLAIMS, "c").status.allocation is None)
    await world.client.patch(
        NODES, Key("", "a"), {"metadata": {"annotations": {GONE_DRIVERS_ANNOTATION: DRIVER}}}
    )
    await until(
        lambda: {each.metadata.name for each in world.informers.of(resource.RESOURCE_SLICES)} == {"b", "c"}
    )
    limits = {"limits": {"example.com/npu": "1"}}
    await create(
        world.client, PODS, "short", {"containers": [{"name": "c", "image": "i", "resources": limits}]}
    )
    assert await node_of(world, "short") == "c"


async def test_what_a_node_offers_does_not_concern_pods_that_are_placed_elsewhere(world):
    for name in ("a", "liar"):
        await world.node(name)
    await world.client.patch(NODES, Key("", "a"), {"metadata": {"labels": {"trusted": "yes"}}})
    npu = {"example.com/npu": "1"}
    await world.client.patch(NODES, Key("", "liar"), {"status": {"allocatable": npu}}, subresource="status")
    await until(
        lambda: any("example.com/npu" in each.status.allocatable for each in world.informers.of(NODES))
    )
    await publish(world, "a", {}, nodeName="a")
    await put(world, resource.DEVICE_CLASSES, "npu", extendedResourceName="example.com/npu")
    containers = [{"name": "c", "image": "i", "resources": {"limits": npu}}]
    await create(world.client, PODS, "p", {"nodeSelector": {"trusted": "yes"}, "containers": containers})
    assert await node_of(world, "p") == "a"


async def test_a_pod_is_bound_when_its_network_device_is_attached(world):
    await world.node("a")
    await publish(
        world,
        "fabric",
        {"bindingConditions": ["Attached"], "bindingFailureConditions": ["Lost"]},
        allNodes=True,
    )
    await put(world, resource.DEVICE_CLASSES, "npu")
    devices = {"requests": [{"name": "r", "exactly": {"deviceClassName": "npu"}}]}
    await create(world.client, resource.RESOURCE_CLAIMS, "c", {"devices": devices})
    await pod(world.client, "waits", claim={"resourceClaimName": "c"})

    async def report(condition):
        await until(
            lambda: (claim := get(world, resource.RESOURCE_CLAIMS, "c")) and claim.status.reserved_for
        )
        assert not get(world, PODS, "waits").spec.node_name
        said = {
            "type": condition,
            "status": "True",
            "reason": "Test",
            "message": "x",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }
        status = {"devices": [{"driver": DRIVER, "pool": "fabric", "device": "npu", "conditions": [said]}]}
        written = await world.client.patch(
            resource.RESOURCE_CLAIMS, Key("default", "c"), {"status": status}, subresource="status"
        )
        version = int(written.metadata.resource_version)
        await until(
            lambda: int(get(world, resource.RESOURCE_CLAIMS, "c").metadata.resource_version) >= version
        )

    await report("Lost")
    await until(lambda: not get(world, resource.RESOURCE_CLAIMS, "c").status.devices)
    await report("Attached")
    assert await node_of(world, "waits") == "a"
    assert get(world, resource.RESOURCE_CLAIMS, "c").status.allocation.node_selector is None


async def test_a_taint_rule_tells_whom_it_would_evict_will_and_did(world):
    await world.node("a")
    await publish(world, "a", {}, nodeName="a")
    await put(world, resource.DEVICE_CLASSES, "npu")
    patient = [{"key": "warm", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 3600}]
    request = {"name": "r", "exactly": {"deviceClassName": "npu", "tolerations": patient}}
    await create(world.client, resource.RESOURCE_CLAIMS, "c", {"devices": {"requests": [request]}})
    await pod(world.client, "p", claim={"resourceClaimName": "c"})
    await node_of(world, "p")
    await until(lambda: get(world, resource.RESOURCE_CLAIMS, "c").status.reserved_for)
    rules = world.informers.of(resource.DEVICE_TAINT_RULES)

    async def says(name, text):
        await until(
            lambda: (
                (rule := rules.get(Key("", name)))
                and any(
                    f"{each.status} {each.reason} {each.message}".startswith(text)
                    for each in rule.status.conditions
                )
            )
        )

    for key, effect, text in (
        (
            "trial",
            "None",
            "False NoEffect 1 published device selected. 1 allocated device selected. 1 pod would",
        ),
        ("warm", "NoExecute", "True PodsPendingEviction 1 pod"),
        ("hot", "NoExecute", "False Completed 1 pod evicted"),
    ):
        await put(
            world,
            resource.DEVICE_TAINT_RULES,
            key,
            deviceSelector={"pool": "a"},
            taint={"key": key, "effect": effect},
        )
        await says(key, text)
    await says("warm", "False")
