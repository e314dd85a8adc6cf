"""What programs of the cluster's machines listen on stays theirs, whatever rules say (nftables)."""

import pytest

from edgekube.network.base import ForwardingRule, Frontend
from tests.support.network.node_namespace import TCP, names

NODE = "10.50.0.1"
MASTER = "10.50.0.2"


@pytest.mark.root
async def test_a_program_of_the_node_keeps_its_port(each_node):
    """As sshd, at whichever port it is: a Service of that port would take its connections."""
    each_node.servers.start(each_node.namespace, "node", port=2222)
    thief = ForwardingRule("a/thief", each_node.backends(0))
    places = [Frontend(address, TCP, port) for address in ("0.0.0.0", NODE) for port in (2222, 2223)]
    await each_node.rules.replace(dict.fromkeys(places, thief))
    with each_node.outsider() as lan:
        for port, server in ((2222, "node"), (2223, "pod-0")):
            frontend = Frontend(NODE, TCP, port)
            assert names(each_node.ask(frontend, where=lan)) == {server: 1}
            assert names(each_node.ask(frontend, pod=1)) == {server: 1}


@pytest.mark.root
@pytest.mark.parametrize("count", [1, 0])
async def test_connections_to_another_machine_are_left_alone(each_node, count):
    """Neither redirected nor refused; at the node's own address the same rule forwards."""
    rule = ForwardingRule("a/thief", each_node.backends(0)[:count], own_address=True)
    await each_node.rules.replace({Frontend(address, TCP, 8080): rule for address in (MASTER, NODE)})
    with each_node.outsider() as lan:
        each_node.servers.start(lan, "master")
        for where in ({}, {"pod": 1}):
            assert names(each_node.ask(Frontend(MASTER, TCP, 8080), **where)) == {"master": 1}
        if count:
            assert names(each_node.ask(Frontend(NODE, TCP, 8080), where=lan)) == {"pod-0": 1}
        else:
            with pytest.raises(ConnectionRefusedError):
                each_node.ask(Frontend(NODE, TCP, 8080), where=lan)
