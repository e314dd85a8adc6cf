"""Chooses the TLS certificate of each host, so that no namespace can replace that of another.

A wildcard certificate is assigned to single hosts, and is not passed to HAProxy as a wildcard that covers the
hosts of other namespaces. HAProxy may prefer a wildcard with an ECDSA key to an exact name with an RSA key.

The functions in this module do no I/O.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from edgekube.api.edge.ingress_hosts import ANY, HostOwners, wildcard_of

TRUSTED_NAMESPACE = "kube-system"
"""The namespace whose wildcard and default certificates may be used for the hosts of all namespaces."""
BUILT_IN = "default"
"""The name of the self-signed certificate. The names of all other certificates contain an underscore."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateOffer:
    """A certificate that an Ingress provides for a host name, for a wildcard, or as the default (`ANY`)."""

    host: str
    namespace: str
    name: str
    pem: bytes

    def may_serve(self, host: str, owners: HostOwners) -> bool:
        """Return whether the namespace of this certificate may provide the certificate of `host`."""
        return (
            self.namespace == TRUSTED_NAMESPACE
            or owners.allows(self.namespace, host)
            or owners.allows(self.namespace, wildcard_of(host))
        )


def plan_certificates(
    offers: Sequence[CertificateOffer], hosts: Iterable[str], *, owners: HostOwners, built_in: bytes
) -> dict[str, tuple[bytes, tuple[str, ...]]]:
    """Return the certificates in the format of `RoutingTable.certificates`.

    Args:
        offers: The certificates of the Ingresses, starting with the oldest Ingress. A namespace may have
            only one offer for each host, because each offer of a wildcard costs time per host.
        hosts: The hosts that the proxy serves.
        owners: The owners of the hosts.
        built_in: The self-signed certificate for hosts that have no other, or b"" if there is none.
    """
    offers_by_host = defaultdict(list)
    for offer in offers:
        offers_by_host[offer.host].append(offer)

    named_hosts = [host for host in hosts if host != ANY]
    chosen: dict[str, CertificateOffer] = {}
    for host in named_hosts:
        candidates = (*offers_by_host[host], *offers_by_host[wildcard_of(host)])
        if found := next((each for each in candidates if each.may_serve(host, owners)), None):
            chosen[host] = found
    for offer in offers:
        if offer.host != ANY and not owners.foreign_hosts(offer.namespace, offer.host):
            chosen.setdefault(offer.host, offer)

    certificates: dict[str, tuple[bytes, tuple[str, ...]]] = {}
    if fallback := next((each for each in offers_by_host[ANY] if each.may_serve(ANY, owners)), None):
        certificates[f"{fallback.name}_default"] = (fallback.pem, ())
        covered = chosen.keys() | set(map(wildcard_of, chosen))
        others = tuple(
            host for host in named_hosts if host not in covered and not fallback.may_serve(host, owners)
        )
        if others and built_in:
            certificates[BUILT_IN] = (built_in, others)
    elif built_in:
        certificates[BUILT_IN] = (built_in, ())
    hosts_by_name = defaultdict(list)
    for host, offer in chosen.items():
        hosts_by_name[offer.name].append(host)
    return certificates | {name: (chosen[own[0]].pem, tuple(own)) for name, own in hosts_by_name.items()}
