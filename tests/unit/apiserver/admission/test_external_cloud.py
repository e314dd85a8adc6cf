"""Tests the admission plugins that protect Nodes when a vendor's cloud controller runs."""

import pytest

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.node.identity import node_user
from edgekube.apiserver.server import ApiServerConfig
from edgekube.client.typed import Client
from tests.support.cloud_controller import EXCLUDE

KEY = Key("", "pi")
INITIALIZE = {"spec": {"providerID": "aws:///a/i-1"}}


@pytest.fixture
def api_config():
    return ApiServerConfig(external_cloud=True)


@pytest.fixture(autouse=True)
async def board(api_server, api_client):
    """Create the Node of a board, and return a client with the board's rights."""
    meta = meta_v1.ObjectMeta(name="pi", annotations={"edgekube.io/node-key": "a" * 64})
    await api_client.create(NODES, core_v1.Node(metadata=meta))
    return Client(api_server.local(node_user("pi")))


@pytest.mark.parametrize("provider_id", ["", "edge://pi", "libcloud://ec2/a/i-1"])
async def test_board_is_deleted_only_with_a_propagation_policy(api_client, provider_id):
    await api_client.patch(NODES, KEY, {"spec": {"providerID": provider_id}})
    with pytest.raises(Forbidden, match="not a cloud instance"):
        await api_client.delete(NODES, KEY)
    await api_client.delete(NODES, KEY, propagation="Background")


@pytest.mark.parametrize("api_config", [ApiServerConfig(), ApiServerConfig(external_cloud=True)])
@pytest.mark.parametrize("account", ["node-controller", "cloud-controller-manager"])
async def test_cloud_controller_deletes_only_instances_with_any_setting(api_server, account):
    controller = Client(api_server.local(User(f"system:serviceaccount:kube-system:{account}", (MASTERS,))))
    with pytest.raises(Forbidden, match="not a cloud instance"):
        await controller.delete(NODES, KEY)
    await controller.patch(NODES, KEY, INITIALIZE)
    await controller.delete(NODES, KEY)


@pytest.mark.parametrize("subresource", ["", "status"])
@pytest.mark.parametrize("value", [None, "False", "0"])
async def test_board_cannot_make_itself_a_load_balancer_target(api_client, board, subresource, value):
    node = await board.patch(NODES, KEY, {"metadata": {"labels": {EXCLUDE: value}}}, subresource=subresource)
    assert node.metadata.labels[EXCLUDE] == "outside-cloud"
    assert EXCLUDE not in (await api_client.patch(NODES, KEY, INITIALIZE)).metadata.labels


async def test_exclusion_by_the_owner_survives_the_initialization(api_client):
    await api_client.patch(NODES, KEY, {"metadata": {"labels": {EXCLUDE: "true"}}})
    assert (await api_client.patch(NODES, KEY, INITIALIZE)).metadata.labels[EXCLUDE] == "true"


async def test_node_cannot_set_the_label_that_the_controller_copies_to_its_zone(api_client, board):
    patch = {"metadata": {"labels": {"failure-domain.beta.kubernetes.io/zone": "bank"}}}
    with pytest.raises(Forbidden, match="modify labels: failure-domain"):
        await board.patch(NODES, KEY, patch)
    await api_client.patch(NODES, KEY, patch)


async def test_only_the_agent_sets_network_unavailable(api_client, board):
    async def write(client, status):
        patch = {"status": {"conditions": [{"type": "NetworkUnavailable", "status": status}]}}
        node = await client.patch(NODES, KEY, patch, subresource="status")
        return [each.status for each in node.status.conditions]

    assert await write(api_client, "True") == []
    assert await write(board, "False") == await write(api_client, "True") == ["False"]
    assert await write(board, "True") == await write(api_client, "False") == ["True"]


@pytest.mark.parametrize("api_config", [ApiServerConfig()])
async def test_board_is_protected_as_soon_as_another_node_expects_a_controller(api_client):
    meta = meta_v1.ObjectMeta(name="vm", annotations={"alpha.kubernetes.io/provided-node-ip": "192.0.2.1"})
    await api_client.create(NODES, core_v1.Node(metadata=meta))
    with pytest.raises(Forbidden, match="not a cloud instance"):
        await api_client.delete(NODES, KEY)
    await api_client.delete(NODES, Key("", "vm"))
    await api_client.patch(NODES, KEY, {"metadata": {"annotations": meta.annotations}})
    await api_client.delete(NODES, KEY)
