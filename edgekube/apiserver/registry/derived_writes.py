"""
Updates that may wait for the disk: what controllers derive from many pods, and derive again after a crash.

With 100 pods a minute replaced behind a Service of 1,000, they are nine tenths of all bytes written.
"""

from collections.abc import Callable, Mapping

from edgekube.lib.json_types import JsonObject

CONTROLLER_MANAGER = "system:kube-controller-manager"
MANY_PODS = 50


def _addresses(endpoints: JsonObject) -> int:
    return sum(len(subset.get("addresses") or ()) for subset in endpoints.get("subsets") or ())


def _replicas(owner: JsonObject) -> int:
    return (owner.get("status") or {}).get("replicas") or 0


PODS_BEHIND: Mapping[tuple[str, str], Callable[[JsonObject], int]] = {
    ("endpointslices.discovery.k8s.io", ""): lambda piece: len(piece.get("endpoints") or ()),
    ("endpoints", ""): _addresses,
    ("replicasets.apps", "status"): _replicas,
    ("deployments.apps", "status"): _replicas,
}
"""By resource and subresource."""


def may_be_deferred(user: str, target: tuple[str, str], *, new: JsonObject) -> bool:
    """Tell whether an update of a resource and subresource is one of these."""
    return user == CONTROLLER_MANAGER and target in PODS_BEHIND and PODS_BEHIND[target](new) >= MANY_PODS
