"""Limits the memory that the stored images of one namespace can cost.

The runtime stops all pulls when its images cost a fifth of the node's memory. An image counts for each
namespace that has pulled it until it is removed, because a pod can start to use it again at any time.
"""

from collections.abc import Iterable

from edgekube.agent.kubelet.images.pull_records import PulledImages
from edgekube.host.runtime.base import ImageInfo, NoMemoryForImage
from edgekube.lib.process.machine_memory import machine_memory_bytes

MEMORY_SHARE = 0.1
"""The share of the node's memory that the images of one namespace may cost."""
COLLECTED_MEMORY_SHARE = 0.08
"""The share to which garbage collection reduces all images.

Old images stay up to this share. The difference to MEMORY_SHARE leaves room for the pulls of a rollout.
"""


def require_memory_share(namespace: str, images: Iterable[ImageInfo], pulled: PulledImages) -> None:
    """Raise NoMemoryForImage if a namespace must not pull another image. `images` are all stored images."""
    own = (image for image in images if pulled.is_pulled_for(image.id, namespace))
    if refusal := _plan_refusal(namespace, own, node_bytes=machine_memory_bytes()):
        raise NoMemoryForImage(refusal)


def _plan_refusal(namespace: str, images: Iterable[ImageInfo], *, node_bytes: int) -> str:
    """Return why a namespace that has pulled these images must not pull another one, or ""."""
    used_bytes = sum(image.memory_bytes for image in images)
    allowed_bytes = node_bytes * MEMORY_SHARE
    if used_bytes <= allowed_bytes:
        return ""
    return (
        f"the namespace {namespace} has too many images and layers on this node. They cost up to "
        f"{used_bytes / 1e6:.1f} MB of memory, but a namespace may use {allowed_bytes / 1e6:.1f} MB. "
        "Delete its pods whose images have the most layers, and wait five minutes for garbage collection"
    )
