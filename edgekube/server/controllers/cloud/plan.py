"""Converts Services and Nodes to the cloud provider's types, and selects the nodes for a load balancer.

The functions in this module do no I/O.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from ipaddress import ip_address

from edgekube.api.edge.reserved_ports import MACHINE_PORTS
from edgekube.api.helpers.external_cloud import EXCLUDE_LABEL, OUTSIDE_CLOUD
from edgekube.api.types import core_v1, discovery_v1
from edgekube.api.validation.networking.service_traffic import SOURCE_RANGES
from edgekube.server.cloud.base import CloudNode, LoadBalancer, LoadBalancerStatus
from edgekube.server.controllers.nodes.health import is_node_ready

FINALIZER = "service.kubernetes.io/load-balancer-cleanup"
VOLUME_FINALIZER = "cloud.edgekube.io/volume"
CLASS_PREFIX = "edgekube.io/"
_ORDER = {"ExternalIP": 0, "InternalIP": 1}


def served_classes(provider: str, *, external_cloud: bool) -> frozenset[str]:
    """Return the load balancer classes that the named cloud provider serves, with "" for no class.

    Services without a class belong to the vendor's cloud controller, if there is one.
    """
    classes = frozenset({CLASS_PREFIX + provider, CLASS_PREFIX + "edge"})
    return classes if external_cloud else classes | {""}


def wants_load_balancer(service: core_v1.Service, classes: Collection[str]) -> bool:
    """Return whether the Service needs a load balancer of one of the classes."""
    return (
        service.spec.type == "LoadBalancer"
        and has_class_of(service, classes)
        and not service.metadata.deletion_timestamp
    )


def has_class_of(service: core_v1.Service, classes: Collection[str]) -> bool:
    """Return whether a Service's `loadBalancerClass` is one of the classes."""
    return (service.spec.load_balancer_class or "") in classes


def load_balancer_of(service: core_v1.Service) -> LoadBalancer:
    """Convert a Service to the load balancer description that the cloud provider receives."""
    meta = service.metadata
    spec = service.spec
    ingress = service.status.load_balancer.ingress if service.status.load_balancer else ()
    ranges = ",".join(spec.load_balancer_source_ranges) or meta.annotations.get(SOURCE_RANGES, "")
    return LoadBalancer(
        uid=meta.uid,
        name=f"{meta.namespace}/{meta.name}",
        ports=frozenset((port.protocol or "TCP", port.port) for port in spec.ports),
        ip_families=spec.ip_families or ("IPv4",),
        requested_ip=spec.load_balancer_ip,
        annotations=meta.annotations,
        current_ips=tuple(item.ip for item in ingress if item.ip),
        node_ports={(port.protocol or "TCP", port.port): port.node_port or 0 for port in spec.ports},
        source_ranges=tuple(ranges.replace(",", " ").split()),
        provider=(spec.load_balancer_class or "").removeprefix(CLASS_PREFIX),
    )


def rivals_of(
    service: core_v1.Service, addresses: Sequence[str], services: Iterable[core_v1.Service]
) -> list[core_v1.Service]:
    """Return the load balancers of other namespaces that publish a Service's port at one of `addresses`."""
    if not addresses:
        return []
    ports = load_balancer_of(service).ports
    others = (
        (other, load_balancer_of(other))
        for other in services
        if other.spec.type == "LoadBalancer"
        and FINALIZER in other.metadata.finalizers
        and other.metadata.namespace != service.metadata.namespace
    )
    return [other for other, its in others if its.ports & ports and set(its.current_ips) & set(addresses)]


def server_addresses(slices: Iterable[discovery_v1.EndpointSlice]) -> frozenset[str]:
    """Return the addresses of API servers, from the EndpointSlices of the Service `kubernetes`."""
    return frozenset(
        address for item in slices for endpoint in item.endpoints for address in endpoint.addresses
    )


def reserve_ports(
    nodes: Iterable[CloudNode], servers: Collection[str], server_ports: Collection[int]
) -> list[CloudNode]:
    """Return the nodes with `reserved_ports` set to the ports that load balancers must not use.

    Args:
        nodes: The nodes of a load balancer.
        servers: The IP addresses of the servers.
        server_ports: The ports of the API server and the MQTT broker, which are reserved only on servers.
    """
    found = []
    for node in nodes:
        ports = MACHINE_PORTS.union(server_ports if set(node.addresses) & set(servers) else ())
        found.append(replace(node, reserved_ports=frozenset(("TCP", port) for port in ports)))
    return found


def cloud_node(node: core_v1.Node) -> CloudNode:
    """Convert a Node to the description that the cloud provider receives."""
    known = [a for a in node.status.addresses if a.type in _ORDER and _is_machine_address(a.address)]
    addresses = sorted(known, key=lambda address: _ORDER[address.type])
    return CloudNode(
        name=node.metadata.name,
        addresses=tuple(dict.fromkeys(a.address for a in addresses)),
        provider_id=node.spec.provider_id,
        labels=node.metadata.labels,
    )


def _is_machine_address(text: str) -> bool:
    """Return whether `text` is an IP address that other machines could use to reach a node.

    A node can report any string as its address.
    """
    try:
        address = ip_address(text)
    except ValueError:
        return False
    special = address.is_unspecified or address.is_loopback or address.is_multicast or address.is_reserved
    return not (special or "%" in text or getattr(address, "ipv4_mapped", None))


def target_nodes(
    service: core_v1.Service, nodes: Iterable[core_v1.Node], slices: Iterable[discovery_v1.EndpointSlice]
) -> list[CloudNode]:
    """Return the ready nodes that a Service's load balancer sends traffic to.

    Args:
        service: The Service. With `externalTrafficPolicy: Local`, only nodes that have a ready endpoint
            count.
        nodes: All nodes.
        slices: The EndpointSlices of the Service.
    """
    endpoint_nodes = (
        _nodes_with_ready_endpoints(slices) if service.spec.external_traffic_policy == "Local" else None
    )
    return [
        cloud_node(node)
        for node in sorted(nodes, key=lambda node: node.metadata.name)
        if is_node_ready(node)
        and node.metadata.labels.get(EXCLUDE_LABEL) in {None, OUTSIDE_CLOUD}
        and not node.metadata.deletion_timestamp
        and (endpoint_nodes is None or node.metadata.name in endpoint_nodes)
    ]


def _nodes_with_ready_endpoints(slices: Iterable[discovery_v1.EndpointSlice]) -> Collection[str]:
    return {
        endpoint.node_name
        for item in slices
        for endpoint in item.endpoints
        if endpoint.conditions is None or endpoint.conditions.ready is not False
    }


def load_balancer_status(assigned: LoadBalancerStatus) -> core_v1.LoadBalancerStatus:
    """Build a Service's `status.loadBalancer` from the addresses that the cloud provider chose."""
    if assigned.hostname:
        return core_v1.LoadBalancerStatus(ingress=(core_v1.LoadBalancerIngress(hostname=assigned.hostname),))
    mode = "Proxy" if assigned.proxied else "VIP"
    return core_v1.LoadBalancerStatus(
        ingress=tuple(core_v1.LoadBalancerIngress(ip=address, ip_mode=mode) for address in assigned.addresses)
    )
