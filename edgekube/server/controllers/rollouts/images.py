"""Decides which digest each image of a revision has, and which images a node keeps for a rollback.

The digest of a pushed image is part of the revision's contents. The server may be unable to reach other
registries, so it learns their digests from the nodes. A digest that one node has reported is only compared
with the tag by other nodes. It is *confirmed*, and nodes pull it directly, once a second node has reported
it. A stolen node can therefore stop a rollout, but it cannot choose the image of other nodes.

The functions in this module do no I/O.
"""

import dataclasses
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, partial

from msgspec.structs import replace

from edgekube.api.edge import pod_rollouts, stamp
from edgekube.api.edge.image_pins import (
    IMAGE_DIGESTS,
    IMAGES_ANNOTATION,
    ImagePin,
    PodImages,
    parse_digests,
    pod_images_of,
)
from edgekube.api.edge.pushed_images import pod_spec_images
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.kinds.edgekube_rollouts_v1 import ImageDigest, StagedRollout, StagedRolloutStatus
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time
from edgekube.server.controllers.pods import is_active
from edgekube.server.controllers.rollouts.pod_writer import images_with_policies
from edgekube.server.controllers.rollouts.workload import Workload, intended_node
from edgekube.server.controllers.template_hash import is_same_template


def learn_digests(workload: Workload, rollout: StagedRollout) -> tuple[ImageDigest, ...]:
    """Return the new value of `status.imageDigests`."""
    status = replace(rollout.status, image_digests=_remembered(workload, rollout))
    pushes = (
        ImageDigest(revision=revision, image=image, digest=digest, pushed=True)
        for revision in workload.revisions
        for image, digest in workload.pushes_of(revision).items()
    )
    found = defaultdict[tuple[str, str], list[ImageDigest]](list)
    taken_over = _restored(workload, rollout) or _inherited(workload, status)
    substitutes = _substitutes(workload, status)
    reports = (substitutes.get(replace(each, reported_by=""), each) for each in _reports(workload))
    for entry in (*pushes, *status.image_digests, *taken_over, *reports):
        if entry.revision in workload.revisions:
            found[entry.revision, entry.image].append(entry)
    only_node = _only_node(workload)
    return tuple(
        entry
        for (revision, _), entries in sorted(found.items())
        for entry in _combined(entries, trusted=only_node if revision == status.stable_revision else "")
    )


def _remembered(workload: Workload, rollout: StagedRollout) -> tuple[ImageDigest, ...]:
    """Return the stored digests. A retry drops the unconfirmed ones, because their tags may have moved."""
    status = rollout.status
    revision = workload.revision
    is_retry = rollout.spec.attempt != status.attempt or (
        revision != status.revision and revision in status.withdrawn_revisions
    )
    if not is_retry or revision in {status.stable_revision, status.previous_revision}:
        return status.image_digests
    return tuple(each for each in status.image_digests if each.revision != revision or not each.reported_by)


def _restored(workload: Workload, rollout: StagedRollout) -> list[ImageDigest]:
    """Return the digests of the revision that `edgekube rollout undo` has restored under a new name.

    The name changes if the revision had no stamp, because its supplement then becomes the stamp.
    """
    if workload.revision == rollout.status.revision:
        return []
    contents = stamp.contents_of(workload.owner.spec.template)
    supplements = stamp.record_of(rollout).supplements
    return [
        replace(entry, revision=workload.revision)
        for entry in rollout.status.image_digests
        if entry.revision in workload.revisions
        and supplements.get(entry.revision) == contents
        and is_same_template(workload.template_of(entry.revision), workload.template_of(workload.revision))
    ]


def _substitutes(workload: Workload, status: StagedRolloutStatus) -> dict[ImageDigest, ImageDigest]:
    """Map the digests that a new revision must not get to the stable ones that it gets instead.

    After the undo of a restart, a tag still points to the undone image. Only another restart releases it.
    """
    revision = workload.revision
    stable = status.stable_revision
    has_started = any(workload.revision_of(pod) == revision for pod in workload.pods)
    if has_started or not {revision, stable} <= workload.revisions.keys():
        return {}
    restarts = {each: parse_time(_restarted_at(workload.template_of(each))) for each in workload.revisions}
    if restarts[revision] != restarts[stable]:
        return {}
    kept = {
        each.image: replace(each, revision=revision)
        for each in status.image_digests
        if each.revision == stable and not (each.pushed or each.reported_by)
    }
    return {
        replace(each, revision=revision, reported_by=""): kept[each.image]
        for each in status.image_digests
        if each.image in kept and restarts.get(each.revision, 0.0) > restarts[revision]
    }


def _combined(entries: Sequence[ImageDigest], *, trusted: str) -> Iterable[ImageDigest]:
    """Return the confirmed digest of one image, or else the first report of each node."""
    by_node: dict[str, ImageDigest] = {}
    reporters: dict[str, str] = {}
    for entry in entries:
        node = entry.reported_by
        if node in by_node:
            continue
        if node in {"", trusted} or reporters.setdefault(entry.digest, node) != node:
            return [replace(entry, reported_by="")]
        by_node[node] = entry
    return by_node.values()


def _only_node(workload: Workload) -> str:
    """Return the node that runs the whole workload, or "". No second node can confirm its reports."""
    nodes = {pod.spec.node_name for pod in workload.pods}.union(workload.daemon_nodes or ())
    is_complete = workload.missing <= 0 and not workload.has_excluded_pods
    return nodes.pop() if is_complete and len(nodes) == 1 else ""


def _inherited(workload: Workload, status: StagedRolloutStatus) -> Iterator[ImageDigest]:
    """Yield the registry digests that a new revision takes over from the stable or the superseded one.

    A change of the configuration must not pick up a moved tag. `kubectl rollout restart` always does.
    """
    if workload.revision == status.revision:
        return
    stable = status.stable_revision
    yield from (each for each in _unchanged(workload, status, source=stable) if not each.reported_by)
    is_unfinished = status.revision not in {stable, *status.withdrawn_revisions}
    if is_unfinished and workload.revision not in status.revisions:
        yield from _unchanged(workload, status, source=status.revision)


def _unchanged(workload: Workload, status: StagedRolloutStatus, *, source: str) -> Iterator[ImageDigest]:
    """Yield the registry digests of the revision `source` whose tags the new revision need not pull again."""
    if source not in workload.revisions:
        return
    old = workload.template_of(source)
    new = workload.template_of(workload.revision)
    if _restarted_at(old) != _restarted_at(new):
        return
    kept = {
        image
        for image, policy in images_with_policies(new.spec)
        if policy != "Always" or old.spec == new.spec
    }
    for entry in status.image_digests:
        if entry.revision == source and entry.image in kept and not entry.pushed:
            yield replace(entry, revision=workload.revision)


def _restarted_at(template: core_v1.PodTemplateSpec) -> str:
    annotations = template.metadata.annotations if template.metadata else {}
    return annotations.get("kubectl.kubernetes.io/restartedAt", "")


def _reports(workload: Workload) -> Iterator[ImageDigest]:
    """Yield the digests that nodes run or have downloaded."""
    names = cache(partial(_image_names, workload))
    for pod in workload.pods:
        if not (is_active(pod) and pod.spec.node_name):
            continue
        reports = {}
        if update := pod_rollouts.update_of(pod):
            reports[update.revision] = pod_rollouts.downloaded_digests(pod)
        if pod_rollouts.IN_PLACE_ANNOTATION not in pod.metadata.annotations:
            reports[workload.revision_of(pod)] = parse_digests(
                find_condition(pod.status.conditions, IMAGE_DIGESTS)
            )
        for revision, digests in reports.items():
            for image in digests.keys() & names(revision):
                yield ImageDigest(
                    revision=revision, image=image, digest=digests[image], reported_by=pod.spec.node_name
                )


def _image_names(workload: Workload, revision: str) -> list[str]:
    """Return the image names of a revision."""
    if revision not in workload.revisions:
        return []
    return sorted(pod_spec_images(workload.template_of(revision).spec))


class RevisionImages:
    """Derives the pins of a workload's pods from the status of its rollout."""

    def __init__(self, workload: Workload, status: StagedRolloutStatus) -> None:
        self._workload = workload
        self._status = status
        self._names = cache(partial(_image_names, workload))
        self._nodes = {node.name: node for node in status.nodes}
        self._recovering = {node.name for node in status.nodes if node.state in {"Failed", "Reverting"}}
        self._digests = defaultdict[tuple[str, str], list[ImageDigest]](list)
        for entry in status.image_digests:
            self._digests[entry.revision, entry.image].append(entry)

    def describe(self) -> Workload:
        """Return the workload with its pins, which its new pods also get."""
        workload = self._workload
        return dataclasses.replace(
            workload,
            pins_of=self.pins,
            new_pod=lambda revision, node: self.pinned(workload.new_pod(revision, node), node),
        )

    def pins(self, revision: str, node: str) -> tuple[ImagePin, ...]:
        """Return the pins of a revision on a node. The node may be ""."""
        return tuple(
            self._pin(revision, image, node=node) for image in self._names(revision) if "@" not in image
        )

    def pinned(self, pod: core_v1.Pod, node: str = "") -> core_v1.Pod:
        """Return a new pod with the annotation that pins its images. `node` defaults to the intended one."""
        node = node or intended_node(pod)
        # The rollout has stopped the pod's predecessor, so the app is down until this pod runs.
        is_recovery = node in self._status.replacements.values() or node in self._recovering
        text = pod_rollouts.encode(self._images(pod, node, is_recovery=is_recovery))
        annotations = {**pod.metadata.annotations, IMAGES_ANNOTATION: text}
        return replace(pod, metadata=replace(pod.metadata, annotations=annotations))

    def changes(self) -> Iterator[tuple[core_v1.Pod, PodImages]]:
        """Yield each pod whose annotation is out of date, with the new value."""
        for pod in self._workload.pods:
            if is_active(pod) and self._workload.revision_of(pod) in self._workload.revisions:
                old = pod_images_of(pod)
                if (new := self._images(pod, intended_node(pod), is_recovery=old.is_recovery)) != old:
                    yield pod, new

    def _images(self, pod: core_v1.Pod, node: str, *, is_recovery: bool) -> PodImages:
        status = self._status
        revision = self._workload.revision_of(pod)
        pins = self.pins(revision, node)
        own_fallback = self._nodes[node].fallback_revision if node in self._nodes else ""
        fallbacks = self._kept({status.stable_revision, own_fallback} - {revision}, node, without=pins)
        spares = self._kept({status.previous_revision} - {revision}, node, without=(*pins, *fallbacks))
        return PodImages(pins=pins, fallbacks=fallbacks, spares=spares, is_recovery=is_recovery)

    def _kept(
        self, revisions: Iterable[str], node: str, *, without: Sequence[ImagePin]
    ) -> tuple[ImagePin, ...]:
        """Return all images of some revisions, including those that have a digest in their name."""
        pins = (
            self._pin(each, image, node=node) for each in sorted(revisions) for image in self._names(each)
        )
        return tuple(pin for pin in dict.fromkeys(pins) if pin not in without)

    def _pin(self, revision: str, image: str, *, node: str) -> ImagePin:
        entries = self._digests.get((revision, image))
        if not entries:
            return ImagePin(image=image)
        first = entries[0]
        if first.pushed and not first.reported_by:
            return ImagePin(
                image=image, digest=first.digest, source="Push", repository=self._workload.repository
            )
        if not first.reported_by:
            return ImagePin(image=image, digest=first.digest, source="Digest")
        is_current = revision == self._workload.revision
        if is_current and revision != self._status.stable_revision:
            return ImagePin(image=image, digest=first.digest)
        if own := next((each for each in entries if each.reported_by == node), None):
            return ImagePin(image=image, digest=own.digest, source="Digest")
        # One node must not keep a new workload from starting on the others.
        is_first = is_current and len(self._workload.revisions) == 1
        return ImagePin(image=image, digest="" if is_first else first.digest)
