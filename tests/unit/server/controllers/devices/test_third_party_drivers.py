"""Tests devices that third-party DRA drivers publish, with the API server, controllers and scheduler."""

from edgekube.api.edge.devices import GONE_DRIVERS_ANNOTATION
from edgekube.api.kinds import resource_v1 as resource
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.resource import Key
from edgekube.server.hub.downlink.node_view import is_same_to_node
from tests.support.controllers.devices import create, pod, until

DRIVER = "npu.example.com"
CONFIG = [{"opaque": {"driver": DRIVER, "parameters": {"mode": "fast"}}}]


async def put(control_plane, resource_type, name, **spec):
    await control_plane.client.create(resource_type, {"metadata": {"name": name}, "spec": spec})


async def publish(control_plane, name, device, **node_selection):
    pool = {"name": name, "generation": 0, "resourceSliceCount": 1}
    await put(
        control_plane,
        resource.RESOURCE_SLICES,
        name,
        driver=DRIVER,
        pool=pool,
        devices=[{"name": "npu", **device}],
        **node_selection,
    )


def get(control_plane, resource_type, name):
    return control_plane.informers.of(resource_type).get(Key("default", name))


async def node_of(control_plane, name):
    await until(lambda: (found := get(control_plane, PODS, name)) and found.spec.node_name)
    return get(control_plane, PODS, name).spec.node_name


async def test_devices_of_a_third_party_dra_driver_work_from_allocation_until_the_driver_is_removed(
    control_plane,
):
    for size, name in enumerate("abc"):
        await control_plane.node(name)
        await publish(control_plane, name, {"attributes": {"size": {"int": size}}}, nodeName=name)
    await put(
        control_plane, resource.DEVICE_CLASSES, "npu", config=CONFIG, extendedResourceName="example.com/npu"
    )
    large = [{"cel": {"expression": f'device.attributes["{DRIVER}"].size == 1'}}]
    either = [
        {"name": "best", "deviceClassName": "npu", "selectors": large},
        {"name": "any", "deviceClassName": "npu"},
    ]
    config = [{**CONFIG[0], "requests": [name]} for name in ("r/best", "r/any")]
    devices = {"requests": [{"name": "r", "firstAvailable": either}], "config": config}
    await create(control_plane.client, resource.RESOURCE_CLAIMS, "c", {"devices": devices})
    await pod(control_plane.client, "picky", claim={"resourceClaimName": "c"})
    assert await node_of(control_plane, "picky") == "b"
    allocated_config = get(control_plane, resource.RESOURCE_CLAIMS, "c").status.allocation.devices.config
    assert [(one.source, *one.requests) for one in allocated_config] == [
        ("FromClass", "r/best"),
        ("FromClaim", "r/best"),
    ]
    await pod(control_plane.client, "placed", claim={"resourceClaimName": "c"}, nodeName="b")
    await until(lambda: len(get(control_plane, resource.RESOURCE_CLAIMS, "c").status.reserved_for) == 2)

    await put(
        control_plane,
        resource.DEVICE_TAINT_RULES,
        "hot",
        deviceSelector={"pool": "b"},
        taint={"key": "hot", "effect": "NoExecute"},
    )
    await until(lambda: get(control_plane, resource.RESOURCE_CLAIMS, "c").status.allocation is None)
    await control_plane.client.patch(
        NODES, Key("", "a"), {"metadata": {"annotations": {GONE_DRIVERS_ANNOTATION: DRIVER}}}
    )
    await until(
        lambda: (
            {each.metadata.name for each in control_plane.informers.of(resource.RESOURCE_SLICES)}
            == {"b", "c"}
        )
    )
    limits = {"limits": {"example.com/npu": "1"}}
    await create(
        control_plane.client,
        PODS,
        "short",
        {"containers": [{"name": "c", "image": "i", "resources": limits}]},
    )
    assert await node_of(control_plane, "short") == "c"


async def test_extended_resource_on_an_unrelated_node_does_not_block_dra_allocation(control_plane):
    for name in ("a", "liar"):
        await control_plane.node(name)
    await control_plane.client.patch(NODES, Key("", "a"), {"metadata": {"labels": {"trusted": "yes"}}})
    npu = {"example.com/npu": "1"}
    await control_plane.client.patch(
        NODES, Key("", "liar"), {"status": {"allocatable": npu}}, subresource="status"
    )
    await until(
        lambda: any(
            "example.com/npu" in each.status.allocatable for each in control_plane.informers.of(NODES)
        )
    )
    await publish(control_plane, "a", {}, nodeName="a")
    await put(control_plane, resource.DEVICE_CLASSES, "npu", extendedResourceName="example.com/npu")
    containers = [{"name": "c", "image": "i", "resources": {"limits": npu}}]
    await create(
        control_plane.client, PODS, "p", {"nodeSelector": {"trusted": "yes"}, "containers": containers}
    )
    assert await node_of(control_plane, "p") == "a"


async def test_pod_is_bound_only_after_its_device_meets_the_binding_conditions(control_plane):
    await control_plane.node("a")
    await publish(
        control_plane,
        "fabric",
        {"bindingConditions": ["Attached"], "bindingFailureConditions": ["Lost"]},
        allNodes=True,
    )
    await put(control_plane, resource.DEVICE_CLASSES, "npu")
    devices = {"requests": [{"name": "r", "exactly": {"deviceClassName": "npu"}}]}
    await create(control_plane.client, resource.RESOURCE_CLAIMS, "c", {"devices": devices})
    await pod(control_plane.client, "waits", claim={"resourceClaimName": "c"})

    async def report(condition):
        await until(
            lambda: (claim := get(control_plane, resource.RESOURCE_CLAIMS, "c")) and claim.status.reserved_for
        )
        assert not get(control_plane, PODS, "waits").spec.node_name
        device_condition = {
            "type": condition,
            "status": "True",
            "reason": "Test",
            "message": "x",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }
        status = {
            "devices": [
                {"driver": DRIVER, "pool": "fabric", "device": "npu", "conditions": [device_condition]}
            ]
        }
        written = await control_plane.client.patch(
            resource.RESOURCE_CLAIMS, Key("default", "c"), {"status": status}, subresource="status"
        )
        version = int(written.metadata.resource_version)
        await until(
            lambda: (
                int(get(control_plane, resource.RESOURCE_CLAIMS, "c").metadata.resource_version) >= version
            )
        )

    await report("Lost")
    await until(lambda: not get(control_plane, resource.RESOURCE_CLAIMS, "c").status.devices)
    await report("Attached")
    assert await node_of(control_plane, "waits") == "a"
    assert get(control_plane, resource.RESOURCE_CLAIMS, "c").status.allocation.node_selector is None


async def test_device_taint_rule_status_reports_dry_run_pending_and_completed_evictions(control_plane):
    await control_plane.node("a")
    await publish(control_plane, "a", {}, nodeName="a")
    await put(control_plane, resource.DEVICE_CLASSES, "npu")
    tolerations = [{"key": "warm", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 3600}]
    request = {"name": "r", "exactly": {"deviceClassName": "npu", "tolerations": tolerations}}
    await create(control_plane.client, resource.RESOURCE_CLAIMS, "c", {"devices": {"requests": [request]}})
    await pod(control_plane.client, "p", claim={"resourceClaimName": "c"})
    await node_of(control_plane, "p")
    await until(lambda: get(control_plane, resource.RESOURCE_CLAIMS, "c").status.reserved_for)
    rules = control_plane.informers.of(resource.DEVICE_TAINT_RULES)

    async def wait_for_condition(name, text):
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
            control_plane,
            resource.DEVICE_TAINT_RULES,
            key,
            deviceSelector={"pool": "a"},
            taint={"key": key, "effect": effect},
        )
        await wait_for_condition(key, text)
    await wait_for_condition("warm", "False")


async def test_pod_is_scheduled_once_its_status_shows_that_its_claim_is_not_needed(control_plane):
    await control_plane.node("a")
    await pod(control_plane.client, "web", claim={"resourceClaimTemplateName": "missing"})
    await control_plane.quiet()
    before = get(control_plane, PODS, "web")
    assert not before.spec.node_name
    patch = {"status": {"resourceClaimStatuses": [{"name": "c"}]}}
    after = await control_plane.client.patch(PODS, Key("default", "web"), patch, subresource="status")
    assert await node_of(control_plane, "web") == "a"
    assert not await control_plane.list(resource.RESOURCE_CLAIMS, namespace="default")
    # A pod that is already bound to a node must be sent to that node again.
    assert not is_same_to_node(before, after)
