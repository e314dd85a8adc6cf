"""Tests which address an agent selects when it starts during a failover to a modem."""

import msgspec
import pytest

from edgekube.agent.app.network import current_node_ips
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.bootstrap import endpoint_slice
from edgekube.host.network.node_address import AddressPreference
from tests.support.joining import FACTS
from tests.support.network.interfaces import add_lan_and_modem

pytestmark = pytest.mark.root


@pytest.mark.parametrize(
    ("joined", "server", "stored", "expected"),
    [
        ("192.0.2.1", "", "", "192.168.8.100"),
        ("192.0.2.1", "", "192.168.1.10", "192.168.1.10"),
        ("192.168.1.2", "", "", "192.168.1.10"),
        # The server runs on this machine, and has left the modem since the node joined.
        ("192.168.8.100", "192.168.1.10", "192.168.8.100", "192.168.1.10"),
    ],
)
async def test_agent_prefers_the_lan_of_its_server_or_stored_address(
    namespace, joined, server, stored, expected
):
    add_lan_and_modem()
    cache = ClusterCache()
    if server:
        cache.endpoint_slices.set(endpoint_slice("kubernetes", [server], ports={"https": 6443}))
    if stored:
        status = core_v1.NodeStatus(addresses=(core_v1.NodeAddress(type="InternalIP", address=stored),))
        cache.nodes.set(core_v1.Node(metadata=meta_v1.ObjectMeta(name="pi"), status=status))
    facts = msgspec.structs.replace(FACTS, brokers=(f"mqtts://{joined}:8883",))
    assert await current_node_ips(AddressPreference(), facts, cache=cache, name="pi") == (expected, "")
