"""Table printers for Ingresses, IngressClasses, NetworkPolicies, ServiceCIDRs and IPAddresses."""

from datetime import datetime
from typing import Any

from edgekube.apiserver.printers.base import (
    AGE,
    NONE,
    Printer,
    age,
    columns,
    label_selector,
    name,
    spec,
    status,
)
from edgekube.lib.json_types import JsonObject

_MAX_HOSTS_SHOWN = 3


def _hosts(rules: list[JsonObject]) -> str:
    found = [rule["host"] for rule in rules if rule.get("host")]
    if not found:
        return "*"
    shown = ",".join(found[:_MAX_HOSTS_SHOWN])
    return f"{shown} + {len(found) - _MAX_HOSTS_SHOWN} more..." if len(found) > _MAX_HOSTS_SHOWN else shown


def ingress_cells(ingress: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for an Ingress."""
    ingress_spec = spec(ingress)
    entries = (status(ingress).get("loadBalancer") or {}).get("ingress") or ()
    address = ",".join(entry.get("ip") or entry.get("hostname", "") for entry in entries)
    class_name = ingress_spec.get("ingressClassName") or (ingress["metadata"].get("annotations") or {}).get(
        "kubernetes.io/ingress.class", NONE
    )
    ports = "80, 443" if ingress_spec.get("tls") else "80"
    return [
        name(ingress),
        class_name,
        _hosts(ingress_spec.get("rules") or []),
        address,
        ports,
        age(ingress, now),
    ]


def class_cells(ingress_class: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for an IngressClass."""
    parameters = spec(ingress_class).get("parameters")
    parameters_text = NONE
    if parameters:
        group = parameters.get("apiGroup")
        parameters_text = f"{parameters['kind']}{f'.{group}' if group else ''}/{parameters['name']}"
    return [
        name(ingress_class),
        spec(ingress_class).get("controller", ""),
        parameters_text,
        age(ingress_class, now),
    ]


def policy_cells(policy: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a NetworkPolicy."""
    return [name(policy), label_selector(spec(policy).get("podSelector")), age(policy, now)]


def cidr_cells(cidr: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a ServiceCIDR."""
    return [name(cidr), ",".join(spec(cidr).get("cidrs") or ()), age(cidr, now)]


def address_cells(address: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for an IPAddress."""
    parent = spec(address).get("parentRef") or {}
    parts = (parent.get("group"), parent.get("resource"), parent.get("namespace"), parent.get("name"))
    return [name(address), "/".join(part for part in parts if part), age(address, now)]


PRINTERS = {
    "ingresses.networking.k8s.io": Printer(columns("Class", "Hosts", "Address", "Ports", AGE), ingress_cells),
    "ingressclasses.networking.k8s.io": Printer(columns("Controller", "Parameters", AGE), class_cells),
    "networkpolicies.networking.k8s.io": Printer(columns("Pod-Selector", AGE), policy_cells),
    "servicecidrs.networking.k8s.io": Printer(columns("CIDRs", AGE), cidr_cells),
    "ipaddresses.networking.k8s.io": Printer(columns("ParentRef", AGE), address_cells),
}
