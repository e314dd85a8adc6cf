"""Reads the cluster IPs and node ports from the spec of a Service."""

from collections.abc import Sequence
from typing import Any

from edgekube.lib.json_types import JsonObject
from edgekube.lib.net.hosts import canonical_ip

HEADLESS = "None"


def spec_of(service: JsonObject) -> dict[str, Any]:
    """Return the spec of a Service, or {} if it has none."""
    return service.get("spec") or {}


def addresses_of(service: JsonObject) -> Sequence[str]:
    """Return the cluster IPs of a Service in canonical form (RFC 5952)."""
    spec = spec_of(service)
    addresses = spec.get("clusterIPs") or (spec.get("clusterIP", ""),)
    return [canonical_ip(address) for address in addresses if address and address != HEADLESS]


def ports_of(service: JsonObject) -> Sequence[int]:
    """Return the node ports of a Service, including its health check node port."""
    spec = spec_of(service)
    ports = [port["nodePort"] for port in spec.get("ports") or () if port.get("nodePort")]
    health = spec.get("healthCheckNodePort")
    return [*ports, health] if health else ports


def needs_node_ports(spec: JsonObject) -> bool:
    """Return True if every port of the Service must be allocated a node port."""
    kind = spec.get("type")
    return kind == "NodePort" or (kind == "LoadBalancer" and spec.get("allocateLoadBalancerNodePorts", True))
