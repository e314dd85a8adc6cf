"""Create the `kube-dns` Service. It has no selector, because each node answers DNS queries itself."""

from edgekube.api.edge.dns import DNS_NAMESPACE, DNS_PORTS
from edgekube.api.errors import NotFound
from edgekube.api.kinds.core_v1 import SERVICES
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.typed import Client

NAME = "kube-dns"


async def ensure(client: Client, address: str) -> None:
    """Create the `kube-dns` Service with the cluster IP `address`, unless it already exists."""
    ports = tuple(core_v1.ServicePort(name=name, port=53, protocol=protocol) for name, protocol in DNS_PORTS)
    service = core_v1.Service(
        metadata=meta_v1.ObjectMeta(
            namespace=DNS_NAMESPACE,
            name=NAME,
            labels={"k8s-app": "kube-dns", "kubernetes.io/name": "CoreDNS"},
        ),
        spec=core_v1.ServiceSpec(cluster_ip=address, cluster_ips=(address,), ports=ports, type="ClusterIP"),
    )
    try:
        await client.get(SERVICES, key_of(service))
    except NotFound:
        await client.create(SERVICES, service)
