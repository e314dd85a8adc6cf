"""Validation of Pods' status (ValidatePodStatusUpdate), above all the addresses that all nodes' rules are made of."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject

_KUBELETS = frozenset(
    {"PodScheduled", "PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready"}
)
_ONE_OF_EACH = "may specify no more than one IP for each IP family"


def pod_status(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check a write to a pod's status; what it leaves as it was costs a comparison."""
    status = tree.get("status") or {}
    before = old.get("status") or {}
    errors.at_least(status, "observedGeneration", "status")
    if "nominatedNodeName" in status:
        errors.well_formed(status, "status", nominatedNodeName=names.subdomain)
    for index, condition in enumerate(status.get("conditions", ())):
        if (kind := condition["type"]) not in _KUBELETS:
            errors.each(f"status.conditions[{index}].Type", kind, names.qualified(kind))
    if any(status.get(name) != before.get(name) for name in ("podIP", "podIPs", "hostIP", "hostIPs")):
        _addresses(status, errors)


def _addresses(status: JsonObject, errors: FieldErrors) -> None:
    for one, many in (("podIP", "podIPs"), ("hostIP", "hostIPs")):
        if text := status.get(one):
            errors.each(f"status.{one}", text, names.ip_address(text))
        found = [item.get("ip", "") for item in status.get(many) or ()]
        for index, text in enumerate(found):
            errors.each(f"status.{many}[{index}]", text, names.ip_address(text))
        if len(found) > len({":" in text for text in found}):
            errors.invalid(f"status.{many}", found, _ONE_OF_EACH)
