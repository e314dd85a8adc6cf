"""Tests how the hub and admission share Nodes with a vendor's cloud controller."""

import json
from functools import partial

import pytest
from msgspec.structs import replace

from edgekube.api.errors import StatusError
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.server import ApiServerConfig
from edgekube.client.base import ApiRequest
from edgekube.client.typed import STRATEGIC_MERGE_PATCH
from edgekube.server.checks.states import check_cloud_node
from tests.support.cloud_controller import EXCLUDE, PUBLIC_IP, UNINITIALIZED, CloudController, Instance
from tests.support.hub.objects import node_object
from tests.support.waiting import until

KEY = Key("", "n1")
TYPE = "node.kubernetes.io/instance-type"


@pytest.fixture
def api_config():
    return ApiServerConfig(external_cloud=True)


async def send(transport, method, path, body):
    plural, name, subresource, *_ = [*path.split("/")[3:], "", ""]
    call = ApiRequest(
        verb={"GET": "list", "PUT": "update"}.get(method, method.lower()),
        resource={"nodes": core.NODES, "services": core.SERVICES}[plural],
        name=name,
        subresource=subresource,
        body=json.dumps(body).encode() if body else b"",
        content_type=STRATEGIC_MERGE_PATCH if method == "PATCH" else "application/json",
    )
    try:
        return 200, json.loads(await transport.do(call))
    except StatusError as error:
        return error.code, str(error)


@pytest.fixture
def vendor(api_transport):
    return CloudController(partial(send, api_transport), {"n1": Instance(("10.1.0.2", "10.1.0.1"))})


async def report(cluster, link, *, has_flag=True, address="10.1.0.1", **labels):
    """Send a status report, and return the resulting Node."""
    node = node_object(**labels)
    taints = (core_v1.Taint(key=UNINITIALIZED, value="true", effect="NoSchedule"),) if has_flag else ()
    status = replace(node.status, addresses=(core_v1.NodeAddress(type="InternalIP", address=address),))
    link.reporter.node_status(replace(node, spec=core_v1.NodeSpec(taints=taints), status=status))
    await until(lambda: link.unconfirmed == 0)
    return await cluster.client.get(core.NODES, KEY)


def addresses(node):
    return [each.address for each in node.status.addresses]


def problems(node):
    return [each.reason for each in check_cloud_node(node, None)]


async def test_instance_keeps_what_the_controller_wrote_when_the_agent_and_the_hub_restart(cluster, vendor):
    async with cluster.hub_running(), cluster.node_running() as link:
        node = await report(cluster, link, **{TYPE: "own"})
        assert (addresses(node), problems(node)) == (["10.1.0.1"], ["WaitingForCloud"])
        await vendor.sync()
    async with cluster.hub_running(epoch="second"), cluster.node_running() as link:
        node = await report(cluster, link, room="hall")
        repeated = await report(cluster, link, room="hall")
    assert (addresses(node), problems(node)) == (["10.1.0.1", PUBLIC_IP, "machine.internal"], [])
    assert node.metadata.labels.items() >= {(TYPE, "large"), ("room", "hall")}
    assert EXCLUDE not in node.metadata.labels
    assert repeated.metadata.resource_version == node.metadata.resource_version


@pytest.mark.parametrize(
    ("address", "expected"), [("10.1.0.2", ("10.1.0.2", [])), ("10.1.0.9", ("10.1.0.1", ["WaitingForCloud"]))]
)
async def test_instance_can_move_only_to_an_address_that_the_cloud_lists(cluster, vendor, address, expected):
    async with cluster.hub_running(), cluster.node_running() as link:
        await report(cluster, link)
        await vendor.sync()
        await report(cluster, link, address=address, has_flag=False)
        await vendor.sync()
        node = await cluster.client.get(core.NODES, KEY)
    assert (addresses(node)[0], problems(node)) == expected


async def test_board_gains_no_zone_and_no_provider_id_through_the_controller(cluster, vendor):
    labels = {"failure-domain.beta.kubernetes.io/zone": "bank", "room": "hall"}
    async with cluster.hub_running(), cluster.node_running() as link:
        await report(cluster, link, has_flag=False)
        await report(cluster, link, **labels)
        await vendor.sync()
    node = await cluster.client.get(core.NODES, KEY)
    assert node.metadata.labels["room"] == "hall"
    assert "bank" not in node.metadata.labels.values()
    assert not node.spec.provider_id


async def test_node_that_has_joined_but_not_reported_survives_the_controller(cluster, vendor):
    meta = meta_v1.ObjectMeta(name="pi", annotations={"edgekube.io/node-key": "a" * 64})
    await cluster.client.create(core.NODES, core_v1.Node(metadata=meta))
    await vendor.sync()
    assert vendor.refused_deletions == {"pi"}
