"""Generates warnings for Services, NetworkPolicies, Ingresses and EndpointSlices."""

from collections.abc import Iterator

from edgekube.api.helpers.annotations import (
    INGRESS_CLASS_ANNOTATION,
    TOPOLOGY_HINTS_ANNOTATION,
    TOPOLOGY_MODE_ANNOTATION,
    annotations_of,
)
from edgekube.api.warnings.addresses import address, network
from edgekube.lib.json_types import JsonObject


def service(tree: JsonObject) -> Iterator[str]:
    """Yield the warnings for a Service."""
    spec = tree.get("spec", {})
    if TOPOLOGY_HINTS_ANNOTATION in annotations_of(tree):
        yield (
            f"annotation {TOPOLOGY_HINTS_ANNOTATION} is deprecated, "
            f"please use {TOPOLOGY_MODE_ANNOTATION} instead"
        )
    headless = spec.get("clusterIP") == "None"
    for index, text in enumerate(() if headless else spec.get("clusterIPs", ())):
        yield from address(f"spec.clusterIPs[{index}]", text)
    if headless:
        ignored = {"loadBalancerIP": spec.get("loadBalancerIP"), "externalIPs": spec.get("externalIPs")}
        ignored["SessionAffinity"] = spec.get("sessionAffinity", "None") != "None"
        yield from (
            f"spec.{name} is ignored for headless services" for name, is_set in ignored.items() if is_set
        )
    for index, text in enumerate(spec.get("externalIPs", ())):
        yield from address(f"spec.externalIPs[{index}]", text)
    yield from address("spec.loadBalancerIP", spec.get("loadBalancerIP", ""))
    for index, text in enumerate(spec.get("loadBalancerSourceRanges", ())):
        yield from network(f"spec.loadBalancerSourceRanges[{index}]", text)
    is_external_name = spec.get("type") == "ExternalName"
    if is_external_name and spec.get("externalIPs"):
        yield 'spec.externalIPs is ignored when spec.type is "ExternalName"'
    if not is_external_name and spec.get("externalName"):
        yield 'spec.externalName is ignored when spec.type is not "ExternalName"'


def policy(tree: JsonObject) -> Iterator[str]:
    """Yield a warning for each CIDR of a NetworkPolicy that is not in canonical form."""
    for direction, peers in (("ingress", "from"), ("egress", "to")):
        for number, rule in enumerate(tree.get("spec", {}).get(direction) or ()):
            for index, peer in enumerate(rule.get(peers) or ()):
                path = f"spec.{direction}[{number}].{peers}[{index}].ipBlock"
                block = peer.get("ipBlock") or {}
                yield from network(f"{path}.cidr", block.get("cidr", ""))
                for position, text in enumerate(block.get("except") or ()):
                    yield from network(f"{path}.except[{position}]", text)


def ingress(tree: JsonObject) -> Iterator[str]:
    """Yield the warnings for an Ingress."""
    if INGRESS_CLASS_ANNOTATION in annotations_of(tree):
        yield (
            f'annotation "{INGRESS_CLASS_ANNOTATION}" is deprecated, '
            "please use 'spec.ingressClassName' instead"
        )


def endpoint_slice(tree: JsonObject) -> Iterator[str]:
    """Yield the warnings for an EndpointSlice."""
    if tree.get("addressType") != "FQDN":
        for number, endpoint in enumerate(tree.get("endpoints") or ()):
            for index, text in enumerate(endpoint.get("addresses") or ()):
                yield from address(f"endpoints[{number}].addresses[{index}]", text)
