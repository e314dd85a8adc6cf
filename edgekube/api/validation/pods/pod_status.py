"""Validates the status of Pods (ValidatePodStatusUpdate).

The pod IP addresses are the most important fields, because every node builds its network rules from them.
"""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject

_KUBELET_CONDITIONS = frozenset(
    {"PodScheduled", "PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready"}
)
_ONE_OF_EACH = "may specify no more than one IP for each IP family"


def pod_status(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Validate a write to the status of a Pod. IP addresses are parsed only if they changed.

    Args:
        tree: The whole Pod after the write.
        old: The stored Pod.
    """
    status = tree.get("status") or {}
    before = old.get("status") or {}
    errors.at_least(status, "observedGeneration", "status")
    if "nominatedNodeName" in status:
        errors.well_formed(status, "status", nominatedNodeName=names.subdomain)
    for index, condition in enumerate(status.get("conditions", ())):
        if (kind := condition["type"]) not in _KUBELET_CONDITIONS:
            errors.each(f"status.conditions[{index}].Type", kind, names.qualified(kind))
    if any(status.get(name) != before.get(name) for name in ("podIP", "podIPs", "hostIP", "hostIPs")):
        _addresses(status, errors)


def _addresses(status: JsonObject, errors: FieldErrors) -> None:
    for primary_field, list_field in (("podIP", "podIPs"), ("hostIP", "hostIPs")):
        if text := status.get(primary_field):
            errors.each(f"status.{primary_field}", text, names.ip_address(text))
        found = [item.get("ip", "") for item in status.get(list_field) or ()]
        for index, text in enumerate(found):
            errors.each(f"status.{list_field}[{index}]", text, names.ip_address(text))
        if len(found) > len({":" in text for text in found}):
            errors.invalid(f"status.{list_field}", found, _ONE_OF_EACH)
