"""Tests for the kube-proxy health endpoints, which load balancers use to decide which nodes get traffic."""

import asyncio
import json
from contextlib import closing

import pytest

from edgekube.agent.network.services.health_check_ports import HealthCheckServer, ServiceHealthCheck
from edgekube.agent.network.services.proxy_health import STALE_SECONDS, ProxyHealth
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from tests.support.ports import free_port

START_TIME = 1_700_000_000.0


def node(*taints, **meta):
    return core_v1.Node(
        metadata=meta_v1.ObjectMeta(name="here", **meta),
        spec=core_v1.NodeSpec(taints=tuple(core_v1.Taint(key=key, effect="NoSchedule") for key in taints)),
    )


class HealthFixture:
    """A ProxyHealth with a clock and a Node that the test controls."""

    def __init__(self):
        self.now = START_TIME
        self.node = node()
        self.own = ProxyHealth(lambda: self.node, ("IPv4", "IPv6"), clock=lambda: self.now)

    def codes(self):
        return self.own.page("/healthz")[0], self.own.page("/livez")[0]


def test_service_proxy_is_unhealthy_when_rule_changes_are_not_applied_for_too_long():
    case = HealthFixture()
    assert case.codes() == (200, 200)  # The proxy is healthy at startup.
    case.own.changed()
    case.own.written()
    case.now += 3 * STALE_SECONDS
    assert case.codes() == (200, 200)  # No change is pending.
    case.own.changed()
    case.now += STALE_SECONDS - 1
    case.own.changed()
    assert case.codes() == (200, 200)
    case.now += 1
    assert case.codes() == (503, 503)
    case.own.written()
    assert case.codes() == (200, 200)


@pytest.mark.parametrize(
    ("current_node", "code"),
    [
        (node("node.kubernetes.io/unschedulable"), 200),
        (node("ToBeDeletedByClusterAutoscaler"), 503),
        (node(deletion_timestamp="2023-11-14T22:13:20Z"), 503),
        (None, 503),
    ],
)
def test_node_being_deleted_fails_proxy_healthz_but_passes_livez(current_node, code):
    case = HealthFixture()
    case.node = current_node
    assert case.codes() == (code, 200)


def test_proxy_health_response_matches_kube_proxy():
    case = HealthFixture()
    case.own.written()
    case.own.changed()
    case.now += STALE_SECONDS
    family = {"lastUpdated": "2023-11-14T22:13:20Z", "healthy": False}
    expected = {
        "lastUpdated": "2023-11-14T22:13:20Z",
        "currentTime": "2023-11-14T22:14:20Z",
        "healthy": False,
        "status": {"IPv4": family, "IPv6": family},
    }
    assert case.own.page("/livez") == (503, expected)
    assert case.own.page("/healthz") == (503, {**expected, "nodeEligible": True})
    assert case.own.page("/other") == (404, None)


async def http_get(port, path):
    async with asyncio.timeout(20):
        while True:
            try:
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                break
            except ConnectionRefusedError:
                await asyncio.sleep(0.01)
        with closing(writer):
            writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            head, _, body = (await reader.read()).partition(b"\r\n\r\n")
            return int(head.split()[1]), body


async def test_service_health_check_over_http_fails_when_the_service_proxy_is_unhealthy():
    ports = [free_port(), free_port()]
    case = HealthFixture()
    web = Key("a", "web")
    checks = HealthCheckServer(case.own, own_port=ports[0], hosts=["127.0.0.1"])
    checks.put(web, ServiceHealthCheck(web, ports[1], 1))
    task = asyncio.create_task(checks.run())
    code, body = await http_get(ports[0], "/healthz?verbose")
    assert (code, json.loads(body)["nodeEligible"]) == (200, True)
    assert (await http_get(ports[0], "/metrics"))[0] == 404
    assert (await http_get(ports[1], "/"))[0] == 200
    case.own.changed()
    case.now += STALE_SECONDS
    code, body = await http_get(ports[1], "/")
    assert (code, json.loads(body)["serviceProxyHealthy"]) == (503, False)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_proxy_mode_endpoint_listens_only_on_localhost():
    port = free_port()
    task = asyncio.create_task(HealthCheckServer(status_port=port, hosts=["127.0.0.2"]).run())
    assert await http_get(port, "/proxyMode") == (200, b"nftables")
    assert await http_get(port, "/healthz") == (200, b"ok")
    assert (await http_get(port, "/metrics"))[0] == 404
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.2", port)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
