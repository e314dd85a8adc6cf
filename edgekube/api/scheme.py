"""The scheme, a registry of all API resources that can be searched by path and by kind.

To add a built-in kind, add a `Resource` to its module in `edgekube.api.kinds`.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager

from edgekube.api.kinds import (
    admissionregistration_v1,
    apiextensions_v1,
    apiregistration_v1,
    apps_v1,
    autoscaling_v1,
    autoscaling_v2,
    batch_v1,
    certificates_v1,
    coordination_v1,
    core_v1,
    discovery_v1,
    edgekube_rollouts_v1,
    edgekube_v1,
    events_v1,
    flowcontrol_v1,
    metrics_v1beta1,
    networking_v1,
    node_v1,
    policy_v1,
    rbac_v1,
    resource_v1,
    scheduling_v1,
    storage_v1,
    storagemigration_v1,
)
from edgekube.api.resource import AnyResource

BUILT_IN: tuple[AnyResource, ...] = (
    *core_v1.RESOURCES,
    *apps_v1.RESOURCES,
    *batch_v1.RESOURCES,
    *autoscaling_v2.RESOURCES,
    *autoscaling_v1.RESOURCES,
    *policy_v1.RESOURCES,
    *networking_v1.RESOURCES,
    *discovery_v1.RESOURCES,
    *events_v1.RESOURCES,
    *coordination_v1.RESOURCES,
    *rbac_v1.RESOURCES,
    *certificates_v1.RESOURCES,
    *storage_v1.RESOURCES,
    *scheduling_v1.RESOURCES,
    *node_v1.RESOURCES,
    *resource_v1.RESOURCES,
    *admissionregistration_v1.RESOURCES,
    *apiextensions_v1.RESOURCES,
    *apiregistration_v1.RESOURCES,
    *flowcontrol_v1.RESOURCES,
    *storagemigration_v1.RESOURCES,
    *metrics_v1beta1.RESOURCES,
    *edgekube_v1.RESOURCES,
    *edgekube_rollouts_v1.RESOURCES,
)

ALTERNATE_VERSIONS: Mapping[AnyResource, AnyResource] = {
    events_v1.EVENTS: core_v1.EVENTS,
    autoscaling_v1.HORIZONTAL_POD_AUTOSCALERS: autoscaling_v2.HORIZONTAL_POD_AUTOSCALERS,
}
"""Maps each resource that is only another view of stored objects to the resource that stores them."""


def version_order(version: str) -> tuple[int, int, int, str]:
    """Return the sort key that puts the API version first that Kubernetes prefers.

    For example, the order is v10, v2, v1, v2beta1, v1alpha3, and then all other names alphabetically.
    """
    stages = (None, "beta", "alpha")
    match = re.fullmatch(r"v([0-9]+)(?:(alpha|beta)([0-9]+))?", version)
    if match is None:
        return len(stages), 0, 0, version
    major, stage, minor = match.groups()
    return stages.index(stage), -int(major), -int(minor or 0), version


class Scheme:
    """A registry of API resources. The API server adds custom resources at run time with `replace`."""

    def __init__(self, resources: Iterable[AnyResource] = BUILT_IN) -> None:
        self._by_path: dict[tuple[str, str, str], AnyResource] = {}
        self._by_kind: dict[tuple[str, str, str], AnyResource] = {}
        self._ordered: tuple[AnyResource, ...] | None = None
        self.generation = 0
        """The number of changes so far.

        Callers use it to invalidate data that they derive from the scheme.
        """
        self._listeners: list[Callable[[], None]] = []
        for resource in resources:
            self.replace(resource)

    def __iter__(self) -> Iterator[AnyResource]:
        """Iterate over the built-in resources, and then over the custom resources.

        The preferred version of a resource comes first. The order does not depend on when the custom
        resources were added.
        """
        if self._ordered is None:
            built_in = [each for each in self._by_path.values() if each.custom is None]
            custom = [each for each in self._by_path.values() if each.custom is not None]
            custom.sort(key=lambda each: (each.group, version_order(each.version), each.plural))
            self._ordered = (*built_in, *custom)
        return iter(self._ordered)

    @contextmanager
    def listening(self, listener: Callable[[], None]) -> Iterator[None]:
        """Call `listener` after every change to this registry, until the block ends."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    def replace(self, resource: AnyResource) -> None:
        """Add a resource, replacing any existing resource that has the same path."""
        self._by_path[resource.group, resource.version, resource.plural] = resource
        self._by_kind[resource.group, resource.version, resource.kind] = resource
        self._changed()

    def remove(self, resource: AnyResource) -> None:
        """Remove a resource from this registry of API resources."""
        self._by_path.pop((resource.group, resource.version, resource.plural), None)
        self._by_kind.pop((resource.group, resource.version, resource.kind), None)
        self._changed()

    def _changed(self) -> None:
        self._ordered = None
        self.generation += 1
        for listener in self._listeners:
            listener()

    def by_path(self, group: str, version: str, plural: str) -> AnyResource | None:
        """Return the resource served at `/apis/<group>/<version>/<plural>`, or None if there is none.

        Args:
            group: The API group, such as "apps", or "" for the core group.
            plural: The plural resource name, such as "deployments".
        """
        return self._by_path.get((group, version, plural))

    def by_kind(self, api_version: str, kind: str) -> AnyResource | None:
        """Return the resource for an `apiVersion` and `kind`, or None if there is none."""
        group, _, version = api_version.rpartition("/")
        return self._by_kind.get((group, version, kind))
