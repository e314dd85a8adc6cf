"""Describes pushed images as entries of a revision's contents. The functions in this module do no I/O.

An entry maps `Image/NAME` to the digest of the push, or to "" if the image was not pushed.
"""

from edgekube.api.edge.pushed_images import PushedImage, pod_spec_images, pushed_image_name, short_image_name
from edgekube.api.edge.stamp import Contents
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import Lister

PREFIX = "Image/"


def push_entry(image: str) -> str:
    """Return the entry for an image. It has the name of the PushedImage, which contains no slash."""
    return PREFIX + pushed_image_name(image)


def newest_pushes(namespace: str, spec: core_v1.PodSpec, *, pushed: Lister[PushedImage]) -> dict[str, str]:
    """Return an entry for each image of a pod template that has no digest in its name."""
    entries = {}
    for image in filter(short_image_name, pod_spec_images(spec)):
        found = pushed.get(Key(namespace, pushed_image_name(image)))
        is_pushed = found is not None and short_image_name(found.spec.image) == short_image_name(image)
        entries[push_entry(image)] = found.spec.digest if found and is_pushed else ""
    return entries


def pushes_in(contents: Contents, spec: core_v1.PodSpec) -> dict[str, str]:
    """Return the digests of a revision's pushed images, by image name."""
    return {image: digest for image in pod_spec_images(spec) if (digest := contents.get(push_entry(image)))}


def without_unpushed(contents: Contents) -> dict[str, str]:
    """Drop the images that were not pushed, so that a workload without pushes needs no stamp for them."""
    return {entry: value for entry, value in contents.items() if value or not entry.startswith(PREFIX)}
