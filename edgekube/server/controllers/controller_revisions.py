"""Records the pod template history of StatefulSets and DaemonSets in ControllerRevisions.

Each revision holds a strategic merge patch that restores one template. `kubectl rollout undo` sends that
patch. This follows Kubernetes' pkg/controller/history.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.api.errors import AlreadyExists, StatusError
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.names import with_suffix
from edgekube.api.resource import key_of
from edgekube.api.types import apps_v1, core_v1, meta_v1
from edgekube.client.control.index import Index
from edgekube.client.control.writer import ObjectWriter, metadata_patch
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import (
    claim_objects,
    controller_reference,
    is_controlled_by,
    owner_or_namespace,
)
from edgekube.server.controllers.template_hash import safe_hash

REVISION_LABEL = "controller-revision-hash"
DEFAULT_HISTORY_LIMIT = 10

RevisionedWorkload = apps_v1.StatefulSet | apps_v1.DaemonSet


@dataclass(frozen=True, slots=True)
class RevisionHistory:
    """A workload's ControllerRevisions, split into the current revision and older revisions."""

    current: apps_v1.ControllerRevision
    """The revision of the current template. It has the highest `revision` number."""
    create: bool = False
    renumber: bool = False
    old: tuple[apps_v1.ControllerRevision, ...] = ()
    """The other revisions, oldest first."""


class RevisionTemplates:
    """The pod templates of a workload's history, by the hash of their revision. Each is decoded on demand."""

    def __init__(self, history: RevisionHistory) -> None:
        revisions = (*history.old, history.current)
        self._revisions = {each.metadata.labels.get(REVISION_LABEL, ""): each for each in revisions}
        self._templates: dict[str, core_v1.PodTemplateSpec] = {}
        self.current = history.current.metadata.labels.get(REVISION_LABEL, "")
        self.numbers = {label: each.revision or 0 for label, each in self._revisions.items()}
        """The number of each revision."""

    def name(self, revision: str) -> str:
        """Return the name of the ControllerRevision with a hash."""
        return self._revisions[revision].metadata.name

    def names(self, revisions: Iterable[str]) -> set[str]:
        """Return the names of the ControllerRevisions that have any of these hashes."""
        return {self.name(revision) for revision in revisions if revision in self._revisions}

    def template(self, revision: str) -> core_v1.PodTemplateSpec:
        """Return the pod template of the revision with a hash."""
        if revision not in self._templates:
            self._templates[revision] = revision_template(self._revisions[revision])
        return self._templates[revision]


def template_patch(template: core_v1.PodTemplateSpec) -> dict[str, Any]:
    """Return the strategic merge patch that restores a pod template.

    The keys are sorted as Go sorts them, because `kubectl rollout undo` compares patches byte by byte to
    detect that there is nothing to undo.
    """
    return {"spec": {"template": {"$patch": "replace", **msgspec.to_builtins(template, order="sorted")}}}


def revision_template(revision: apps_v1.ControllerRevision) -> core_v1.PodTemplateSpec:
    """Return the pod template that a ControllerRevision records."""
    tree = {name: value for name, value in revision.data["spec"]["template"].items() if name != "$patch"}
    return msgspec.convert(tree, core_v1.PodTemplateSpec)


def plan_history(
    owner: RevisionedWorkload, known: Iterable[apps_v1.ControllerRevision], collisions: int
) -> RevisionHistory:
    """Plan a workload's history so that its current template is the newest revision.

    Args:
        owner: The StatefulSet or DaemonSet.
        known: The ControllerRevisions that it controls.
        collisions: Its `status.collisionCount`, which affects the name of a new revision.

    Returns:
        The history, with flags that say whether the current revision must be created or renumbered.
    """
    ordered = sorted(known, key=lambda r: (r.revision or 0, r.metadata.creation_timestamp, r.metadata.name))
    desired = msgspec.json.decode(msgspec.json.encode(template_patch(owner.spec.template)))
    number = (ordered[-1].revision or 0) + 1 if ordered else 1
    same = [revision for revision in ordered if revision.data == desired]
    if not same:
        return RevisionHistory(
            _new_revision(owner, desired, number, collisions), create=True, old=tuple(ordered)
        )
    found = same[-1]
    old = tuple(revision for revision in ordered if revision is not found)
    if found is ordered[-1]:
        return RevisionHistory(found, old=old)
    # This is a rollback, so the old revision gets the highest number.
    return RevisionHistory(msgspec.structs.replace(found, revision=number), renumber=True, old=old)


def revisions_to_delete(
    history: RevisionHistory, limit: int | None, live: Collection[str]
) -> Sequence[apps_v1.ControllerRevision]:
    """Return the oldest unused revisions that exceed the history limit.

    Args:
        history: The workload's revisions.
        limit: The workload's `revisionHistoryLimit`, or None for the default. A negative limit, which only
            a StatefulSet can have, keeps all revisions.
        live: The names of the revisions that pods still use.
    """
    unused = [revision for revision in history.old if revision.metadata.name not in live]
    keep = DEFAULT_HISTORY_LIMIT if limit is None else limit
    return unused[: max(0, len(unused) - keep)] if keep >= 0 else []


def _new_revision(
    owner: RevisionedWorkload, data: dict[str, Any], number: int, collisions: int
) -> apps_v1.ControllerRevision:
    label = safe_hash(msgspec.json.encode(data, order="deterministic"), collisions)
    selected = owner.spec.selector.match_labels
    return apps_v1.ControllerRevision(
        metadata=meta_v1.ObjectMeta(
            name=with_suffix(owner.metadata.name, f"-{label}"),
            namespace=owner.metadata.namespace,
            labels={
                **((owner.spec.template.metadata or meta_v1.ObjectMeta()).labels or selected),
                REVISION_LABEL: label,
            },
            annotations=owner.metadata.annotations,
            owner_references=(controller_reference(owner),),
        ),
        data=data,
        revision=number,
    )


class ControllerRevisions:
    """Reads and writes the ControllerRevisions of one kind of workload, such as DaemonSets."""

    def __init__(self, context: ControllerContext) -> None:
        self.reader = context.informers.of(apps.CONTROLLER_REVISIONS)
        self._writer = ObjectWriter(context.client, self.reader)
        self._events = context.events.recorder("controller-revisions")
        self._by_owner = Index(self.reader, owner_or_namespace)

    async def claim(
        self, owner: RevisionedWorkload, owners: ObjectWriter[Any]
    ) -> Sequence[apps_v1.ControllerRevision]:
        """Return a workload's ControllerRevisions. `owners` reads the workload again before it adopts any."""
        return await claim_objects(
            owner, owner.spec.selector, self._by_owner, owners=owners, objects=self._writer
        )

    async def sync(
        self, owner: RevisionedWorkload, collisions: int, *, known: Sequence[apps_v1.ControllerRevision]
    ) -> tuple[RevisionHistory, int]:
        """Create or renumber the ControllerRevision for a workload's current template.

        Args:
            owner: The StatefulSet or DaemonSet.
            collisions: Its `status.collisionCount`.
            known: The result of `claim`.

        Returns:
            The updated history and the new collision count.
        """
        history = plan_history(owner, known, collisions)
        if history.renumber:
            patch = metadata_patch(history.current.metadata.uid) | {"revision": history.current.revision}
            current = await self._writer.patch(key_of(history.current), patch)
            return RevisionHistory(current, old=history.old), collisions
        while history.create:
            try:
                current = await self._writer.create(history.current)
            except AlreadyExists:
                existing = await self._writer.get_live(key_of(history.current))
                if (
                    existing is not None
                    and existing.data == history.current.data
                    and is_controlled_by(existing, owner)
                ):
                    return RevisionHistory(existing, old=history.old), collisions
                collisions += 1
                history = plan_history(owner, known, collisions)
            except StatusError as error:
                self._events.warning(owner, "FailedCreate", f"Error creating ControllerRevision: {error}")
                raise
            else:
                return RevisionHistory(current, old=history.old), collisions
        return history, collisions

    async def truncate(
        self, owner: RevisionedWorkload, history: RevisionHistory, live: Collection[str]
    ) -> None:
        """Delete a workload's unused revisions that exceed its `revisionHistoryLimit`.

        Args:
            owner: The StatefulSet or DaemonSet.
            history: The history that `sync` returned.
            live: The names of the revisions that pods still use.
        """
        for revision in revisions_to_delete(history, owner.spec.revision_history_limit, live):
            await self._writer.delete(revision)
