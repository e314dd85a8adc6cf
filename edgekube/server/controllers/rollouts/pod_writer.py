"""Carries out the steps of a rollout by patching, creating and deleting pods."""

import dataclasses
import re
from collections.abc import Iterator, Mapping

from msgspec import to_builtins
from msgspec.structs import replace

from edgekube.api.edge import host_changes, pod_rollouts
from edgekube.api.edge.image_pins import IMAGES_ANNOTATION, ImagePin, PodImages
from edgekube.api.edge.pod_config import CONFIG_ANNOTATION, config_of
from edgekube.api.edge.pod_outline import outline_of
from edgekube.api.edge.pod_rollouts import InPlaceUpdate, PodUpdate, Replacement
from edgekube.api.errors import Conflict, NotFound, StatusError, is_not_admitted
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.client.control.informer import Informer
from edgekube.client.control.writer import ObjectWriter, metadata_patch
from edgekube.client.typed import STRATEGIC_MERGE_PATCH, Client
from edgekube.server.controllers.controller_revisions import REVISION_LABEL
from edgekube.server.controllers.daemonset.daemon_pods import GENERATION
from edgekube.server.controllers.rollouts.quotas import quota_refusal
from edgekube.server.controllers.rollouts.steps import Action, Goal, Step
from edgekube.server.controllers.rollouts.workload import Replica, Workload, policy_name
from edgekube.server.controllers.template_hash import HASH_LABEL

_PREVIEW_PREFIX = "preview-"
_NO_UPDATE = {pod_rollouts.UPDATE_ANNOTATION: None, pod_rollouts.IN_PLACE_ANNOTATION: None}


class StepWriter:
    """Applies the steps of one reconcile to the pods of one workload."""

    def __init__(
        self,
        client: Client,
        pods: Informer[core_v1.Pod],
        *,
        workload: Workload,
        ready_timeout_seconds: int,
        min_ready_seconds: int,
        timestamp: str = "",
    ) -> None:
        self._client = client
        self._writer = ObjectWriter(client, pods)
        self._workload = workload
        self._timestamp = timestamp
        self._ready_timeout_seconds = ready_timeout_seconds
        self._min_ready_seconds = min_ready_seconds
        self._previews: dict[tuple[str, str], core_v1.Pod] = {}
        self._rejections: dict[tuple[str, str], StatusError] = {}
        self._quota_refusals: dict[str, str] = {}

    async def apply(self, step: Step, *, may_overlap: bool = False) -> None:
        """Carry out a step. `may_overlap` is whether a successor fits beside its predecessor.

        Raises:
            StatusError: The API server has rejected the change, or would reject the new pod.
        """
        action, replica, goal = step
        match action:
            case Action.DOWNLOAD:
                await self.request_download(replica.pod, replica, goal=goal)
            case Action.SWITCH:
                await self._writer.create(self._successor(replica, goal, may_overlap=may_overlap))
            case Action.SWITCH_IN_PLACE:
                await self._switch_in_place(replica, goal)
            case Action.RECREATE:
                await self.preview(replica, goal)
                await self._writer.delete(replica.pod)
            case Action.RELABEL:
                await self._relabel(replica, goal)
            case Action.COMMIT:
                await self._commit(replica, goal)
            case Action.CANCEL:
                await self._cancel(replica)

    async def request_download(self, pod: core_v1.Pod, replica: Replica, *, goal: Goal) -> None:
        """Make the node of `pod` download the images of a replica's next version."""
        pins = self._workload.pins_of(goal.revision, pod.spec.node_name)
        update = pod_update(await self.preview(replica, goal), goal, timestamp=self._timestamp, pins=pins)
        await self._patch(pod, {pod_rollouts.UPDATE_ANNOTATION: pod_rollouts.encode(update)})

    async def preview(self, replica: Replica, goal: Goal) -> core_v1.Pod:
        """Return a pod of the new revision as admission would store it.

        Admission adds the image pull Secrets of the service account, and a webhook may add or change images.
        """
        key = (goal.revision, replica.node)
        if key not in self._previews:
            pod = self._workload.new_pod(goal.revision, replica.node or "unscheduled")
            meta = replace(pod.metadata, name="", generate_name=_PREVIEW_PREFIX, owner_references=())
            try:
                pod = await self._admit(replace(pod, metadata=meta), key)
            except StatusError as error:
                # Without a policy, `rejection` decides.
                if policy_name(self._workload.owner) or not is_not_admitted(error):
                    raise
                self._rejections[key] = error
                secrets = pod.spec.image_pull_secrets or replica.pod.spec.image_pull_secrets
                pod = replace(pod, spec=replace(pod.spec, image_pull_secrets=secrets))
            self._previews[key] = pod
        return self._previews[key]

    async def _admit(self, pod: core_v1.Pod, key: tuple[str, str]) -> core_v1.Pod:
        """Return the result of a dry run. A full quota is only recorded, because the old pod still counts."""
        try:
            return await self._client.create(core.PODS, pod, dry_run=True)
        except StatusError as error:
            if error.problem_reason != "QuotaExceeded":
                raise
            self._rejections[key] = error
        annotations = {**pod.metadata.annotations, pod_rollouts.SKIP_QUOTAS_ANNOTATION: "true"}
        exempt = replace(pod, metadata=replace(pod.metadata, annotations=annotations))
        return await self._client.create(core.PODS, exempt, dry_run=True)

    async def rejection(self, replica: Replica, goal: Goal) -> str:
        """Return why admission will refuse a previewed pod even after the old one has ended, or ""."""
        error = self._rejections.get((goal.revision, replica.node))
        if error is None:
            return ""
        if error.problem_reason == "QuotaExceeded":
            # A rollback may need no new pod, and the pod that it replaces does not work anyway.
            return "" if goal.is_recovery else await self._quota_refusal(replica, goal)
        if error.problem_reason == "PolicyDenied" and replica.revision in self._workload.revisions:
            # A webhook or a policy may refuse every preview, because of its name or because it has no owner.
            await self.preview(replica, dataclasses.replace(goal, revision=replica.revision))
            if (replica.revision, replica.node) in self._rejections:
                return ""
        return without_random_name(error, _PREVIEW_PREFIX)

    async def _quota_refusal(self, replica: Replica, goal: Goal) -> str:
        if goal.revision not in self._quota_refusals:
            new = await self.preview(replica, goal)
            quotas = await self._client.list(core.RESOURCE_QUOTAS, namespace=replica.pod.metadata.namespace)
            self._quota_refusals[goal.revision] = quota_refusal(self._workload, new, quotas=quotas.items)
        return self._quota_refusals[goal.revision]

    def _successor(self, replica: Replica, goal: Goal, *, may_overlap: bool) -> core_v1.Pod:
        pod = self._workload.new_pod(goal.revision, replica.node)
        replacement = Replacement(
            name=replica.pod.metadata.name,
            uid=replica.pod.metadata.uid,
            id=goal.id,
            ready_timeout_seconds=self._ready_timeout_seconds,
            min_ready_seconds=self._min_ready_seconds,
            # A machine checks the connection in its own trial, which stopping the carrier would not end.
            checks_connection=goal.is_untested and not host_changes.is_carrier(pod.metadata),
            overlap=self._workload.surges and may_overlap,
        )
        annotations = {
            **pod.metadata.annotations,
            pod_rollouts.REPLACES_ANNOTATION: pod_rollouts.encode(replacement),
        }
        if goal.may_reboot and (request := host_changes.request_of(pod.metadata)):
            request = replace(request, may_reboot=True, window=goal.window)
            annotations[host_changes.ANNOTATION] = request.encode()
        return replace(
            pod,
            metadata=replace(pod.metadata, annotations=annotations),
            spec=replace(pod.spec, node_name=replica.node),
        )

    async def _switch_in_place(self, replica: Replica, goal: Goal) -> None:
        running = {container.name: container.image for container in replica.pod.spec.containers}
        preview = await self.preview(replica, goal)
        images = {each.name: each.image for each in preview.spec.containers if each.name in running}
        previous = config_of(replica.pod)
        config = config_of(self._workload.new_pod(goal.revision, replica.node))
        # If only the names of images change, the other containers keep running.
        restarts_pod = config.copies != previous.copies or images == running or self._moves_tag(replica, goal)
        update = InPlaceUpdate(
            id=goal.id,
            ready_timeout_seconds=self._ready_timeout_seconds,
            min_ready_seconds=self._min_ready_seconds,
            checks_connection=goal.is_untested,
            previous_images=running,
            previous_config=previous if restarts_pod else None,
        )
        annotations = {pod_rollouts.IN_PLACE_ANNOTATION: pod_rollouts.encode(update)}
        if download := pod_rollouts.update_of(replica.pod):
            # The digests may have become known only through this download.
            pins = self._workload.pins_of(goal.revision, replica.node)
            annotations[pod_rollouts.UPDATE_ANNOTATION] = pod_rollouts.encode(replace(download, pins=pins))
        if restarts_pod:
            annotations[CONFIG_ANNOTATION] = replace(
                config, id=replica.pod.metadata.resource_version
            ).encode()
        await self._patch(replica.pod, annotations, images=images)

    async def _relabel(self, replica: Replica, goal: Goal) -> None:
        old = replica.pod.metadata
        new = self._workload.new_pod(goal.revision, replica.node).metadata
        labels = {name: new.labels.get(name) for name in (REVISION_LABEL, HASH_LABEL, GENERATION)}
        # The pod of a Deployment moves to another ReplicaSet.
        owners = [*new.owner_references, *(each for each in old.owner_references if not each.controller)]
        patch = metadata_patch(old.uid, labels=labels, ownerReferences=to_builtins(owners))
        await self._writer.patch(key_of(replica.pod), patch)

    def _moves_tag(self, replica: Replica, goal: Goal) -> bool:
        """Return whether an image keeps its name in the new revision, but gets another digest."""
        old = {pin.image: pin.digest for pin in self._workload.pins_of(replica.revision, replica.node)}
        new = self._workload.pins_of(goal.revision, replica.node)
        return any(old.get(pin.image, pin.digest) != pin.digest for pin in new)

    async def set_images(self, pod: core_v1.Pod, images: PodImages) -> None:
        """Change the images that are pinned and kept for a pod, unless the pod is gone."""
        try:
            await self._patch(pod, {IMAGES_ANNOTATION: pod_rollouts.encode(images)})
        except StatusError as error:
            # A rejection must not stop the workload's controller. The next step for this pod reports it.
            if not (isinstance(error, Conflict | NotFound) or is_not_admitted(error)):
                raise

    async def _commit(self, replica: Replica, goal: Goal) -> None:
        if replica.successors:
            await self._writer.delete(replica.pod)
            return
        label = self._workload.new_pod(goal.revision, replica.node).metadata.labels[REVISION_LABEL]
        patch = metadata_patch(
            replica.pod.metadata.uid, annotations=_NO_UPDATE, labels={REVISION_LABEL: label}
        )
        await self._writer.patch(key_of(replica.pod), patch)

    async def _cancel(self, replica: Replica) -> None:
        for successor in replica.successors:
            await self._writer.delete(successor)
        in_place = pod_rollouts.in_place_update_of(replica.pod)
        annotations: dict[str, str | None] = {**_NO_UPDATE}
        if in_place and in_place.previous_config is not None:
            annotations[CONFIG_ANNOTATION] = in_place.previous_config.encode()
        await self._patch(replica.pod, annotations, images=in_place.previous_images if in_place else None)

    async def _patch(
        self,
        pod: core_v1.Pod,
        annotations: Mapping[str, str | None],
        *,
        images: Mapping[str, str] | None = None,
    ) -> None:
        patch = metadata_patch(pod.metadata.uid, annotations=annotations)
        if images:
            containers = [
                {"name": each.name, "image": images.get(each.name, each.image)}
                for each in pod.spec.containers
            ]
            patch["spec"] = {"containers": containers}
        await self._writer.patch(key_of(pod), patch, kind=STRATEGIC_MERGE_PATCH)


def without_random_name(error: StatusError, prefix: str) -> str:
    """Return an error's message without the generated name of a pod, which changes at each attempt."""
    return re.sub(rf"\b{prefix}\w{{5}}\b", prefix.rstrip("-"), str(error))


def pod_update(
    pod: core_v1.Pod, goal: Goal, *, timestamp: str = "", pins: tuple[ImagePin, ...] = ()
) -> PodUpdate:
    """Return the request to download the images of a new pod."""
    pulls = list(images_with_policies(pod.spec))
    always_pull = tuple(dict.fromkeys(image for image, policy in pulls if policy == "Always"))
    return PodUpdate(
        id=goal.id,
        images=tuple(dict.fromkeys(image for image, _ in pulls)),
        always_pull=() if goal.accepts_present_images else always_pull,
        never_pull=tuple(dict.fromkeys(image for image, policy in pulls if policy == "Never")),
        pull_secrets=tuple(secret.name for secret in pod.spec.image_pull_secrets),
        outlines=(outline_of(pod.spec),),
        window=goal.window,
        pins=pins,
        is_recovery=goal.is_recovery,
        keeps_node=goal.keeps_node,
        requested_at=timestamp,
    )


def images_with_policies(spec: core_v1.PodSpec) -> Iterator[tuple[str, str]]:
    """Yield each image of a pod together with its pull policy."""
    for container in (*spec.init_containers, *spec.containers):
        yield container.image, container.image_pull_policy
    for volume in spec.volumes:
        if volume.image is not None:
            yield volume.image.reference, volume.image.pull_policy
