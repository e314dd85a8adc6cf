"""Validation of network policies (pkg/apis/networking/validation)."""

import ipaddress

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common.label_selector import label_selector
from edgekube.lib.json_types import JsonObject

_TYPES = ("Egress", "Ingress")
_PROTOCOLS = ("TCP", "UDP", "SCTP")
MAX_COMBINATIONS = 10_000
"""Of peers and ports in one policy: each is a packet rule on the boards of its pods."""


def network_policy(tree: JsonObject, errors: FieldErrors) -> None:
    """Check a NetworkPolicy."""
    spec = tree.get("spec", {})
    label_selector(spec.get("podSelector", {}), "spec.podSelector", errors)
    for field, peers in (("ingress", "from"), ("egress", "to")):
        for index, rule in enumerate(spec.get(field, ())):
            path = f"spec.{field}[{index}]"
            for number, port in enumerate(rule.get("ports", ())):
                _port(port, f"{path}.ports[{number}]", errors)
            for number, peer in enumerate(rule.get(peers, ())):
                _peer(peer, f"{path}.{peers}[{number}]", errors)
        if sum(_combinations(rule, peers) for rule in spec.get(field, ())) > MAX_COMBINATIONS:
            errors.forbidden(
                f"spec.{field}",
                f"more than {MAX_COMBINATIONS} combinations of peer and port: use endPort, or wider peers",
            )
    types = spec.get("policyTypes", ())
    if len(types) > len(_TYPES):
        errors.invalid("spec.policyTypes", types, "may not specify more than two policyTypes")
        return
    for index, kind in enumerate(types):
        if kind not in _TYPES:
            errors.unsupported(f"spec.policyTypes[{index}]", kind, _TYPES)


def _combinations(rule: JsonObject, peers: str) -> int:
    count = sum(1 + len((peer.get("ipBlock") or {}).get("except", ())) for peer in rule.get(peers, ()))
    return max(count, 1) * max(len(rule.get("ports", ())), 1)


def _port(port: JsonObject, path: str, errors: FieldErrors) -> None:
    if port.get("protocol") and port["protocol"] not in _PROTOCOLS:
        errors.unsupported(f"{path}.protocol", port["protocol"], _PROTOCOLS)
    number = port.get("port")
    end = port.get("endPort")
    if number is not None:
        errors.each(f"{path}.port", number, names.port(number))
    if end is None:
        return
    if number is None:
        errors.invalid(f"{path}.endPort", end, "may not be specified when `port` is not specified")
    elif isinstance(number, str):
        errors.invalid(f"{path}.endPort", end, "may not be specified when `port` is non-numeric")
    else:
        if end < number:
            errors.invalid(f"{path}.endPort", end, "must be greater than or equal to `port`")
        errors.each(f"{path}.endPort", end, names.port_number(end))


def _peer(peer: JsonObject, path: str, errors: FieldErrors) -> None:
    for field in ("podSelector", "namespaceSelector"):
        if field in peer:
            label_selector(peer[field], f"{path}.{field}", errors)
    block = peer.get("ipBlock")
    if block is not None:
        _block(block, f"{path}.ipBlock", errors)
        if len(peer) > 1:
            errors.forbidden(path, "may not specify both ipBlock and another peer")
    elif not peer:
        errors.required(path, "must specify a peer")


def _block(block: JsonObject, path: str, errors: FieldErrors) -> None:
    whole = block.get("cidr", "")
    if not whole:
        errors.required(f"{path}.cidr")
        return
    wrong = names.cidr(whole)
    errors.each(f"{path}.cidr", whole, wrong)
    for index, part in enumerate(block.get("except", ())):
        here = f"{path}.except[{index}]"
        bad = names.cidr(part)
        errors.each(here, part, bad)
        if not wrong and not bad and not _strictly_within(part, whole):
            errors.invalid(here, part, "must be a strict subset of `cidr`")


def _strictly_within(part: str, whole: str) -> bool:
    inner = ipaddress.ip_network(part, strict=False)
    outer = ipaddress.ip_network(whole, strict=False)
    if inner.version != outer.version or inner.prefixlen <= outer.prefixlen:
        return False
    return inner.network_address in outer
