"""Tests for healthCheckNodePort, covering which endpoints count and what a load balancer receives."""

import asyncio
import json
import socket
from contextlib import asynccontextmanager, closing, suppress

import pytest

from edgekube.agent.network.services.health_check_ports import (
    HealthCheckServer,
    ServiceHealthCheck,
    health_response,
    plan_health_check,
)
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from tests.support.ports import free_port

WEB = Key("a", "web")


def service(**spec) -> core_v1.Service:
    fields = {
        "type": "LoadBalancer",
        "external_traffic_policy": "Local",
        "health_check_node_port": 31000,
        **spec,
    }
    return core_v1.Service(
        metadata=meta_v1.ObjectMeta(namespace="a", name="web"), spec=core_v1.ServiceSpec(**fields)
    )


def endpoint_slice(*endpoints, family="IPv4"):
    slice_endpoints = tuple(
        discovery_v1.Endpoint(
            addresses=(address,), node_name=node, conditions=discovery_v1.EndpointConditions(**conditions)
        )
        for address, node, conditions in endpoints
    )
    return discovery_v1.EndpointSlice(address_type=family, endpoints=slice_endpoints)


@pytest.mark.parametrize(
    ("endpoints", "count"),
    [
        ([], 0),
        ([("10.244.1.2", "here", {"ready": True})], 1),
        ([("10.244.1.2", "here", {})], 1),
        ([("10.244.2.2", "there", {"ready": True})], 0),
        # A terminating pod still serves, but the load balancer should now use other nodes.
        ([("10.244.1.2", "here", {"ready": False, "serving": True, "terminating": True})], 0),
    ],
)
def test_service_health_check_counts_only_ready_endpoints_on_the_local_node(endpoints, count):
    # A duplicate slice and a slice of the other IP family must not be counted again.
    slices = (
        endpoint_slice(*endpoints),
        endpoint_slice(*endpoints),
        endpoint_slice(("fd00::2", "here", {}), family="IPv6"),
    )
    assert plan_health_check(service(), slices, "here") == ServiceHealthCheck(WEB, 31000, count)


def test_service_health_check_counts_endpoints_of_the_primary_ip_family():
    both = (
        endpoint_slice(("10.244.1.2", "here", {})),
        endpoint_slice(*[("fd00::2", "here", {}), ("fd00::3", "here", {})], family="IPv6"),
    )
    for families, count in ((("IPv4", "IPv6"), 1), (("IPv6", "IPv4"), 2), ((), 1)):
        assert plan_health_check(service(ip_families=families), both, "here") == ServiceHealthCheck(
            WEB, 31000, count
        )


@pytest.mark.parametrize(
    "spec", [{"type": "NodePort"}, {"external_traffic_policy": "Cluster"}, {"health_check_node_port": 0}]
)
def test_service_health_check_exists_only_for_a_load_balancer_with_local_traffic_policy_and_a_port(spec):
    assert plan_health_check(service(**spec), (), "here") is None


def test_service_health_check_response_matches_kube_proxy():
    head, _, body = health_response(ServiceHealthCheck(WEB, 1, 2)).partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200 ")
    assert b"X-Load-Balancing-Endpoint-Weight: 2" in head
    assert json.loads(body)["service"] == {"namespace": "a", "name": "web"}
    assert json.loads(body)["localEndpoints"] == 2
    assert health_response(ServiceHealthCheck(WEB, 1, 0)).startswith(b"HTTP/1.1 503 ")
    assert health_response(ServiceHealthCheck(WEB, 1, 0), method="HEAD").endswith(b"\r\n\r\n")


@asynccontextmanager
async def running(checks: HealthCheckServer):
    task = asyncio.create_task(checks.run())
    try:
        yield
    finally:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


async def status(port: int, *, host: str = "127.0.0.1") -> int:
    """Wait until the port accepts connections, and return the HTTP status of /healthz."""
    async with asyncio.timeout(20):
        while True:
            try:
                reader, writer = await asyncio.open_connection(host, port)
                break
            except ConnectionRefusedError:
                await asyncio.sleep(0.01)
        with closing(writer):
            writer.write(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
            return int((await reader.read()).split()[1])


async def test_service_health_check_server_opens_and_closes_ports_as_services_change():
    checks = HealthCheckServer(hosts=["127.0.0.1"])
    port = free_port()
    other = free_port()
    async with running(checks):
        checks.put(WEB, ServiceHealthCheck(WEB, port, 1))
        assert await status(port) == 200
        checks.put(WEB, ServiceHealthCheck(WEB, port, 0))
        assert await status(port) == 503
        checks.put(WEB, ServiceHealthCheck(WEB, other, 1))
        assert await status(other) == 200
        with pytest.raises(OSError, match="Connect call failed"):
            await asyncio.open_connection("127.0.0.1", port)
        checks.put(WEB, None)
        async with asyncio.timeout(20):
            while True:
                try:
                    _reader, writer = await asyncio.open_connection("127.0.0.1", other)
                except OSError:
                    # The connection was refused, or was reset while it waited to be accepted.
                    break
                writer.close()
                await asyncio.sleep(0.01)


async def test_service_health_check_port_that_is_in_use_does_not_affect_other_health_check_ports():
    checks = HealthCheckServer(hosts=["127.0.0.1"])
    port = free_port()
    with closing(socket.socket()) as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        async with running(checks):
            checks.put(Key("a", "taken"), ServiceHealthCheck(Key("a", "taken"), taken.getsockname()[1], 1))
            checks.put(WEB, ServiceHealthCheck(WEB, port, 1))
            assert await status(port) == 200


async def test_service_health_check_server_closes_the_connection_on_an_oversized_request():
    checks = HealthCheckServer(hosts=["127.0.0.1"])
    port = free_port()
    async with running(checks):
        checks.put(WEB, ServiceHealthCheck(WEB, port, 1))
        await status(port)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            writer.write(b"x" * 100_000)
            async with asyncio.timeout(20):
                with suppress(ConnectionResetError):
                    assert await reader.read() == b""
        assert await status(port) == 200


async def test_health_check_server_responds_on_ipv4_and_ipv6():
    checks = HealthCheckServer(hosts=["127.0.0.1", "::1"])
    port = free_port()
    async with running(checks):
        checks.put(WEB, ServiceHealthCheck(WEB, port, 1))
        assert await status(port) == await status(port, host="::1") == 200
