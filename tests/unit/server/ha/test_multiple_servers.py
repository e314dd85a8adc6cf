"""Tests individual components of a cluster with several servers.

tests/system/high_availability tests complete clusters.
"""

from types import SimpleNamespace

import pytest

from edgekube.agent.app.broker_list import BrokerList
from edgekube.api.edge.servers import SERVERS_SLICE
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES
from edgekube.apiserver.bootstrap import endpoint_slice
from edgekube.client.control.object_cache import ObjectCache
from edgekube.config.options import ServerOptions
from edgekube.protocol.mqtt import open_transport
from edgekube.protocol.options import TransportOptions
from edgekube.server.app.ha.leadership import _servers_slice
from edgekube.server.controllers.context import ControllerOptions
from edgekube.server.ha.state import MembershipError, MemberState, Phase, effective_options


def test_joined_server_uses_the_settings_of_the_cluster_and_keeps_its_own_ip_address():
    state = MemberState(
        phase=Phase.MEMBER, address="10.0.0.2", settings={"cluster": "shop", "virtual_ip": "10.0.0.9"}
    )
    options = effective_options(
        ServerOptions(advertise="10.9.9.9", is_advertise_fixed=False, bind=("10.0.0.2",)), state
    )
    assert (options.cluster, options.advertise, options.bind) == (
        "shop",
        "10.0.0.2",
        ("10.0.0.2", "10.0.0.9"),
    )
    with pytest.raises(MembershipError, match="--advertise"):
        effective_options(ServerOptions(advertise="10.9.9.9"), state)


async def test_server_with_only_a_loopback_address_can_publish_the_list_of_servers(api_client):
    listed = _servers_slice([SimpleNamespace(address="127.0.0.1")], ServerOptions())
    assert not (await api_client.create(ENDPOINT_SLICES, listed)).endpoints


def test_agent_discovers_the_mqtt_brokers_of_servers_that_are_added_to_the_cluster():
    slices = ObjectCache()
    transport = open_transport(TransportOptions(brokers=(), client_id="n"))
    BrokerList(["mqtts://10.0.0.2:8883"], slices, transport=transport)
    slices.set(endpoint_slice("of-a-user", ["10.6.6.6"], ports={"mqtts": 8883}))
    slices.set(
        endpoint_slice(SERVERS_SLICE.name, ["10.0.0.3", "10.0.0.2"], ports={"mqtts": 8883, "etcd": 2379})
    )
    assert transport._addresses == [("mqtts", "10.0.0.2", 8883), ("mqtts", "10.0.0.3", 8883)]
    assert 2 * transport.keep_alive_seconds < ControllerOptions().node_monitor_grace_seconds


def test_agent_with_a_websocket_leaves_a_dead_server_in_time_after_servers_were_added():
    slices = ObjectCache()
    transport = open_transport(TransportOptions(brokers=(), client_id="n"))
    BrokerList(["mqtts://127.0.0.1:255"], slices, transport=transport)
    slices.set(endpoint_slice(SERVERS_SLICE.name, ["10.0.0.3", "10.0.0.2"], ports={"mqtts": 8883}))
    assert 2 * transport.keep_alive_seconds < ControllerOptions().node_monitor_grace_seconds
    assert transport.hosts() == {"127.0.0.1"}
