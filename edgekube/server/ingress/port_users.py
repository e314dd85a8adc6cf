"""Finds the Services and pods that need the ingress proxy's ports on one machine.

A program that listens on a port of the machine takes precedence over Services and host ports. While HAProxy
runs, these Services and pods therefore receive no connections. The functions in this module do no I/O.
"""

from collections.abc import Collection

from edgekube.api.types import core_v1

PORTS = frozenset({80, 443})


def service_needs_ports(service: core_v1.Service) -> bool:
    """Return whether a Service is a load balancer for one of the proxy's ports."""
    return service.spec.type == "LoadBalancer" and any(
        port.port in PORTS and port.protocol in {"", "TCP"} for port in service.spec.ports
    )


def service_needs_ports_at(service: core_v1.Service, addresses: Collection[str]) -> bool:
    """Return whether a Service is a load balancer for one of the proxy's ports at one of `addresses`."""
    entries = service.status.load_balancer.ingress if service.status.load_balancer else ()
    return service_needs_ports(service) and any(
        entry.ip in addresses and entry.ip_mode != "Proxy" for entry in entries
    )


def pod_needs_ports(pod: core_v1.Pod) -> bool:
    """Return whether a pod that has not finished has one of the proxy's ports as a host port."""
    return pod.status.phase not in {"Succeeded", "Failed"} and any(
        port.host_port in PORTS and port.protocol in {"", "TCP"}
        for container in pod.spec.containers
        for port in container.ports
    )
