"""Observes one switch, and describes its state for the server.

A switch takes place either between two pods, or between two sets of images of one pod.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from edgekube.agent.kubelet.common.container_labels import CONTAINER_NAME, IMAGE
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.rollouts.plan import PodActivity, SwitchRecord
from edgekube.agent.kubelet.rollouts.trial import newest_containers, outdated_containers
from edgekube.api.edge.pod_rollouts import (
    COMMITTED,
    POSTPONED,
    ROLLED_BACK,
    TRIAL,
    WAITING,
    InPlaceUpdate,
    Replacement,
)
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerInfo
from edgekube.protocol.wire import MAX_MESSAGE_LENGTH

SwitchRequest = Replacement | InPlaceUpdate


class SwitchReport(NamedTuple):
    """The reason and the message of the condition `SWITCHED`."""

    reason: str
    message: str


def activity_of(worker: PodWorker | None) -> PodActivity:
    """Return the state of a pod, which is absent if `worker` is None."""
    if worker is None:
        return PodActivity()
    is_ending = worker.state.termination is not None or bool(worker.pod.metadata.deletion_timestamp)
    return PodActivity(is_wanted=worker.active and not is_ending, is_running=worker.running)


def images_in_use(infos: Sequence[ContainerInfo]) -> dict[str, str]:
    """Return the IDs of the images that a pod's containers last ran, by reference."""
    return {
        info.labels.get(IMAGE, ""): info.image_id.removeprefix("sha256:")
        for info in newest_containers(infos).values()
    }


def first_in_place_record(
    pod: core_v1.Pod, update_id: str, *, infos: Sequence[ContainerInfo], earlier: SwitchRecord | None
) -> SwitchRecord:
    """Return the record with which a switch of a pod's images begins.

    The images to go back to are those that the containers have run. The annotation is not trusted for this,
    because admission does not check the images in it.

    Args:
        pod: The pod, whose spec already has the new images.
        infos: The pod's containers.
        earlier: The record of an earlier update of this pod, if there is one.
    """
    previous = {info.labels[CONTAINER_NAME]: info.labels[IMAGE] for info in outdated_containers(pod, infos)}
    image_ids = images_in_use(infos)
    if earlier is not None and earlier.phase != COMMITTED:
        # The containers may still run the earlier update, which has not passed its trial.
        previous |= earlier.previous_images
        image_ids |= earlier.previous_image_ids
    changed = {
        each.name: previous[each.name]
        for each in pod.spec.containers
        if previous.get(each.name, each.image) != each.image
    }
    return SwitchRecord(id=update_id, previous_images=changed, previous_image_ids=image_ids)


def has_started(pod: core_v1.Pod, record: SwitchRecord, *, infos: Sequence[ContainerInfo]) -> bool:
    """Return whether a container of the new version exists."""
    if not record.previous_images:
        return bool(infos)
    outdated = {info.labels[CONTAINER_NAME] for info in outdated_containers(pod, infos)}
    return not outdated.issuperset(record.previous_images)


def with_images(pod: core_v1.Pod, images: Mapping[str, str]) -> core_v1.Pod:
    """Return a copy of a pod in which some containers have other images. The keys are container names."""
    containers = tuple(replace(each, image=images.get(each.name, each.image)) for each in pod.spec.containers)
    return replace(pod, spec=replace(pod.spec, containers=containers))


def describe(record: SwitchRecord, phase: str, *, obstacle: str, write_error: str) -> SwitchReport:
    """Return the node's report about a switch.

    Args:
        phase: The phase that the node acts on, which can be behind the record's.
        obstacle: A sentence that explains why the trial cannot begin, or "".
        write_error: The reason why the record cannot be saved, or "".
    """
    if phase != record.phase and write_error:
        return SwitchReport(phase, f"The node cannot save the state of the update: {write_error}.")
    messages = {
        WAITING: obstacle or "The new version is about to start.",
        TRIAL: "The new version is on trial. The node goes back unless it becomes ready and stays ready.",
        COMMITTED: "The new version has passed its trial.",
        ROLLED_BACK: record.failure,
    }
    reason = POSTPONED if phase == WAITING and record.disconnections else phase
    return SwitchReport(reason, messages[phase][:MAX_MESSAGE_LENGTH])
