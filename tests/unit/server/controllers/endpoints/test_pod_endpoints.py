"""Tests the conversion of a pod to the endpoint of a Service."""

import time

import msgspec

from edgekube.api.types import core_v1
from edgekube.server.controllers.endpoints.pod_endpoints import endpoint_ports
from tests.support.waiting import SLOWDOWN


def test_named_ports_are_not_compared_with_each_port_of_the_pod():
    declared = [{"name": f"c{n}", "containerPort": n + 1} for n in range(5000)]
    duplicate = [{"name": "c4999", "containerPort": 1}]
    containers = [{"name": "a", "ports": declared}, {"name": "b", "ports": duplicate}]
    pod = msgspec.convert({"metadata": {}, "spec": {"containers": containers}}, core_v1.Pod)
    ports = [{"name": f"s{n}", "port": n + 1, "targetPort": f"c{4999 + n}"} for n in range(2048)]
    service = msgspec.convert({"metadata": {}, "spec": {"ports": ports}}, core_v1.Service)
    started_at = time.thread_time()
    found = [endpoint_ports(service, pod) for _ in range(10)]
    assert time.thread_time() - started_at < SLOWDOWN
    assert [(each.name, each.port) for each in found[0]] == [("s0", 5000)]
