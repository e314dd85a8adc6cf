"""Lets a node pull pushed images from the cluster's servers, with its own client certificate."""

import ssl
from functools import partial
from urllib.parse import urlsplit

from edgekube.api.edge.pushed_images import REGISTRY_SUBRESOURCE, repository_namespace
from edgekube.host.runtime.base import ClusterServers
from edgekube.host.runtime.registry.client import RegistryClient
from edgekube.host.runtime.registry.configuration import RegistryEndpoint
from edgekube.lib.net.tls import ignore_dates, verifying_context
from edgekube.lib.oci.reference import ImageReference


def client_context(servers: ClusterServers) -> ssl.SSLContext:
    """Read the node's TLS files. Do not keep the result, because renewals and CA rotations replace them."""
    context = ignore_dates(verifying_context(cafile=servers.authority))
    context.load_cert_chain(servers.certificate, servers.key)
    return context


def server_clients(servers: ClusterServers, reference: ImageReference) -> list[RegistryClient]:
    """Return a client for each server, in the order in which to try them. They use no HTTP proxy.

    Args:
        reference: The name of a pushed image on the node, whose path is `REPOSITORY/NAME`.
    """
    repository, _, name = reference.path.partition("/")
    path = f"namespaces/{repository_namespace(repository)}/pushedimages/{name}/{REGISTRY_SUBRESOURCE}"
    tls = partial(client_context, servers)
    return [
        RegistryClient(
            RegistryEndpoint(
                urlsplit(servers.shown_as or url).netloc,
                path,
                url=f"{url}/apis/edgekube.io/v1",
                is_listed=True,
            ),
            None,
            tls=tls,
        )
        for url in servers.urls()
    ]
