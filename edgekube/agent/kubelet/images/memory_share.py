"""Limits the memory that the stored images of one namespace can cost.

The runtime stops all pulls when its images cost a fifth of the node's memory. A pulled image counts for each
namespace that pulls, runs or keeps it, and a namespace above its share can do none of these with a further
image. An image that is no longer needed counts until it is removed, or until only other namespaces keep it.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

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
    """Raise NoMemoryForImage if a namespace must not add another image. `images` are all stored images."""
    counted_for = pulled.counted_for()
    own = (image for image in images if namespace in counted_for.get(image.id, ()))
    if refusal := _plan_refusal(namespace, own, node_bytes=machine_memory_bytes()):
        raise NoMemoryForImage(refusal)


def plan_keepers(
    images: Sequence[ImageInfo],
    needed_by: Mapping[str, set[str]],
    *,
    counted_for: Mapping[str, frozenset[str]],
    node_bytes: int,
) -> dict[str, frozenset[str]]:
    """Return the namespaces that protect each image from garbage collection, by image ID.

    Images that no namespace protects are left out.

    Args:
        images: All stored images.
        needed_by: The IDs of the images that each namespace's pods and containers refer to, by namespace.
        counted_for: The namespaces for which each pulled image has counted so far, by image ID.
        node_bytes: The node's memory.
    """
    used_bytes: Counter[str] = Counter()
    for image in images:
        used_bytes.update(dict.fromkeys(counted_for.get(image.id, ()), image.memory_bytes))
    keepers: dict[str, frozenset[str]] = {}
    for namespace, needed in needed_by.items():
        for image in (each for each in images if each.id in needed):
            if image.id in counted_for and namespace not in counted_for[image.id]:
                if used_bytes[namespace] > node_bytes * MEMORY_SHARE:
                    continue
                used_bytes[namespace] += image.memory_bytes
            keepers[image.id] = keepers.get(image.id, frozenset()) | {namespace}
    return keepers


def plan_counts(
    counted_for: Mapping[str, frozenset[str]], keepers: Mapping[str, frozenset[str]]
) -> dict[str, frozenset[str]]:
    """Return the namespaces for which each pulled image counts from now on, by image ID.

    An unneeded image counts for only one of its last users, so that deleted namespaces do not accumulate.
    """
    return {
        identity: keepers.get(identity) or frozenset(sorted(namespaces)[:1])
        for identity, namespaces in counted_for.items()
    }


def _plan_refusal(namespace: str, images: Iterable[ImageInfo], *, node_bytes: int) -> str:
    """Return why a namespace with these images must not add another one, or ""."""
    used_bytes = sum(image.memory_bytes for image in images)
    allowed_bytes = node_bytes * MEMORY_SHARE
    if used_bytes <= allowed_bytes:
        return ""
    return (
        f"the namespace {namespace} has too many images and layers on this node. They cost up to "
        f"{used_bytes / 1e6:.1f} MB of memory, but a namespace may use {allowed_bytes / 1e6:.1f} MB. "
        "Delete its pods whose images have the most layers, and wait five minutes for garbage collection"
    )
