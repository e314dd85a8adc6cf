"""Selects the images that a volume's standby nodes download in advance."""

from msgspec.structs import replace

from edgekube.api.edge.image_pins import pod_images_of
from edgekube.api.edge.pod_outline import outline_of
from edgekube.api.edge.pod_rollouts import PodUpdate
from edgekube.server.controllers.rollouts.pod_writer import images_with_policies
from edgekube.server.controllers.rollouts.workload import without_successors
from edgekube.server.controllers.volumes.local_volumes.state import VolumeState, standby_names
from edgekube.server.controllers.volumes.local_volumes.users import permission_refusal, workload_of


def standby_images(state: VolumeState) -> PodUpdate | None:
    """Return the images of the volume's pods, and those of its workloads that have no pod at the moment."""
    previous = state.spec.standby_images
    if state.spec.copies == 1 or state.claim is None:
        return None
    # The pull Secrets of a new pod must not reach a standby on which that pod may not run.
    if any(permission_refusal(state, name) for name in standby_names(state.volume)):
        return None
    present = set(map(workload_of, state.pods))
    pods = [
        *without_successors(state.pods),
        *(pod for pod in state.next_pods if workload_of(pod) not in present),
    ]
    pulls = sorted({each for pod in pods for each in images_with_policies(pod.spec)})
    if not pulls:
        return previous
    pins = {pin for pod in pods for pin in pod_images_of(pod).pins}
    outlines = {repr(each): each for each in (outline_of(pod.spec) for pod in pods)}
    images = PodUpdate(
        id="standby",
        images=tuple(dict.fromkeys(image for image, _ in pulls)),
        always_pull=tuple(image for image, policy in pulls if policy == "Always"),
        never_pull=tuple(image for image, policy in pulls if policy == "Never"),
        pull_secrets=tuple(sorted({each.name for pod in pods for each in pod.spec.image_pull_secrets})),
        outlines=tuple(outlines[key] for key in sorted(outlines)),
        pins=tuple(sorted(pins, key=lambda pin: (pin.image, pin.digest, pin.source))),
    )
    # A template has no pins, so those of the last pod stay.
    return previous if previous and not state.pods and replace(previous, pins=()) == images else images
