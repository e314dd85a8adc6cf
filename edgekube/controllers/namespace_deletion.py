"""Namespace controller: deletes all content of a terminating namespace, pods first (KEP-5080), then finalizes it."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

import msgspec

from edgekube.api.errors import Conflict, MethodNotAllowed, NotFound, StatusError
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import AnyResource, Key, Resource, key_of
from edgekube.api.types import core_v1
from edgekube.client.typed import Client
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.job.pods import TRACKING_FINALIZER
from edgekube.controllers.partial_object import PartialObject
from edgekube.lib.clock import format_time

FINALIZER = "kubernetes"
RETRY_SECONDS = 1.0
"""Time until the next attempt while content remains."""
PAGE_SIZE = 500


@dataclass(slots=True)
class RemainingContent:
    """Objects left by resource and by finalizer, and errors."""

    objects: Counter[str] = field(default_factory=Counter)
    finalizers: Counter[str] = field(default_factory=Counter)
    errors: list[str] = field(default_factory=list)
    pods_first: bool = False
    """Whether a pod is left that must go before the other objects."""


def goes_first(pod: PartialObject) -> bool:
    """
    Tell whether the rest of the namespace waits for this pod: it, or who holds its finalizer, may need other objects.

    The exception is a stopped pod that only its Job holds: the Job may let go of it only when it is deleted itself.
    """
    meta = pod.metadata
    has_stopped = bool(meta.deletion_timestamp) and not meta.deletion_grace_period_seconds
    return not has_stopped or set(meta.finalizers) != {TRACKING_FINALIZER}


def conditions(
    old: Sequence[core_v1.NamespaceCondition], remaining: RemainingContent, now: float
) -> tuple[core_v1.NamespaceCondition, ...]:
    """Return the conditions that say what blocks the deletion."""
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
    """Yield type, status, reason and message of each condition."""
    content = ", ".join(
        f"{name} has {count} resource instances" for name, count in sorted(remaining.objects.items())
    )
    holds = ", ".join(
        f"{name} in {count} resource instances" for name, count in sorted(remaining.finalizers.items())
    )
    good = "All content successfully deleted, may be waiting on finalization"
    rows = (
        (
            "NamespaceDeletionContentFailure",
            "; ".join(remaining.errors),
            "ContentDeletionFailed",
            "ContentDeleted",
            good,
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
            holds and f"Some content in the namespace has finalizers remaining: {holds}",
            "SomeFinalizersRemain",
            "ContentHasNoFinalizers",
            "All content-preserving finalizers finished",
        ),
    )
    for kind, trouble, bad_reason, good_reason, fine in rows:
        yield (kind, "True", bad_reason, trouble) if trouble else (kind, "False", good_reason, fine)


class NamespaceReconciler:
    """Deletes the content of terminating namespaces and finalizes them."""

    def __init__(self, context: ControllerContext) -> None:
        self.namespaces = context.informers.of(core.NAMESPACES)
        self._writer = ObjectWriter(context.client, self.namespaces)
        self._client: Client = context.client
        self._scheme = context.options.scheme
        self._clock = context.clock

    async def reconcile(self, key: Key) -> float | None:
        """Delete the content of one terminating namespace."""
        found = self.namespaces.get(key)
        if found is None or not found.metadata.deletion_timestamp or FINALIZER not in found.spec.finalizers:
            return None
        remaining = await self._delete_all_content(key.name)
        if not remaining.objects and not remaining.errors:
            rest = tuple(name for name in found.spec.finalizers if name != FINALIZER)
            spec = core_v1.NamespaceSpec(finalizers=rest)
            await self._client.update(
                core.NAMESPACES, msgspec.structs.replace(found, spec=spec), subresource="finalize"
            )
            return None
        desired = conditions(found.status.conditions, remaining, self._clock())
        if desired != found.status.conditions:
            status = msgspec.structs.replace(found.status, conditions=desired)
            await self._writer.update(msgspec.structs.replace(found, status=status), subresource="status")
        return RETRY_SECONDS

    async def _delete_all_content(self, namespace: str) -> RemainingContent:
        remaining = RemainingContent()
        rows = [row for row in self._scheme if row.namespaced and {"list", "delete"} <= set(row.verbs)]
        rows.sort(key=lambda row: row.group_resource != "pods")
        for row in rows:
            try:
                await self._delete_resource(row, namespace, remaining)
            except (NotFound, MethodNotAllowed):
                continue
            except StatusError as error:
                remaining.errors.append(f"{row.group_resource}: {error}")
            if remaining.pods_first:
                break
        return remaining

    async def _delete_resource(self, row: AnyResource, namespace: str, remaining: RemainingContent) -> None:
        partial: Resource[PartialObject] = replace(row, type=PartialObject)
        page = await self._client.list(partial, namespace=namespace, limit=PAGE_SIZE)
        if not page.items:
            return
        if "deletecollection" in row.verbs:
            await self._client.delete_collection(row, namespace=namespace, propagation="Background")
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
            remaining.objects[row.group_resource] += len(rest)
        if row.group_resource == "pods":
            remaining.pods_first = any(map(goes_first, rest))
        for item in rest:
            remaining.finalizers.update(item.metadata.finalizers)


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = NamespaceReconciler(context)
    controller = Controller("namespace", logic, workers=2)
    controller.watch(logic.namespaces, lambda namespace: [key_of(namespace)])
    return controller
