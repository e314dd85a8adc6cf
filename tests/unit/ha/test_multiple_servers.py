"""Tests individual components of a cluster with several servers.

tests/system/high_availability tests complete clusters.
"""

from datetime import UTC, datetime

import pytest

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.apiserver.bootstrap import endpoint_slice
from edgekube.app.agent.broker_list import SERVERS_SLICE, BrokerList
from edgekube.config.options import ServerOptions
from edgekube.control.object_cache import ObjectCache
from edgekube.controllers.context import ControllerOptions
from edgekube.ha.server_tokens import ServerTokenRequest, ServerTokens
from edgekube.ha.state import MembershipError, MemberState, Phase, effective_options
from edgekube.lib import pki
from edgekube.security.join_tokens import JoinToken, build_token_secret
from edgekube.transport.mqtt import open_transport
from edgekube.transport.options import TransportOptions


async def test_access_to_secrets_is_not_enough_to_obtain_a_token_for_joining_as_a_server(api_client):
    tokens = ServerTokens(api_client, pki.new_authority("ca", datetime.now(UTC)))
    token = JoinToken.parse(await tokens.create(ServerTokenRequest(3600)))
    await tokens.check(str(token))
    assert "token-secret" not in (await api_client.get(SECRETS, token.key)).data
    await api_client.patch(SECRETS, token.key, {"data": {"expiration": None}})
    node_token = JoinToken.new(token.authority)
    await api_client.create(SECRETS, build_token_secret(node_token, description=""))
    for refused in (token, node_token, await tokens.create(ServerTokenRequest(1e-6)), "nonsense"):
        with pytest.raises(Forbidden):
            await tokens.check(str(refused))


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
