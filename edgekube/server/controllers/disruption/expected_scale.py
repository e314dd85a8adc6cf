"""Finds the desired replica count of the workloads that control a set of pods.

Built-in workloads are read from the caches. Other kinds are read through their scale subresource.
"""

import dataclasses
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from edgekube.api.errors import NotFound
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, Resource
from edgekube.api.types import autoscaling_v1, core_v1, meta_v1
from edgekube.client.control.informer import Informer
from edgekube.lib.errors import EdgekubeError
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import get_controller_of, is_controlled_by, owner_keys
from edgekube.server.controllers.pods import desired_replicas


class UnknownScale(EdgekubeError):
    """The desired replica count of a pod's controller cannot be determined."""


@dataclass(frozen=True, slots=True)
class ExpectedScale:
    """The total desired replicas of the pods' controllers, and the names of pods without a controller."""

    scale: int
    unmanaged: tuple[str, ...]


class ScaleFinder:
    """Looks up the desired replica counts of the workloads that control pods."""

    def __init__(self, context: ControllerContext) -> None:
        informers = context.informers
        self.replica_sets = informers.of(apps.REPLICA_SETS)
        self.deployments = informers.of(apps.DEPLOYMENTS)
        self._readers: Mapping[tuple[str, str], Informer[Any]] = {
            ("apps/v1", "StatefulSet"): informers.of(apps.STATEFUL_SETS),
            ("v1", "ReplicationController"): informers.of(core.REPLICATION_CONTROLLERS),
        }
        self.caches: tuple[Informer[Any], ...] = (
            self.replica_sets,
            self.deployments,
            *self._readers.values(),
        )
        self._client = context.client
        self._scheme = context.options.scheme

    async def expected_scale(self, pods: Iterable[core_v1.Pod]) -> ExpectedScale:
        """Return the total desired replica count of the workloads that control `pods`.

        Raises:
            UnknownScale: A controller does not exist or has no scale subresource.
        """
        scales: dict[str, int] = {}
        unmanaged = []
        for pod in pods:
            reference = get_controller_of(pod)
            if reference is None:
                unmanaged.append(pod.metadata.name)
            elif reference.uid not in scales:
                uid, scale = await self._scale(pod, reference)
                scales[uid] = scales[reference.uid] = scale
                if uid != reference.uid:
                    # Count a Deployment only once, however many ReplicaSets it has.
                    scales[reference.uid] = 0
        return ExpectedScale(sum(scales.values()), tuple(unmanaged))

    async def _scale(self, pod: core_v1.Pod, reference: meta_v1.OwnerReference) -> tuple[str, int]:
        """Return the UID and the desired replica count of the workload that manages a pod."""
        key = Key(pod.metadata.namespace, reference.name)
        if (reference.api_version, reference.kind) == ("apps/v1", "ReplicaSet"):
            found = self.replica_sets.get(key)
            if found is not None and found.metadata.uid == reference.uid:
                for deployment in map(self.deployments.get, owner_keys(found, "Deployment")):
                    if deployment is not None and is_controlled_by(found, deployment):
                        return deployment.metadata.uid, desired_replicas(deployment)
                return reference.uid, desired_replicas(found)
        reader = self._readers.get((reference.api_version, reference.kind))
        owner = reader.get(key) if reader is not None else None
        if owner is not None and owner.metadata.uid == reference.uid:
            return reference.uid, desired_replicas(owner)
        return reference.uid, await self._by_subresource(pod, reference)

    async def _by_subresource(self, pod: core_v1.Pod, reference: meta_v1.OwnerReference) -> int:
        resource = self._scheme.by_kind(reference.api_version, reference.kind)
        if resource is None:
            raise UnknownScale(f'found no controllers for pod "{pod.metadata.name}"')
        if "scale" not in resource.subresources:
            raise UnknownScale(f"{resource.group_resource} does not implement the scale subresource")
        scale: Resource[autoscaling_v1.Scale] = dataclasses.replace(resource, type=autoscaling_v1.Scale)
        try:
            found = await self._client.get(
                scale, Key(pod.metadata.namespace, reference.name), subresource="scale"
            )
        except NotFound as error:
            raise UnknownScale(f'found no controllers for pod "{pod.metadata.name}"') from error
        return found.spec.replicas or 0
