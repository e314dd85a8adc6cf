"""
ControllerRevisions: the history of a StatefulSet's or DaemonSet's pod template (pkg/controller/history).

A revision holds a strategic merge patch that restores the template; `kubectl rollout undo` sends it.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec

from edgekube.api.errors import AlreadyExists, StatusError
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.resource import key_of
from edgekube.api.types import apps_v1, core_v1, meta_v1
from edgekube.control.events import InvolvedObject
from edgekube.control.index import Index
from edgekube.control.writer import ObjectWriter, metadata_patch
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.controller_refs import (
    claim_objects,
    controller_reference,
    is_controlled_by,
    owner_or_namespace,
)
from edgekube.controllers.template_hash import safe_hash

REVISION_LABEL = "controller-revision-hash"
DEFAULT_HISTORY_LIMIT = 10


class RevisionedSpec(Protocol):
    """Fields of a spec with a revision history."""

    @property
    def selector(self) -> meta_v1.LabelSelector:
        """Selects pods and revisions."""
        ...

    @property
    def template(self) -> core_v1.PodTemplateSpec:
        """The pod template that revisions record."""
        ...

    @property
    def revision_history_limit(self) -> int | None:
        """Old revisions to keep; None means 10."""
        ...


class RevisionedWorkload(InvolvedObject, Protocol):
    """A StatefulSet or DaemonSet."""

    @property
    def spec(self) -> RevisionedSpec:
        """Template, selector and history limit."""
        ...


@dataclass(frozen=True, slots=True)
class RevisionHistory:
    """Revisions of a workload: the one of its current template, and older ones."""

    current: apps_v1.ControllerRevision
    """Revision of the current template; it has the highest `revision` number."""
    create: bool = False
    renumber: bool = False
    old: tuple[apps_v1.ControllerRevision, ...] = ()
    """Other revisions, oldest first."""


def template_patch(template: core_v1.PodTemplateSpec) -> dict[str, Any]:
    """
    Return the patch that restores `template`.

    Its keys are sorted, as Go writes them: `kubectl rollout undo` compares bytes to see that there is
    nothing to undo.
    """
    return {"spec": {"template": {"$patch": "replace", **msgspec.to_builtins(template, order="sorted")}}}


def revision_template(revision: apps_v1.ControllerRevision) -> core_v1.PodTemplateSpec:
    """Return the pod template that a revision records."""
    tree = {name: value for name, value in revision.data["spec"]["template"].items() if name != "$patch"}
    return msgspec.convert(tree, core_v1.PodTemplateSpec)


def plan_history(
    owner: RevisionedWorkload, known: Iterable[apps_v1.ControllerRevision], collisions: int
) -> RevisionHistory:
    """Return the history with the current template as its newest revision, created or renumbered if necessary."""
    ordered = sorted(known, key=lambda r: (r.revision or 0, r.metadata.creation_timestamp, r.metadata.name))
    desired = msgspec.json.decode(msgspec.json.encode(template_patch(owner.spec.template)))
    number = (ordered[-1].revision or 0) + 1 if ordered else 1
    same = [revision for revision in ordered if revision.data == desired]
    if not same:
        return RevisionHistory(_new(owner, desired, number, collisions), create=True, old=tuple(ordered))
    found = same[-1]
    old = tuple(revision for revision in ordered if revision is not found)
    if found is ordered[-1]:
        return RevisionHistory(found, old=old)
    # A rollback: the old revision becomes the newest.
    return RevisionHistory(msgspec.structs.replace(found, revision=number), renumber=True, old=old)


def revisions_to_delete(
    history: RevisionHistory, limit: int | None, live: Collection[str]
) -> Sequence[apps_v1.ControllerRevision]:
    """Return the oldest revisions over the limit that no pod uses; `live` are the names of those in use."""
    idle = [revision for revision in history.old if revision.metadata.name not in live]
    keep = DEFAULT_HISTORY_LIMIT if limit is None else limit
    return idle[: max(0, len(idle) - keep)]


def _new(
    owner: RevisionedWorkload, data: dict[str, Any], number: int, collisions: int
) -> apps_v1.ControllerRevision:
    label = safe_hash(msgspec.json.encode(data, order="deterministic"), collisions)
    selected = owner.spec.selector.match_labels
    return apps_v1.ControllerRevision(
        metadata=meta_v1.ObjectMeta(
            name=f"{owner.metadata.name}-{label}",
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
    """Reads and writes the revision histories of one kind of workload."""

    def __init__(self, context: ControllerContext) -> None:
        self.reader = context.informers.of(apps.CONTROLLER_REVISIONS)
        self._writer = ObjectWriter(context.client, self.reader)
        self._events = context.events.recorder("controller-revisions")
        self._by_owner = Index(self.reader, owner_or_namespace)

    async def sync(
        self, owner: RevisionedWorkload, collisions: int, owners: ObjectWriter[Any]
    ) -> tuple[RevisionHistory, int]:
        """Write the history of `owner`; return it and the new collision count."""
        candidates = (
            *self._by_owner.of(owner.metadata.uid),
            *self._by_owner.of(owner.metadata.namespace),
        )
        known = await claim_objects(
            owner, owner.spec.selector, candidates, owners=owners, objects=self._writer
        )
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
        """Delete revisions over revisionHistoryLimit."""
        for revision in revisions_to_delete(history, owner.spec.revision_history_limit, live):
            await self._writer.delete(revision)
