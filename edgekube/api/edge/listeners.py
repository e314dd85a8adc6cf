"""Describes the ports on which a pod listens, which its node reports if a Service leads to another port."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from edgekube.api.types import core_v1

PORT_CLOSED = "edgekube.io/PortClosed"
"""The pod condition whose message lists the listening sockets, as in `80/TCP, 127.0.0.1:9000/TCP`."""
IPV4_ONLY = " (IPv4 only)"
"""Follows a socket in that message if a Service that has only IPv6 leads to it."""
NOT_ACCEPTING = " (not accepting)"
"""Follows a socket in that message if the app accepts none of the waiting connections."""
FIRST_EPHEMERAL_PORT = 32768


class Listener(NamedTuple):
    """A listening socket. `is_loopback` means that only the pod itself can connect to it."""

    port: int
    protocol: str
    is_loopback: bool = False

    def __str__(self) -> str:
        return f"{'127.0.0.1:' if self.is_loopback else ''}{self.port}/{self.protocol}"


def parse_listeners(text: str) -> set[Listener]:
    """Return the sockets in the message of the condition PORT_CLOSED."""
    found = re.findall(r"(:?)([0-9]{1,5})/(TCP|UDP|SCTP)", text)
    return {Listener(int(port), protocol, bool(colon)) for colon, port, protocol in found}


def host_port_targets(pod: core_v1.Pod) -> set[Listener]:
    """Return the sockets to which a pod's host ports lead. On the host network, these are all its ports."""
    ports = (port for container in pod.spec.containers for port in container.ports if port.host_port)
    return {Listener(port.container_port, port.protocol or "TCP") for port in ports}


def target_of(port: core_v1.ServicePort, pod: core_v1.Pod) -> Listener | None:
    """Return the socket to which a Service port leads, or None if the pod has no port of that name."""
    return targets_of((port,), pod)[0]


def targets_of(ports: Sequence[core_v1.ServicePort], pod: core_v1.Pod) -> list[Listener | None]:
    """Return the result of `target_of` for each port. Unlike a loop, this reads the pod's ports only once."""
    named: dict[tuple[str, str], Listener] = {}
    if any(isinstance(port.target_port, str) for port in ports):
        sidecars = (each for each in pod.spec.init_containers if each.restart_policy == "Always")
        for container in (*pod.spec.containers, *sidecars):
            for each in container.ports:
                protocol = each.protocol or "TCP"
                named.setdefault((each.name, protocol), Listener(each.container_port, protocol))
    return [
        named.get((port.target_port, port.protocol or "TCP"))
        if isinstance(port.target_port, str)
        else Listener(port.target_port or port.port, port.protocol or "TCP")
        for port in ports
    ]
