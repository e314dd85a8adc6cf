"""Identifies large updates by controllers that need not be written to disk immediately.

Examples are EndpointSlices and the status of Deployments. Controllers compute them from many pods, and can
compute them again after a crash. If a Service has 1,000 pods and 100 of them are replaced per minute, such
updates make up 90% of all bytes written.
"""

from collections.abc import Callable, Mapping

from edgekube.apiserver.base.user import CONTROLLER_MANAGER
from edgekube.lib.json_types import JsonObject

MIN_PODS_TO_DEFER = 50


def _addresses(endpoints: JsonObject) -> int:
    return sum(len(subset.get("addresses") or ()) for subset in endpoints.get("subsets") or ())


def _replicas(owner: JsonObject) -> int:
    return (owner.get("status") or {}).get("replicas") or 0


POD_COUNTERS: Mapping[tuple[str, str], Callable[[JsonObject], int]] = {
    ("endpointslices.discovery.k8s.io", ""): lambda item: len(item.get("endpoints") or ()),
    ("endpoints", ""): _addresses,
    ("replicasets.apps", "status"): _replicas,
    ("deployments.apps", "status"): _replicas,
}
"""Functions that count the pods that an object describes, by resource and subresource."""


def may_be_deferred(user: str, target: tuple[str, str], *, new: JsonObject) -> bool:
    """Return True if a controller's update need not be written to disk immediately.

    This applies to data that is computed from many pods, such as the status of a large Deployment.

    Args:
        user: The name of the user that makes the update.
        target: The group resource and the subresource, such as ("deployments.apps", "status").
        new: The updated object.
    """
    return (
        user == CONTROLLER_MANAGER
        and target in POD_COUNTERS
        and POD_COUNTERS[target](new) >= MIN_PODS_TO_DEFER
    )
