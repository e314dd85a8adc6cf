"""Tests that nftables Service rules cannot take over ports that programs on cluster machines use."""

import pytest

from edgekube.host.network.base import ForwardingRule, Frontend
from tests.support.network.node_namespace import TCP, names

NODE = "10.50.0.1"
SERVER = "10.50.0.2"


@pytest.mark.root
async def test_service_cannot_take_over_a_port_that_a_node_process_listens_on(each_node):
    """For example, a Service must not capture the connections of sshd, whichever port sshd uses."""
    each_node.servers.start(each_node.namespace, "node", port=2222)
    hijacking_rule = ForwardingRule("a/thief", each_node.backends(0))
    frontends = [Frontend(address, TCP, port) for address in ("0.0.0.0", NODE) for port in (2222, 2223)]
    await each_node.rules.replace(dict.fromkeys(frontends, hijacking_rule))
    with each_node.outsider() as lan:
        for port, server in ((2222, "node"), (2223, "pod-0")):
            frontend = Frontend(NODE, TCP, port)
            assert names(each_node.ask(frontend, where=lan)) == {server: 1}
            assert names(each_node.ask(frontend, pod=1)) == {server: 1}


@pytest.mark.root
@pytest.mark.parametrize("count", [1, 0])
async def test_service_rule_for_a_node_ip_does_not_intercept_connections_to_another_machine(each_node, count):
    """The connections are not redirected or refused. The same rule applies at the node's address."""
    rule = ForwardingRule("a/thief", each_node.backends(0)[:count], own_address=True)
    await each_node.rules.replace({Frontend(address, TCP, 8080): rule for address in (SERVER, NODE)})
    with each_node.outsider() as lan:
        each_node.servers.start(lan, "server1")
        for where in ({}, {"pod": 1}):
            assert names(each_node.ask(Frontend(SERVER, TCP, 8080), **where)) == {"server1": 1}
        if count:
            assert names(each_node.ask(Frontend(NODE, TCP, 8080), where=lan)) == {"pod-0": 1}
        else:
            with pytest.raises(ConnectionRefusedError):
                each_node.ask(Frontend(NODE, TCP, 8080), where=lan)
