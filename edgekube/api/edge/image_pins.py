"""The pod annotation that fixes the images of a revision, so that a tag cannot change under it.

A pod's spec keeps the image names that its owner wrote. If its workload has a RolloutPolicy, the server adds
the digest of each image in `PodImages`. The server knows the digests of pushed images. It learns the others
from the conditions that nodes report. The functions in this module do no I/O.
"""

import re
from collections.abc import Mapping
from typing import Literal

import msgspec

from edgekube.api.types import core_v1

IMAGES_ANNOTATION = "edgekube.io/images"
"""The annotation of a pod that holds `PodImages` as JSON."""
IMAGE_DIGESTS = "edgekube.io/ImageDigests"
"""The condition in which a node reports the digests of the images that it has pulled for a pod."""
_REPORTED = re.compile(r"([^@]+)@(sha256:[0-9a-f]{64})")


class _Value(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    pass


class ImagePin(_Value, frozen=True, kw_only=True):
    """The content for which an image name stands in one revision."""

    image: str
    digest: str = ""
    """The digest of the index that lists all architectures, or "" if no node has reported one yet."""
    source: Literal["Push", "Digest", "Tag"] = "Tag"
    """The source from which the node pulls the image if it lacks it.

    With Tag, it pulls the tag and compares the result with `digest`. This applies to a digest that only one
    other node has reported, so that a stolen node cannot choose the image.
    """
    repository: str = ""
    """For a push, the repository of the pod's namespace. The PushedImage may have been deleted."""


class PodImages(_Value, frozen=True, kw_only=True):
    """The images that a pod runs, and those that its node keeps for going back."""

    pins: tuple[ImagePin, ...] = ()
    fallbacks: tuple[ImagePin, ...] = ()
    """The images that an automatic rollback may need. They are kept even under disk pressure."""
    spares: tuple[ImagePin, ...] = ()
    """The images for undoing a finished rollout. They are removed only to prevent an eviction."""
    is_recovery: bool = False
    """Whether the pod ends an outage, so that metered hours and budgets do not delay its pulls."""


def pod_images_of(pod: core_v1.Pod) -> PodImages:
    """Return the value of a pod's annotation. It is empty if the annotation is absent or malformed."""
    try:
        return msgspec.json.decode(pod.metadata.annotations.get(IMAGES_ANNOTATION, "{}"), type=PodImages)
    except (msgspec.DecodeError, RecursionError):
        return PodImages()


def find_pin(pins: tuple[ImagePin, ...], image: str) -> ImagePin | None:
    """Return the first pin for an image name, or None if the image is not part of a revision."""
    return next((pin for pin in pins if pin.image == image), None)


def format_digests(digests: Mapping[str, str]) -> str:
    """Return the message of a condition that reports the digest of each image."""
    return " ".join(f"{image}@{digest}" for image, digest in sorted(digests.items()))


def parse_digests(condition: core_v1.PodCondition | None) -> dict[str, str]:
    """Return the well-formed digests that a condition reports, by image name."""
    matches = map(_REPORTED.fullmatch, condition.message.split() if condition else ())
    return {match[1]: match[2] for match in matches if match}
