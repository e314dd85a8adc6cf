"""From a Node's list of devices to allocated claims, and back, with the API server, controllers and scheduler."""

import json

import pytest

from edgekube.api.edge.devices import INVENTORY_ANNOTATION
from edgekube.api.errors import Invalid
from edgekube.api.helpers.device_taints import results_of
from edgekube.api.kinds.core_v1 import NODES, PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS, RESOURCE_SLICES
from edgekube.api.resource import Key
from edgekube.controllers.devices.slices import listed_devices
from tests.support.controllers.devices import create, pod, until

CAMERA = {"devices": {"requests": [{"name": "eye", "exactly": {"deviceClassName": "camera.edgekube.io"}}]}}


async def plug(world, **kinds):
    inventory = json.dumps({name: {"kind": kind} for name, kind in kinds.items()})
    key = Key("", "pi")
    await world.client.patch(NODES, key, {"metadata": {"annotations": {INVENTORY_ANNOTATION: inventory}}})
    amounts = {"edgekube.io/camera": str(list(kinds.values()).count("camera")), "edgekube.io/gpio": "100"}
    await world.client.patch(NODES, key, {"status": {"allocatable": amounts}}, subresource="status")


def holders(world):
    """Return the devices of bound pods."""
    bound = {each.metadata.uid for each in world.informers.of(PODS) if each.spec.node_name == "pi"}
    claims = world.informers.of(RESOURCE_CLAIMS)
    return {
        user.name: results_of(claim)[0].device
        for claim in claims
        for user in claim.status.reserved_for
        if user.uid in bound
    }


async def test_limits_templates_and_claims_draw_on_one_inventory(world):
    client = world.client
    await world.node("pi")
    await world.node("bare")
    await plug(world, a="camera", b="camera", gpio="gpio")
    await create(client, RESOURCE_CLAIM_TEMPLATES, "eye", {"spec": CAMERA})
    await create(client, RESOURCE_CLAIMS, "ours", CAMERA)
    for name in ("one", "two"):
        await pod(client, name, claim={"resourceClaimName": "ours"})
        await pod(client, f"pins-{name}", limit="gpio")
    await pod(client, "made", claim={"resourceClaimTemplateName": "eye"})
    await until(lambda: len(holders(world)) == 5)
    first = holders(world)
    assert first["one"] == first["two"] != first["made"]
    await pod(client, "short", limit="camera")
    await until(
        lambda: "1 cannot allocate all claims" in str(world.informers.of(PODS).get(Key("default", "short"))),
    )
    assert await client.delete(RESOURCE_CLAIMS, Key("default", "ours")) is not None, "not while it is used"
    for name in ("one", "two"):
        await client.delete(PODS, Key("default", name))
    await until(lambda: holders(world).get("short") == first["one"])
    await pod(client, "urgent", limit="camera", priorityClassName="system-node-critical")
    await until(lambda: "urgent" in holders(world))
    assert sorted(holders(world).values()) == ["a", "b", "gpio", "gpio"]
    await client.delete_collection(PODS, namespace="default")
    await plug(world)
    await until(lambda: not [*world.informers.of(RESOURCE_CLAIMS), *world.informers.of(RESOURCE_SLICES)])


@pytest.mark.parametrize(
    "text",
    ["", "[]", '{"A b": {}}', '{"a\\n": {}}', '{"a": {"kind": 1}}', json.dumps({"a": {"kind": "x" * 65}})],
)
def test_nonsense_of_a_board_lists_no_devices(make, text):
    assert listed_devices(make.node("pi", annotations={INVENTORY_ANNOTATION: text})) == ()


async def test_mistakes_are_named(api_client):
    await create(api_client, SERVICE_ACCOUNTS, "default", None)
    wrong = {
        "name": "a",
        "exactly": {"deviceClassName": "x", "selectors": [{"cel": {"expression": "devise.x"}}]},
    }
    with pytest.raises(Invalid, match=r"requests\[0\].exactly.selectors\[0\].cel.expression.*devise"):
        await create(api_client, RESOURCE_CLAIMS, "x", {"devices": {"requests": [wrong]}})
    with pytest.raises(Invalid, match=r"containers\[0\].resources.claims\[0\]: Not found"):
        await pod(api_client, "x")
