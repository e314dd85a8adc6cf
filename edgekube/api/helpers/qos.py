"""Quality of service class of a Pod."""

from typing import Any

from edgekube.api.quantity import parse


def qos_class(spec: dict[str, Any]) -> str:
    """Return Guaranteed, Burstable or BestEffort (pkg/apis/core/helper/qos; KEP-753 counts init containers)."""
    guaranteed = True
    any_set = False
    # Resources of the pod itself decide alone (KEP-2837).
    own = any(spec.get("resources", {}).values())
    for holder in (spec,) if own else (*spec.get("containers", ()), *spec.get("initContainers", ())):
        resources = holder.get("resources") or {}
        requests = resources.get("requests") or {}
        limits = resources.get("limits") or {}
        for name in ("cpu", "memory"):
            limit = parse(limits[name]) if name in limits else 0
            request = parse(requests[name]) if name in requests else limit
            any_set = any_set or request > 0 or limit > 0
            guaranteed = guaranteed and limit > 0 and request == limit
    if not any_set:
        return "BestEffort"
    return "Guaranteed" if guaranteed else "Burstable"
