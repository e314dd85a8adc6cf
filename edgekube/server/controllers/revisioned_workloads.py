"""The first steps of a reconcile, which the controllers of DaemonSets and StatefulSets share."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Generic, NamedTuple, TypeVar

from edgekube.api.edge.pod_rollouts import labeled_revision
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.informer import Informer
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import owner_keys
from edgekube.server.controllers.controller_revisions import (
    ControllerRevisions,
    RevisionedWorkload,
    RevisionHistory,
    RevisionTemplates,
)
from edgekube.server.controllers.pod_creation import PodControl
from edgekube.server.controllers.rollouts.contents.keeper import Prepared
from edgekube.server.controllers.rollouts.contents.revisions import history_of
from edgekube.server.controllers.rollouts.reconciler import Directions, RolloutReconciler, earliest
from edgekube.server.controllers.rollouts.workload import Workload

W = TypeVar("W", bound=RevisionedWorkload)


class Postponed(NamedTuple):
    """The result for a workload that is being deleted, or whose first revision must wait."""

    requeue_after: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Advanced(Generic[W]):
    """A workload whose revisions and rollout are up to date."""

    prepared: Prepared[W]
    pods: Sequence[core_v1.Pod]
    history: RevisionHistory
    templates: RevisionTemplates
    collisions: int
    directions: Directions
    workload: Workload | None
    """The workload as its rollout has seen it, or None if it is not being updated."""

    @property
    def requeue_after(self) -> float | None:
        """The seconds until the rollout or the configuration must be checked again."""
        return earliest(self.directions.requeue_after, self.prepared.requeue_after)

    def with_contents(self, pod: core_v1.Pod) -> core_v1.Pod:
        """Give a new pod the image digests and the configuration of its revision."""
        return self.prepared.pod(self.directions.pinned(pod))


class RevisionedWorkloads(Generic[W]):
    """Maintains the ControllerRevisions and the rollouts of one kind of workload."""

    def __init__(self, context: ControllerContext, owners: Informer[W], *, pods: PodControl[W]) -> None:
        self._kind = owners.resource.kind
        self._pods = pods
        self._revisions = ControllerRevisions(context)
        self.rollouts = RolloutReconciler(context, self._kind)
        self._writer = ObjectWriter(context.client, owners)

    def watch(self, controller: Controller[Key]) -> None:
        """Reconcile a workload when one of its revisions or its rollout changes."""
        controller.watch(self._revisions.reader, lambda revision: owner_keys(revision, self._kind))
        self.rollouts.watch(controller)

    async def advance(
        self, owner: W, pods: Sequence[core_v1.Pod], *, describe: Callable[..., Workload]
    ) -> Advanced[W] | Postponed:
        """Record a workload's template as a revision, and take the next steps of its rollout.

        Args:
            describe: Takes the workload, its pods and the keyword `templates`.
        """
        if owner.metadata.deletion_timestamp:
            return Postponed(None)
        known = await self._revisions.claim(owner, self._writer)
        prepared = await self.rollouts.prepare(owner, lambda: history_of(known, pods))
        if prepared.is_held and not known:
            return Postponed(prepared.requeue_after)
        owner = prepared.owner
        if prepared.contents:
            pods = self._pods.by_owner.of(owner.metadata.uid)
        previous_collisions = (owner.status.collision_count or 0) if owner.status else 0
        history, collisions = await self._revisions.sync(owner, previous_collisions, known=known)
        templates = RevisionTemplates(history)
        directions = Directions()
        workload = None
        if self.rollouts.concerns(owner, is_outdated=has_outdated_pod(pods, templates)):
            workload = prepared.describe(describe(owner, pods, templates=templates))
            directions = await self.rollouts.reconcile(workload)
            pods = self._pods.by_owner.of(owner.metadata.uid)
        return Advanced(
            prepared=prepared,
            pods=pods,
            history=history,
            templates=templates,
            collisions=collisions,
            directions=directions,
            workload=workload,
        )

    async def truncate(self, advanced: Advanced[W], live: set[str]) -> None:
        """Delete old ControllerRevisions, except those named in `live` and those that the rollout needs."""
        in_use = live | advanced.templates.names(advanced.directions.revisions_in_use())
        await self._revisions.truncate(advanced.prepared.owner, advanced.history, in_use)


def has_outdated_pod(pods: Sequence[core_v1.Pod], templates: RevisionTemplates) -> bool:
    """Return whether any pod has another revision than the workload's current one."""
    return any(labeled_revision(pod) != templates.current for pod in pods)
