"""Computes the quality of service (QoS) class of a pod."""

from typing import Any

from edgekube.api.quantity import parse


def qos_class(spec: dict[str, Any]) -> str:
    """Return the QoS class of a pod spec: Guaranteed, Burstable or BestEffort.

    The rules follow pkg/apis/core/helper/qos in Kubernetes. Init containers count too (KEP-753).
    """
    guaranteed = True
    any_set = False
    # If the pod has pod-level resources, only these determine the class (KEP-2837).
    has_pod_resources = any(spec.get("resources", {}).values())
    for holder in (
        (spec,) if has_pod_resources else (*spec.get("containers", ()), *spec.get("initContainers", ()))
    ):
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
