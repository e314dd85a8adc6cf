"""Compute the forwarding rules for the hostPorts of pods on this node.

A hostPort forwards a port of the node to a pod and preserves the client's address.
"""

from edgekube.agent.network.services.endpoints import FAMILIES, IPFamily
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import core_v1
from edgekube.host.network.base import (
    ANY_IPV4,
    Backend,
    ForwardingRule,
    Frontend,
    Transport,
)


def plan_host_ports(pod: core_v1.Pod, *addresses: str) -> dict[Frontend, ForwardingRule]:
    """Return the forwarding rules for the hostPorts of a pod that has these IP addresses.

    A pod has no rules if it has no address, uses the host network or has terminated. `hostIP` restricts a
    port to one address of the node. Ports on ::1 are skipped, because they cannot be forwarded.
    """
    if pod.spec.host_network or pod.status.phase in TERMINAL_PHASES:
        return {}
    address_by_family = {family: found[0] for family in FAMILIES if (found := family.of(addresses))}
    rules: dict[Frontend, ForwardingRule] = {}
    sidecars = (container for container in pod.spec.init_containers if container.restart_policy == "Always")
    for container in (*pod.spec.containers, *sidecars):
        for port in container.ports:
            name = f"{pod.metadata.namespace}/{pod.metadata.name}:{port.name or port.container_port}"
            for family, address in address_by_family.items():
                frontend = _frontend(port, family)
                if frontend is not None:
                    backend = Backend(address, port.container_port, local=True)
                    anywhere = frontend.is_node_port
                    rule = ForwardingRule(
                        name, (backend,), own_address=not anywhere, loopback=frontend.address == ANY_IPV4
                    )
                    rules.setdefault(frontend, rule)
    return rules


def _frontend(port: core_v1.ContainerPort, family: IPFamily) -> Frontend | None:
    transport = port.protocol or "TCP"
    if not port.host_port or transport not in Transport.__members__:
        return None
    hosts = family.of([port.host_ip or family.any_address])
    if not hosts or hosts[0] == "::1":
        return None
    return Frontend(hosts[0], Transport[transport], port.host_port)
