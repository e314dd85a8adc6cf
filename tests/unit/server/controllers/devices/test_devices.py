"""Tests how a Node's devices are allocated to claims, using the whole control plane."""

import json

import pytest

from edgekube.api.edge.devices import INVENTORY_ANNOTATION
from edgekube.api.errors import Invalid
from edgekube.api.helpers.device_taints import results_of
from edgekube.api.kinds.core_v1 import NODES, PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS, RESOURCE_SLICES
from edgekube.api.resource import Key
from edgekube.server.controllers.devices.slices import listed_devices
from tests.support.controllers.devices import create, pod, until

CAMERA = {"devices": {"requests": [{"name": "eye", "exactly": {"deviceClassName": "camera.edgekube.io"}}]}}


async def set_inventory(control_plane, **kinds):
    """Set the device inventory of node "pi". Each keyword maps a device name to its kind."""
    inventory = json.dumps({name: {"kind": kind} for name, kind in kinds.items()})
    key = Key("", "pi")
    await control_plane.client.patch(
        NODES, key, {"metadata": {"annotations": {INVENTORY_ANNOTATION: inventory}}}
    )
    amounts = {"edgekube.io/camera": str(list(kinds.values()).count("camera")), "edgekube.io/gpio": "100"}
    await control_plane.client.patch(NODES, key, {"status": {"allocatable": amounts}}, subresource="status")


def devices_by_pod(control_plane):
    """Return the name of the device that each scheduled pod holds, by pod name."""
    bound = {each.metadata.uid for each in control_plane.informers.of(PODS) if each.spec.node_name == "pi"}
    claims = control_plane.informers.of(RESOURCE_CLAIMS)
    return {
        user.name: results_of(claim)[0].device
        for claim in claims
        for user in claim.status.reserved_for
        if user.uid in bound
    }


async def test_resource_limits_and_claims_and_claim_templates_allocate_from_the_same_pool_of_devices(
    control_plane,
):
    client = control_plane.client
    await control_plane.node("pi")
    await control_plane.node("bare")
    await set_inventory(control_plane, a="camera", b="camera", gpio="gpio")
    await create(client, RESOURCE_CLAIM_TEMPLATES, "eye", {"spec": CAMERA})
    await create(client, RESOURCE_CLAIMS, "ours", CAMERA)
    for name in ("one", "two"):
        await pod(client, name, claim={"resourceClaimName": "ours"})
        await pod(client, f"pins-{name}", limit="gpio")
    await pod(client, "made", claim={"resourceClaimTemplateName": "eye"})
    await until(lambda: len(devices_by_pod(control_plane)) == 5)
    first = devices_by_pod(control_plane)
    assert first["one"] == first["two"] != first["made"]
    await pod(client, "short", limit="camera")
    await until(
        lambda: (
            "1 cannot allocate all claims"
            in str(control_plane.informers.of(PODS).get(Key("default", "short")))
        ),
    )
    assert await client.delete(RESOURCE_CLAIMS, Key("default", "ours")) is not None, (
        "a claim must not be removed while it is in use"
    )
    for name in ("one", "two"):
        await client.delete(PODS, Key("default", name))
    await until(lambda: devices_by_pod(control_plane).get("short") == first["one"])
    await pod(client, "urgent", limit="camera", priorityClassName="system-node-critical")
    await until(lambda: "urgent" in devices_by_pod(control_plane))
    assert sorted(devices_by_pod(control_plane).values()) == ["a", "b", "gpio", "gpio"]
    await client.delete_collection(PODS, namespace="default")
    await set_inventory(control_plane)
    await until(
        lambda: (
            not [*control_plane.informers.of(RESOURCE_CLAIMS), *control_plane.informers.of(RESOURCE_SLICES)]
        )
    )


@pytest.mark.parametrize(
    "text",
    ["", "[]", '{"A b": {}}', '{"a\\n": {}}', '{"a": {"kind": 1}}', json.dumps({"a": {"kind": "x" * 65}})],
)
def test_malformed_device_inventory_annotation_yields_no_devices(make, text):
    assert listed_devices(make.node("pi", annotations={INVENTORY_ANNOTATION: text})) == ()


async def test_invalid_device_selector_or_claim_reference_is_rejected_with_its_field_path(api_client):
    await create(api_client, SERVICE_ACCOUNTS, "default", None)
    invalid_request = {
        "name": "a",
        "exactly": {"deviceClassName": "x", "selectors": [{"cel": {"expression": "devise.x"}}]},
    }
    with pytest.raises(Invalid, match=r"requests\[0\].exactly.selectors\[0\].cel.expression.*devise"):
        await create(api_client, RESOURCE_CLAIMS, "x", {"devices": {"requests": [invalid_request]}})
    with pytest.raises(Invalid, match=r"containers\[0\].resources.claims\[0\]: Not found"):
        await pod(api_client, "x")
