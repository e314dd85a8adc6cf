"""Reads which addresses a Service requests, from the annotations of edgekube, MetalLB and kube-vip.

See https://metallb.io/usage/ and https://kube-vip.io/docs/usage/kubernetes-services/. The functions in this
module do no I/O.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from edgekube.api.helpers.annotations import CONFINED_ANNOTATION
from edgekube.server.cloud.base import LoadBalancer

POOL_ANNOTATION = "edgekube.io/address-pool"
"""The Service annotation that selects the address pool."""
SHARING_ANNOTATION = "edgekube.io/address-sharing-key"
"""The Service annotation that allows address sharing.

Services with the same value may share an address if their ports differ.
"""
KUBE_VIP_ADDRESSES = "kube-vip.io/loadbalancerIPs"
ADDRESS_KEYS = ("metallb.io/loadBalancerIPs", "metallb.universe.tf/loadBalancerIPs", KUBE_VIP_ADDRESSES)
POOL_KEYS = (POOL_ANNOTATION, "metallb.io/address-pool", "metallb.universe.tf/address-pool")
SHARING_KEYS = (SHARING_ANNOTATION, "metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip")
FOREIGN_PREFIXES = (
    *("metallb.io/", "metallb.universe.tf/", "kube-vip.io/", "lbipam.cilium.io/", "io.cilium/lb-ipam-"),
    *("purelb.io/addresses", "purelb.io/service-group", "purelb.io/allow-shared-ip"),
)
RECORDED_KEYS = frozenset(
    {
        "metallb.io/ip-allocated-from-pool",
        "metallb.universe.tf/ip-allocated-from-pool",
        "kube-vip.io/vipHost",
        "kube-vip.io/hwaddr",
        "kube-vip.io/requestedIP",
        "kube-vip.io/active-endpoint",
        "kube-vip.io/active-endpoint-ipv6",
        "kube-vip.io/egress-nftables-table",
    }
)
"""The annotations in which MetalLB and kube-vip record their state. Exported manifests still have them."""
MAX_VALUE_CHARACTERS = 256
"""The length to which a list of addresses is cut, because error messages quote it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AddressRequest:
    """The addresses that a Service requests. An empty value leaves the choice to the provider.

    Attributes:
        addresses: The requested addresses. They are in canonical form if they are valid.
        sharing_key: The key under which the Service shares its addresses.
        ignored: The settings that have no effect, because they are unsupported or overridden.
    """

    addresses: tuple[str, ...]
    pool: str
    sharing_key: str
    ignored: tuple[str, ...]


def read_request(balancer: LoadBalancer) -> AddressRequest:
    """Return a Service's request. If several annotations have one meaning, the first in our list wins."""
    annotations = balancer.annotations
    listed = _first(annotations, ADDRESS_KEYS) or balancer.requested_ip
    addresses = tuple(map(_canonical, listed[:MAX_VALUE_CHARACTERS].replace(",", " ").split()))
    # kube-vip needs no key for Services that request the same address.
    key = _first(annotations, SHARING_KEYS) or (
        KUBE_VIP_ADDRESSES if annotations.get(KUBE_VIP_ADDRESSES) else ""
    )
    if key and CONFINED_ANNOTATION in annotations:
        # A key is easy to guess, so that of a confined Service applies only to its own namespace.
        key = f"{balancer.name.partition('/')[0]}/{key}"
    honored = {
        name
        for names in (ADDRESS_KEYS, POOL_KEYS, SHARING_KEYS)
        for name in names
        if annotations.get(name) in {"", _first(annotations, names)}
    }
    foreign = {name for name in annotations if name.startswith(FOREIGN_PREFIXES)}
    ignored = sorted(foreign - honored - RECORDED_KEYS)
    if balancer.requested_ip and _canonical(balancer.requested_ip) not in addresses:
        ignored.append("spec.loadBalancerIP")
    return AddressRequest(
        addresses=addresses, pool=_first(annotations, POOL_KEYS), sharing_key=key, ignored=tuple(ignored)
    )


def _first(annotations: Mapping[str, str], names: Sequence[str]) -> str:
    return next(filter(None, map(annotations.get, names)), "")


def _canonical(text: str) -> str:
    try:
        return str(ip_address(ip_address(text).packed))
    except ValueError:
        return text
