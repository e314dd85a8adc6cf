"""Deletes the PushedImages that have been unused for a week.

An image is in use while a pod, a workload or a revision of a workload names it, so a rollback always finds
its image. The newest push of each repository is never deleted. The servers then delete the layers themselves.
They keep those of an earlier push of a tag while a revision of a workload with a RolloutPolicy contains it.
"""

from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from edgekube.api.edge.image_pins import pod_images_of
from edgekube.api.edge.pushed_images import (
    PushedImage,
    kept_digests,
    pod_spec_images,
    pushed_image_name,
    pushed_image_names,
    short_image_name,
)
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS, StagedRollout
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import AnyResource, Key
from edgekube.client.control.index import namespace_of
from edgekube.client.control.informer import Informer
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.clock import ParseTime, format_time, parse_time
from edgekube.server.controllers.context import ControllerContext

RETENTION_SECONDS = 7 * 86400.0
CHECK_PERIOD_SECONDS = 3600.0
USERS: tuple[AnyResource, ...] = (
    core.PODS,
    core.REPLICATION_CONTROLLERS,
    apps.DEPLOYMENTS,
    apps.REPLICA_SETS,
    apps.DAEMON_SETS,
    apps.STATEFUL_SETS,
    apps.CONTROLLER_REVISIONS,
    batch.JOBS,
    batch.CRON_JOBS,
)
"""The resources whose objects can name an image."""


@dataclass(frozen=True, slots=True)
class ImagePlan:
    """The changes to the PushedImages of one namespace."""

    updates: tuple[PushedImage, ...]
    """The objects with a new status."""
    deletions: tuple[PushedImage, ...]


def plan(
    images: Iterable[PushedImage],
    used: set[str],
    *,
    pinned: Container[str] = (),
    now: float,
    parse: ParseTime = parse_time,
) -> ImagePlan:
    """Decide which PushedImages of a namespace to mark as used or unused, and which to delete.

    Args:
        images: All PushedImages of the namespace.
        used: The names of those that are in use.
        pinned: The digests that a revision or a pod contains.
        now: The current Unix time.
        parse: Converts `status.unusedSince` to Unix time.
    """
    images = tuple(images)
    newest: dict[str, float] = {}
    for pushed in images:
        newest[_repository(pushed)] = max(newest.get(_repository(pushed), 0.0), _pushed_at(pushed))
    updates = []
    deletions = []
    for pushed in images:
        before = pushed.status.unused_since
        after = "" if pushed.metadata.name in used else before or format_time(now)
        retained = tuple(sorted(digest for digest in kept_digests(pushed) if digest in pinned))
        status = replace(pushed.status, unused_since=after, retained_digests=retained)
        if status != pushed.status:
            updates.append(replace(pushed, status=status))
        elif (
            after
            and _pushed_at(pushed) < newest[_repository(pushed)]
            # A new push of an old tag gets the full period again.
            and now - max(parse(after), _pushed_at(pushed)) >= RETENTION_SECONDS
        ):
            deletions.append(pushed)
    return ImagePlan(tuple(updates), tuple(deletions))


def _repository(pushed: PushedImage) -> str:
    return short_image_name(pushed.spec.image).rpartition(":")[0]


def _pushed_at(pushed: PushedImage) -> float:
    return parse_time(pushed.spec.pushed_at) if pushed.spec.pushed_at else 0.0


def names_used_by(resource: AnyResource, obj: Any) -> set[str]:
    """Return the names of the PushedImages that an object of one of the `USERS` needs."""
    if resource is core.PODS:
        return pushed_image_names(obj)
    if resource is apps.CONTROLLER_REVISIONS:
        return set(map(pushed_image_name, _revision_images(obj.data)))
    spec = obj.spec.job_template.spec if resource is batch.CRON_JOBS else obj.spec
    return set(map(pushed_image_name, pod_spec_images(spec.template.spec)))


def _revision_images(data: Any) -> Iterator[str]:
    """Yield the images of containers and image volumes in a ControllerRevision, whose data has no schema."""
    pending = [data]
    while pending:
        node = pending.pop()
        if isinstance(node, dict):
            yield from (node[key] for key in ("image", "reference") if isinstance(node.get(key), str))
            pending += node.values()
        elif isinstance(node, list):
            pending += node


class PushedImageCollector:
    """Checks the PushedImages of each namespace once an hour."""

    def __init__(self, context: ControllerContext) -> None:
        self.images = context.informers.of(PUSHED_IMAGES)
        self.users: list[Informer[Any]] = [context.informers.of(resource) for resource in USERS]
        self.rollouts = context.informers.of(STAGED_ROLLOUTS)
        self._pods = context.informers.of(core.PODS)
        self._writer = ObjectWriter(context.client, self.images)
        self._times = context.recorded_times()

    async def reconcile(self, key: str) -> float | None:
        """Mark and delete the unused PushedImages of the namespace `key`."""
        images = [pushed for pushed in self.images if pushed.metadata.namespace == key]
        if not images:
            return None
        used: set[str] = set()
        for informer in self.users:
            informer.require_complete(key)
            for obj in informer:
                if obj.metadata.namespace == key:
                    used |= names_used_by(informer.resource, obj)
        changes = plan(images, used, pinned=self._pinned(key), now=self._times.now(), parse=self._times.parse)
        for pushed in changes.deletions:
            await self._writer.delete(pushed)
        for pushed in changes.updates:
            await self._writer.update(pushed, subresource="status")
        return CHECK_PERIOD_SECONDS

    def namespaces_to_check(self, rollout: StagedRollout) -> Iterator[str]:
        """Yield the namespace of a rollout that contains a push which is not retained yet."""
        namespace = rollout.metadata.namespace
        for entry in rollout.status.image_digests:
            pushed = self.images.get(Key(namespace, pushed_image_name(entry.image))) if entry.pushed else None
            if pushed is not None and entry.digest not in pushed.status.retained_digests:
                yield namespace

    def _pinned(self, namespace: str) -> set[str]:
        self.rollouts.require_complete(namespace)
        rollouts = (each for each in self.rollouts if each.metadata.namespace == namespace)
        pods = (each for each in self._pods if each.metadata.namespace == namespace)
        of_revisions = {entry.digest for each in rollouts for entry in each.status.image_digests}
        return of_revisions | {pin.digest for pod in pods for pin in pod_images_of(pod).pins}


def build(context: ControllerContext) -> Controller[str]:
    """Create the controller that deletes unused PushedImages."""
    collector = PushedImageCollector(context)
    controller = Controller("pushed-image-gc", collector)
    controller.watch(collector.images, namespace_of)
    controller.watch(collector.rollouts, collector.namespaces_to_check)
    for informer in collector.users:
        controller.wait_for(informer)
    return controller
