"""Generate the environment variables that describe Services (pkg/kubelet/envvars)."""

from collections.abc import Iterable

from edgekube.api.types import core_v1
from edgekube.lib.net.hosts import url_host

API_SERVER_SERVICE = ("default", "kubernetes")


def service_environment(
    services: Iterable[core_v1.Service], namespace: str, *, links: bool
) -> dict[str, str]:
    """Return the Service environment variables for a pod.

    Args:
        namespace: The pod's namespace.
        links: The pod's enableServiceLinks. If true, all Services in the namespace are included. The API
            server's Service is always included.
    """
    variables: dict[str, str] = {}
    for service in services:
        meta = service.metadata
        if meta.name == API_SERVER_SERVICE[1] and meta.namespace == API_SERVER_SERVICE[0]:
            variables.update(_variables(service))
    if links:
        for service in services:
            if service.metadata.namespace == namespace:
                variables.update(_variables(service))
    return variables


def _variables(service: core_v1.Service) -> dict[str, str]:
    address = service.spec.cluster_ip
    if not address or address == "None" or not service.spec.ports:
        return {}
    prefix = service.metadata.name.upper().replace("-", "_")
    host = url_host(address)
    first = service.spec.ports[0]
    variables = {f"{prefix}_SERVICE_HOST": address, f"{prefix}_SERVICE_PORT": str(first.port)}
    for port in service.spec.ports:
        if port.name:
            variables[f"{prefix}_SERVICE_PORT_{port.name.upper().replace('-', '_')}"] = str(port.port)
    variables[f"{prefix}_PORT"] = _url(first, host)
    for port in service.spec.ports:
        protocol = port.protocol or "TCP"
        start = f"{prefix}_PORT_{port.port}_{protocol}"
        variables[start] = _url(port, host)
        variables[f"{start}_PROTO"] = protocol.lower()
        variables[f"{start}_PORT"] = str(port.port)
        variables[f"{start}_ADDR"] = address
    return variables


def _url(port: core_v1.ServicePort, host: str) -> str:
    return f"{(port.protocol or 'TCP').lower()}://{host}:{port.port}"
