"""Tests the check that a node could switch to another server."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from edgekube.agent.app.failover_check import FailoverCheck
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.budgets import CONNECTION_ANNOTATION
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.bootstrap import endpoint_slice
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.net.port_check import CONNECT_SECONDS
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Supervisor

SERVERS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]


class Node:
    """A node whose connections to the addresses and ports in `blocked` fail."""

    def __init__(self):
        requests = SimpleNamespace(is_answered=AsyncMock(return_value=True))
        self.link = SimpleNamespace(cache=ClusterCache(), in_sync=True, requests=requests)
        self.problems = Problems()
        self.blocked = set()
        self.connections = 0
        self.timeout_seconds = 0
        self.broker = "192.0.2.1"
        self.tasks = []
        self.set_servers(SERVERS)

    def start(self):
        with Supervisor(self.problems).supervising():
            check = FailoverCheck(self.link, "pi", broker_address=lambda: self.broker, accepts=self.accepts)
            self.tasks.append(asyncio.create_task(check.run()))

    def set_servers(self, addresses):
        slices = self.link.cache.endpoint_slices
        slices.set(endpoint_slice("kubernetes-servers", addresses, ports={"mqtts": 8883, "etcd": 2379}))
        slices.set(endpoint_slice("kubernetes", addresses, ports={"https": 6443}))

    def set_metered(self):
        metadata = meta_v1.ObjectMeta(name="pi", annotations={CONNECTION_ANNOTATION: "metered"})
        self.link.cache.nodes.set(core_v1.Node(metadata=metadata))

    async def accepts(self, address, port):
        assert port != 2379, "nodes do not need etcd"
        self.connections += 1
        if (address, port) in self.blocked:
            await asyncio.sleep(self.timeout_seconds)
        return (address, port) not in self.blocked

    async def messages_after(self, seconds):
        await asyncio.sleep(seconds)
        return [each.message for each in self.problems.current]


@pytest.fixture
async def node():
    node = Node()
    yield node
    await cancel_and_wait(*node.tasks)


@pytest.mark.looptime
@pytest.mark.parametrize("port", [8883, 6443])
async def test_node_that_reaches_only_one_server_is_reported_until_the_port_is_open(node, port):
    node.start()
    assert await node.messages_after(100) == []
    node.blocked = {("10.0.0.1", port), ("10.0.0.3", port)}
    assert await node.messages_after(90) == [f"It cannot reach TCP port {port} on 10.0.0.1 or 10.0.0.3."]
    assert not node.problems.current[0].fails_gate
    node.blocked = set()
    assert await node.messages_after(60) == []


@pytest.mark.looptime
@pytest.mark.parametrize("blocked", [SERVERS[:1], SERVERS], ids=["one server is off", "behind NAT"])
async def test_node_that_does_not_depend_on_one_server_is_not_reported(node, blocked):
    node.blocked = {(address, port) for address in blocked for port in (8883, 6443)}
    node.start()
    assert await node.messages_after(300) == []


@pytest.mark.looptime
async def test_short_outage_of_two_servers_is_not_reported_even_if_checks_are_rare(node):
    node.set_metered()
    node.start()
    await asyncio.sleep(3590)
    node.blocked = {(address, 8883) for address in SERVERS[1:]}
    await asyncio.sleep(30)
    node.blocked = set()
    assert await node.messages_after(60) == []
    node.blocked = {(address, 8883) for address in SERVERS[1:]}
    assert await node.messages_after(6000) != []
    node.blocked = set()
    assert await node.messages_after(320) == []


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("situation", "checks"),
    [("normal", 160), ("1000 nodes", 8), ("metered", 2), ("one server", 0), ("offline", 0)],
)
async def test_number_of_checks_in_two_hours(node, situation, checks):
    annotations = {CONNECTION_ANNOTATION: situation}
    for name in ("pi", *map(str, range(999 if situation == "1000 nodes" else 0))):
        node.link.cache.nodes.set(
            core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, annotations=annotations))
        )
    node.set_servers(SERVERS[:1] if situation == "one server" else SERVERS)
    node.link.in_sync = situation != "offline"
    node.start()
    await asyncio.sleep(7190)
    assert node.connections == 4 * checks, "each check needs two servers for each port"


@pytest.mark.looptime
async def test_problem_stays_when_the_only_reachable_api_server_fails(node):
    node.blocked = {(address, 6443) for address in SERVERS[1:]}
    node.start()
    assert await node.messages_after(100) != []
    node.blocked |= {(SERVERS[0], 6443), (SERVERS[0], 8883)}
    node.link.cache.endpoint_slices.set(endpoint_slice("kubernetes", SERVERS[1:], ports={"https": 6443}))
    assert await node.messages_after(100) == [
        "It cannot reach TCP port 6443 on 10.0.0.1 or 10.0.0.2 or 10.0.0.3."
    ]


@pytest.mark.looptime
async def test_node_whose_only_working_connection_is_older_than_the_firewall_is_reported(node):
    node.broker = SERVERS[0]
    node.timeout_seconds = CONNECT_SECONDS
    node.start()
    await asyncio.sleep(1)
    node.blocked = {(address, port) for address in SERVERS for port in (8883, 6443)}
    (message,) = await node.messages_after(100)
    assert "port 8883 on 10.0.0.1 or 10.0.0.2 or 10.0.0.3" in message
    node.link.requests.is_answered.return_value = False
    assert await node.messages_after(120) == [message], "a server that does not reply proves no repair"
    node.broker = ""
    assert await node.messages_after(120) == [message], "the connection can end during a check"


@pytest.mark.looptime
async def test_outage_that_the_node_has_not_noticed_is_not_reported_and_postpones_the_check(node):
    node.set_metered()
    node.broker = SERVERS[0]
    node.blocked = {(address, port) for address in SERVERS for port in (8883, 6443)}
    node.link.requests.is_answered.return_value = False
    node.start()
    assert await node.messages_after(100) == []
    node.link.requests.is_answered.return_value = True
    assert await node.messages_after(60) != []


@pytest.mark.looptime
async def test_problem_stays_while_the_node_resynchronizes_and_is_then_checked_at_once(node):
    node.set_metered()
    node.blocked = {(address, 8883) for address in SERVERS[1:]}
    node.start()
    await asyncio.sleep(1000)
    connections = node.connections
    node.link.in_sync = False
    assert await node.messages_after(30) != []
    node.blocked = set()
    node.link.in_sync = True
    assert await node.messages_after(16) == []
    await asyncio.sleep(3000)
    assert node.connections == connections + 4, "the next check is due after an hour"


@pytest.mark.looptime
async def test_check_that_fails_as_the_cluster_goes_down_is_repeated_before_it_is_reported(node):
    node.set_metered()
    node.blocked = {(address, 8883) for address in SERVERS[1:]}
    node.start()
    await asyncio.sleep(5)
    node.link.in_sync = False
    assert await node.messages_after(100) == []
    node.link.in_sync = True
    assert await node.messages_after(60) != []
