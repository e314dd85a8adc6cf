"""Describes the images that a volume's standby nodes download in advance.

The request takes the form of a pod with an announced update, which is never stored and never runs. The rules
for pull Secrets, pushed images and image garbage collection therefore apply to it as to any other download.
"""

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.edge.pod_rollouts import UPDATE_ANNOTATION, encode
from edgekube.api.types import core_v1, meta_v1


def downloading_nodes(volume: LocalVolume) -> list[str]:
    """Return the nodes that may read the pull Secrets and the pushed images of a volume's pods."""
    placements = volume.spec.placements if volume.spec.standby_images else ()
    return [each.node for each in placements if each.role == "Standby"]


def image_holder(volume: LocalVolume) -> core_v1.Pod:
    """Return a pod without containers that requests the images for a volume's standbys, if there are any."""
    images = volume.spec.standby_images
    meta = meta_v1.ObjectMeta(
        name=volume.spec.claim_name,
        namespace=volume.spec.claim_namespace,
        annotations={UPDATE_ANNOTATION: encode(images)} if images else {},
    )
    return core_v1.Pod(metadata=meta, spec=core_v1.PodSpec(containers=()))
