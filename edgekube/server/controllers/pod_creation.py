"""Claims, creates and deletes the pods of workloads, and limits how many are created at once.

Any user can set `replicas`, `parallelism` or `completions` as high as 2,147,483,647. Limiting pod creation
keeps one workload from using up the control plane's memory and CPU time.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Generic, TypeVar

from edgekube.api.errors import AlreadyExists, Conflict, StatusError, is_namespace_terminating
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.resource import Key, Object, key_of
from edgekube.api.types import core_v1
from edgekube.api.types.meta_v1 import LabelSelector
from edgekube.client.control.events import InvolvedObject
from edgekube.client.control.index import Index, namespace_of
from edgekube.client.control.informer import Informer
from edgekube.client.control.object_cache import Lister
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.tasks import TaskGroup
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import (
    claim_objects,
    is_outside_replica_sets,
    owner_or_adopter_keys,
    owner_or_namespace,
)
from edgekube.server.controllers.pods import is_active

T = TypeVar("T")
W = TypeVar("W", bound=Object)

BURST = 500
"""The maximum number of pods that one reconcile creates or deletes (`burstReplicas` in Kubernetes).

It is also the maximum number of unscheduled pods per workload.
"""


class PodControl(Generic[W]):
    """The steps that the controllers of all workloads with their own pods share."""

    def __init__(self, context: ControllerContext, owners: Informer[W]) -> None:
        self.writer = ObjectWriter(context.client, context.informers.of(PODS))
        self.by_owner = context.informers.index(PODS, owner_or_namespace)
        self.owners_by_namespace = Index(owners, namespace_of)
        self._owners = owners
        self._owner_writer = ObjectWriter(context.client, owners)
        self._informers = context.informers
        self._events = context.events.recorder(f"{owners.resource.kind.lower()}-controller")

    def watch(self, controller: Controller[Key], selector_of: Callable[[W], LabelSelector | None]) -> None:
        """Reconcile a workload when it changes, or when a pod that it owns or could adopt changes."""
        kind = self._owners.resource.kind
        pods = (
            self._informers.of(PODS)
            if kind == "ReplicaSet"
            else self._informers.subset(PODS, is_outside_replica_sets)
        )
        keys = partial(
            owner_or_adopter_keys, kind=kind, by_namespace=self.owners_by_namespace, selector_of=selector_of
        )
        controller.watch(self._owners, lambda owner: [key_of(owner)])
        controller.watch(pods, keys, size=self._count)

    async def claim(
        self, owner: InvolvedObject, selector: LabelSelector, **options: Any
    ) -> Sequence[core_v1.Pod]:
        """Adopt and release pods, and return the workload's pods. See `claim_objects` for the options."""
        return await claim_objects(
            owner, selector, self.by_owner, owners=self._owner_writer, objects=self.writer, **options
        )

    async def create(self, owner: InvolvedObject, pod: core_v1.Pod) -> None:
        """Create a pod, and record an event for its workload."""
        pod = await self.writer.create(pod)
        self._events.normal(owner, "SuccessfulCreate", f"Created pod: {pod.metadata.name}")

    async def delete(self, owner: InvolvedObject, pod: core_v1.Pod) -> None:
        """Delete a pod if it still exists, and record an event for its workload."""
        if await self.writer.delete(pod):
            self._events.normal(owner, "SuccessfulDelete", f"Deleted pod: {pod.metadata.name}")

    def _count(self, key: Key) -> int:
        owner = self._owners.get(key)
        return self.by_owner.count(owner.metadata.uid) if owner is not None else 0


def creatable_pod_count(missing: int, pods: Iterable[core_v1.Pod]) -> int:
    """Return how many of a workload's `missing` pods can be created now, given its existing `pods`."""
    unscheduled = sum(is_active(pod) for pod in pods if not pod.spec.node_name) if missing > 0 else 0
    return max(0, min(missing, BURST - unscheduled))


async def create_in_batches(
    items: Sequence[T],
    create: Callable[[T], Coroutine[Any, Any, None]],
    *,
    owner: Object,
    owners: Lister[Object],
) -> None:
    """Create objects in concurrent batches of 1, 2, 4, 8 and so on (`slowStartBatch` in Kubernetes).

    A template that the API server rejects therefore costs only one request. Creation stops early if the owner
    is deleted, because nodes would start the remaining pods only to stop them again.

    Args:
        items: One item for each object to create.
        create: Creates the object for one item.
        owner: The workload that the objects belong to.
        owners: The cache that is checked before each batch to see whether the owner still exists.

    Raises:
        ExceptionGroup: `create` raised an exception for at least one item of a batch.
    """
    start = 0
    size = 1
    while start < len(items) and _is_alive(owner, owners):
        async with TaskGroup() as group:
            for item in items[start : start + size]:
                group.create_task(create(item))
        start = start + size
        size = size * 2


def _is_alive(owner: Object, owners: Lister[Object]) -> bool:
    current = owners.get(key_of(owner))
    return (
        current is not None
        and current.metadata.uid == owner.metadata.uid
        and not current.metadata.deletion_timestamp
    )


@asynccontextmanager
async def reporting_refusal(report: Callable[[StatusError], Awaitable[object]]) -> AsyncIterator[None]:
    """Call `report` if the API server rejects a request in the block, and re-raise the error.

    A quota or a webhook can reject an object that a workload creates. `AlreadyExists`, `Conflict` and the
    deletion of the namespace are re-raised without being reported.
    """
    try:
        yield
    except (AlreadyExists, Conflict):
        raise
    except StatusError as error:
        if not is_namespace_terminating(error):
            await report(error)
        raise
