"""Defines the priorities of the local APIServices, which order the groups and versions in discovery."""

from collections.abc import Mapping

from edgekube.api.resource import AnyResource

METRICS_API_SERVICE = "v1beta1.metrics.k8s.io"
Priority = tuple[int, int]
"""The groupPriorityMinimum and versionPriority of an APIService."""
PRIORITIES: Mapping[str, Priority] = {
    "v1.": (18000, 1),
    "v1.apiregistration.k8s.io": (18000, 15),
    "v1.apps": (17800, 15),
    "v1.events.k8s.io": (17750, 5),
    "v1.authentication.k8s.io": (17700, 15),
    "v1.authorization.k8s.io": (17600, 15),
    "v1.autoscaling": (17500, 15),
    "v2.autoscaling": (17500, 30),
    "v1.batch": (17400, 15),
    "v1.certificates.k8s.io": (17300, 15),
    "v1.networking.k8s.io": (17200, 15),
    "v1.policy": (17100, 15),
    "v1.rbac.authorization.k8s.io": (17000, 15),
    "v1.storage.k8s.io": (16800, 15),
    "v1.apiextensions.k8s.io": (16700, 15),
    "v1.admissionregistration.k8s.io": (16700, 15),
    "v1.scheduling.k8s.io": (16600, 15),
    "v1.coordination.k8s.io": (16500, 15),
    "v1.node.k8s.io": (16300, 15),
    "v1.resource.k8s.io": (16200, 21),
    "v1.discovery.k8s.io": (16200, 15),
    "v1.flowcontrol.apiserver.k8s.io": (16100, 21),
    "v1.storagemigration.k8s.io": (15800, 15),
    METRICS_API_SERVICE: (100, 100),
}
BUILT_IN_PRIORITY = (15000, 15)
CUSTOM_PRIORITY = (1000, 100)


def name_of(group: str, version: str) -> str:
    """Return the name of a group version's APIService."""
    return f"{version}.{group}"


def default_priority(resource: AnyResource) -> Priority:
    """Return the priority with which a resource's group version is registered."""
    fallback = BUILT_IN_PRIORITY if resource.custom is None else CUSTOM_PRIORITY
    return PRIORITIES.get(name_of(resource.group, resource.version), fallback)
