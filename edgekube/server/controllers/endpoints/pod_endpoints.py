"""Converts the pods that a Service selects to endpoints with addresses, ports and conditions."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

from edgekube.api.edge.listeners import targets_of
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.selectors import has_labels
from edgekube.api.types import core_v1, discovery_v1
from edgekube.api.validation.networking.service_traffic import special_address
from edgekube.server.controllers.pods import ready_since

Ports = tuple[discovery_v1.EndpointPort, ...]
_shared_ports = lru_cache(64)(tuple[discovery_v1.EndpointPort, ...])
"""Returns one shared tuple for equal port lists, because most pods of a Service have the same ports."""
ZONE = "topology.kubernetes.io/zone"


@dataclass(frozen=True, slots=True)
class PodEndpoint:
    """A pod's endpoint and the ports on which the pod serves a Service."""

    endpoint: discovery_v1.Endpoint
    ports: Ports


def pod_endpoints(
    service: core_v1.Service, pods: Iterable[core_v1.Pod], nodes: Mapping[str, core_v1.Node], family: str
) -> Sequence[PodEndpoint]:
    """Return the endpoints of the pods that a Service selects, sorted by address.

    Args:
        service: The Service.
        pods: The candidate pods. Those that the selector does not match are skipped.
        nodes: The Nodes by name, which provide each endpoint's zone.
        family: "IPv4" or "IPv6". Pods without an address of this family are skipped.
    """
    found = []
    for pod in pods:
        if (
            not has_labels(service.spec.selector, pod.metadata.labels)
            or pod.status.phase in TERMINAL_PHASES
            or is_mirror_pod(pod)
        ):
            continue
        address = _address(pod, family)
        if not address or not pod.spec.node_name:
            continue
        # The node reports this address, so it may be invalid. The API server would then reject the whole
        # slice, which would block updates to the Service's other endpoints.
        if pod.spec.host_network and special_address(address):
            continue
        node = nodes.get(pod.spec.node_name)
        endpoint = _endpoint(service, pod, address, node)
        found.append(PodEndpoint(endpoint, endpoint_ports(service, pod)))
    return sorted(found, key=lambda backend: backend.endpoint.addresses)


def endpoint_ports(service: core_v1.Service, pod: core_v1.Pod) -> Ports:
    """Resolve a Service's target ports for one pod, skipping named ports that the pod does not have."""
    found = (
        discovery_v1.EndpointPort(
            name=port.name, protocol=target.protocol, port=target.port, app_protocol=port.app_protocol
        )
        for port, target in zip(service.spec.ports, targets_of(service.spec.ports, pod), strict=True)
        if target
    )
    return _shared_ports(tuple(found))


def _address(pod: core_v1.Pod, family: str) -> str:
    addresses = [entry.ip for entry in pod.status.pod_ips] or [pod.status.pod_ip]
    return next((a for a in addresses if a and (":" in a) == (family == "IPv6")), "")


def _endpoint(
    service: core_v1.Service, pod: core_v1.Pod, address: str, node: core_v1.Node | None
) -> discovery_v1.Endpoint:
    serving = ready_since(pod) is not None
    terminating = bool(pod.metadata.deletion_timestamp)
    has_hostname = pod.spec.hostname and pod.spec.subdomain == service.metadata.name
    meta = pod.metadata
    zone = node.metadata.labels.get(ZONE, "") if node else ""
    return discovery_v1.Endpoint(
        addresses=(address,),
        conditions=discovery_v1.EndpointConditions(
            ready=bool(service.spec.publish_not_ready_addresses) or (serving and not terminating),
            serving=serving,
            terminating=terminating,
        ),
        hostname=pod.spec.hostname if has_hostname else "",
        node_name=pod.spec.node_name,
        target_ref=core_v1.ObjectReference(
            kind="Pod", namespace=meta.namespace, name=meta.name, uid=meta.uid
        ),
        zone=zone,
        hints=traffic_distribution_hints(
            service.spec.traffic_distribution, node_name=pod.spec.node_name, zone=zone
        )
        if serving and not terminating
        else None,
    )


def traffic_distribution_hints(
    distribution: str, *, node_name: str, zone: str
) -> discovery_v1.EndpointHints | None:
    """Return an endpoint's hints for `spec.trafficDistribution`, or None (KEP-4444, KEP-3015).

    Args:
        distribution: The Service's `spec.trafficDistribution`.
        node_name: The node that the endpoint is on.
        zone: The zone of that node, or "" if it has none.
    """
    if distribution not in {"PreferClose", "PreferSameZone", "PreferSameNode"}:
        return None
    nodes = (discovery_v1.ForNode(name=node_name),) if distribution == "PreferSameNode" else ()
    zones = (discovery_v1.ForZone(name=zone),) if zone else ()
    return discovery_v1.EndpointHints(for_nodes=nodes, for_zones=zones) if nodes or zones else None
