"""Divides the space for the backups of pushed images among the namespaces, by max-min fairness."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Blob:
    """A manifest or a layer, with the size that its image states."""

    repository: str
    digest: str
    size: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Image:
    """One push. A part of an image is useless, so it gets either all its space or none."""

    repository: str
    digest: str
    blobs: Mapping[Blob, int]
    """The space that each blob takes at the destination."""
    is_stored: bool


def _size_of(images: Iterable[Image]) -> int:
    return sum({blob: size for each in images for blob, size in each.blobs.items()}.values())


def _fair_part(demands: Sequence[int], room: int) -> int:
    """Return the equal part of the large demands, after the smaller ones were met in full."""
    for index, demand in enumerate(sorted(demands)):
        if demand > (part := room // (len(demands) - index)):
            return part
        room -= demand
    return max(demands, default=0)


def plan_images(images: Sequence[Image], room: int) -> list[Image]:
    """Return the images to keep or upload within `room` bytes, starting with the smallest namespace.

    A stored image gives way only if its namespace exceeds the fair part, and only to an image that is within
    the fair part of another namespace.

    Args:
        images: The candidates, with the most important first.
    """
    images = sorted(images, key=lambda each: not each.is_stored)
    groups = defaultdict[str, list[Image]](list)
    for image in images:
        groups[image.repository].append(image)
    demands = {repository: _size_of(own) for repository, own in groups.items()}
    part = _fair_part(list(demands.values()), room)
    over = {name for name, own in groups.items() if _size_of(each for each in own if each.is_stored) > part}
    entitled = [each for each in images if each.is_stored or each.repository not in over]
    used = dict.fromkeys(groups, 0)
    blobs: set[Blob] = set()
    kept: dict[tuple[str, str], Image] = {}
    for candidates, limit in ((entitled, part), (images, room)):
        for image in candidates:
            added = sum(size for blob, size in image.blobs.items() if blob not in blobs)
            if added <= min(limit - used[image.repository], room - sum(used.values())):
                used[image.repository] += added
                blobs.update(image.blobs)
                kept[image.repository, image.digest] = image
    return sorted(kept.values(), key=lambda each: demands[each.repository])
