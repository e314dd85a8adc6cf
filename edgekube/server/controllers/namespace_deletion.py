"""Deletes all objects in a terminating namespace and then removes the namespace's finalizer.

Pods are deleted before all other objects (KEP-5080).
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

import msgspec

from edgekube.api.edge.quarantine import quarantined_error
from edgekube.api.errors import Conflict, MethodNotAllowed, NotFound, StatusError
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.apiextensions_v1 import CUSTOM_RESOURCE_DEFINITIONS
from edgekube.api.resource import AnyResource, Key, Resource, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client
from edgekube.lib.clock import format_time
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.job.pods import TRACKING_FINALIZER
from edgekube.server.controllers.partial_object import PartialObject
from edgekube.server.controllers.saved_namespaces import save_namespace

log = logging.getLogger(__name__)

FINALIZER = "kubernetes"
START_DELAY_SECONDS = 5.0
"""The delay before the content is deleted, as in the namespace controller of Kubernetes.

It lets requests that were admitted before the deletion finish. It also lets `kubectl delete -f` delete the
objects that follow a Namespace in a file, because kubectl fails if an object is already gone.
"""
RETRY_SECONDS = 1.0
"""The delay before the next attempt while the namespace still contains objects."""
PROMPT_ATTEMPTS = 60
SLOW_RETRY_SECONDS = 15.0
"""The delay after PROMPT_ATTEMPTS attempts. By then, the cause is usually a stuck finalizer."""
PAGE_SIZE = 500


@dataclass(slots=True)
class RemainingContent:
    """The objects left in a namespace, counted by resource and by finalizer, and any deletion errors."""

    objects: Counter[str] = field(default_factory=Counter)
    finalizers: Counter[str] = field(default_factory=Counter)
    errors: list[str] = field(default_factory=list)
    pods_first: bool = False
    """Whether a pod remains that must be deleted before the other objects."""


def must_be_deleted_first(pod: PartialObject) -> bool:
    """Return whether this pod must be gone before the other objects in its namespace are deleted.

    This is normally true, because the pod may need those objects, and so may a controller that has a
    finalizer on the pod.

    The exception is a stopped pod that has only the Job tracking finalizer. That finalizer might not be
    removed until the Job itself is deleted.
    """
    meta = pod.metadata
    has_stopped = bool(meta.deletion_timestamp) and not meta.deletion_grace_period_seconds
    return not has_stopped or set(meta.finalizers) != {TRACKING_FINALIZER}


def conditions(
    old: Sequence[core_v1.NamespaceCondition], remaining: RemainingContent, now: float
) -> tuple[core_v1.NamespaceCondition, ...]:
    """Return the namespace conditions that explain what is blocking its deletion.

    Args:
        old: The current conditions. Unchanged ones keep their transition time.
        remaining: What is left in the namespace.
        now: The current time in Unix seconds.
    """
    known = {condition.type: condition for condition in old}
    for kind, status, reason, message in _deletion_conditions(remaining):
        before = known.get(kind)
        if before and (before.status, before.reason, before.message) == (status, reason, message):
            continue
        known[kind] = core_v1.NamespaceCondition(
            type=kind, status=status, reason=reason, message=message, last_transition_time=format_time(now)
        )
    return tuple(known.values())


def _deletion_conditions(remaining: RemainingContent) -> Iterator[tuple[str, str, str, str]]:
    """Yield the type, status, reason and message of each condition of a terminating namespace."""
    content = ", ".join(
        f"{name} has {count} resource instances" for name, count in sorted(remaining.objects.items())
    )
    finalizers = ", ".join(
        f"{name} in {count} resource instances" for name, count in sorted(remaining.finalizers.items())
    )
    deleted_message = "All content successfully deleted, may be waiting on finalization"
    cases = (
        (
            "NamespaceDeletionContentFailure",
            "; ".join(remaining.errors),
            "ContentDeletionFailed",
            "ContentDeleted",
            deleted_message,
        ),
        (
            "NamespaceContentRemaining",
            content and f"Some resources are remaining: {content}",
            "SomeResourcesRemain",
            "ContentRemoved",
            "All content successfully removed",
        ),
        (
            "NamespaceFinalizersRemaining",
            finalizers and f"Some content in the namespace has finalizers remaining: {finalizers}",
            "SomeFinalizersRemain",
            "ContentHasNoFinalizers",
            "All content-preserving finalizers finished",
        ),
    )
    for kind, problem, problem_reason, ok_reason, ok_message in cases:
        yield (kind, "True", problem_reason, problem) if problem else (kind, "False", ok_reason, ok_message)


class NamespaceReconciler:
    """Deletes the content of terminating namespaces and finalizes them."""

    def __init__(self, context: ControllerContext) -> None:
        self.namespaces = context.informers.of(core.NAMESPACES)
        self._writer = ObjectWriter(context.client, self.namespaces)
        self._client: Client = context.client
        self._scheme = context.options.scheme
        self._clock = context.clock
        self._attempts: Counter[Key] = Counter()
        self._start_times: dict[Key, float] = {}
        """When the deletion of each namespace's content may start, on the monotonic clock."""

    async def reconcile(self, key: Key) -> float | None:
        """Delete the content of one terminating namespace."""
        namespace = self.namespaces.get(key)
        if (
            namespace is None
            or not namespace.metadata.deletion_timestamp
            or FINALIZER not in namespace.spec.finalizers
        ):
            self._attempts.pop(key, None)
            self._start_times.pop(key, None)
            return None
        if not namespace.status.conditions:
            await self._save(namespace)
        now = asyncio.get_running_loop().time()
        if (delay := self._start_times.setdefault(key, now + START_DELAY_SECONDS) - now) > 0:
            return delay
        remaining = await self._delete_all_content(key.name)
        # The objects of a quarantined definition cannot be listed, but must not outlive their namespace.
        # The selector matches no definition, because only the quarantined ones are of interest.
        definitions = await self._client.list(CUSTOM_RESOURCE_DEFINITIONS, fields="metadata.name=-")
        remaining.errors += [
            str(quarantined_error(CUSTOM_RESOURCE_DEFINITIONS, each))
            for each in sorted(definitions.quarantined)
        ]
        if not remaining.objects and not remaining.errors:
            rest = tuple(name for name in namespace.spec.finalizers if name != FINALIZER)
            spec = core_v1.NamespaceSpec(finalizers=rest)
            await self._client.update(
                core.NAMESPACES, msgspec.structs.replace(namespace, spec=spec), subresource="finalize"
            )
            return None
        desired = conditions(namespace.status.conditions, remaining, self._clock())
        await self._writer.update_status(
            namespace, msgspec.structs.replace(namespace.status, conditions=desired)
        )
        self._attempts[key] += 1
        return RETRY_SECONDS if self._attempts[key] < PROMPT_ATTEMPTS else SLOW_RETRY_SECONDS

    async def _save(self, namespace: core_v1.Namespace) -> None:
        """Save the objects for a restore. A failure must not prevent a deletion, which may free the disk."""
        try:
            await save_namespace(self._client, namespace, scheme=self._scheme)
        except StatusError as error:
            name = namespace.metadata.name
            log.warning("cannot save the namespace %s, so a restore needs a snapshot: %s", name, error)

    async def _delete_all_content(self, namespace: str) -> RemainingContent:
        remaining = RemainingContent()
        # Deleting an object again through an older version would remove fields that its finalizers may need.
        preferred: dict[str, AnyResource] = {}
        for resource in self._scheme:
            if resource.namespaced and {"list", "delete"} <= set(resource.verbs):
                preferred.setdefault(resource.group_resource, resource)
        for resource in sorted(preferred.values(), key=lambda each: each.group_resource != "pods"):
            try:
                await self._delete_resource(resource, namespace, remaining)
            except (NotFound, MethodNotAllowed):
                continue
            except StatusError as error:
                remaining.errors.append(f"{resource.group_resource}: {error}")
            if remaining.pods_first:
                break
        return remaining

    async def _delete_resource(
        self, resource: AnyResource, namespace: str, remaining: RemainingContent
    ) -> None:
        partial: Resource[PartialObject] = replace(resource, type=PartialObject)
        page = await self._client.list(partial, namespace=namespace, limit=PAGE_SIZE)
        if not page.items and not page.quarantined:
            return
        if "deletecollection" in resource.verbs:
            await self._client.delete_collection(resource, namespace=namespace, propagation="Background")
        else:
            for item in page.items:
                try:
                    await self._client.delete(
                        partial, key_of(item), uid=item.metadata.uid, propagation="Background"
                    )
                except (NotFound, Conflict):
                    continue
        rest = (await self._client.list(partial, namespace=namespace, limit=PAGE_SIZE)).items
        if rest:
            remaining.objects[resource.group_resource] += len(rest)
        if resource.group_resource == "pods":
            remaining.pods_first = any(map(must_be_deleted_first, rest))
        for item in rest:
            remaining.finalizers.update(item.metadata.finalizers)


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that deletes the content of terminating namespaces."""
    reconciler = NamespaceReconciler(context)
    controller = Controller("namespace", reconciler, workers=2)
    controller.watch(reconciler.namespaces, lambda namespace: [key_of(namespace)])
    return controller
