"""Lists podman's images from its index.

Podman's API parses the configuration of every image for a list. One unreadable image fails the whole request,
and the response contains the labels of all images. The index has none of these problems.
"""

from edgekube.host.runtime.podman.private_files.index import Index, Selection, UnknownFormat, read_index
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.lib.json_types import JsonObject
from edgekube.lib.oci.reference import is_temporary_name, parse_reference
from edgekube.lib.process.machine_memory import machine_memory_bytes

IMAGE_MEMORY_BYTES = 75_000
LAYER_MEMORY_BYTES = 25_000
"""The most that an entry costs in podman, the agent and the tmpfs together, as measured with podman 4.3."""
MAX_MEMORY_SHARE = 0.2
"""Garbage collection starts below half of this share."""
MAX_LEFTOVER_LAYERS = 256
"""The number of layers that failed pulls may leave. It lets the pull of the largest image resume."""


def read_image_list(paths: StoragePaths) -> list[JsonObject]:
    """Return the IDs, names, digests and sizes in the form of GET /images/json, or raise OSError.

    The additional field `MemoryBytes` becomes `ImageInfo.memory_bytes`.
    """
    index = read_index(paths)
    finished = index.finished().images
    if index.images and not finished:
        raise UnknownFormat(paths.image_index)
    return [_item(index, key) for key in finished]


def is_index_full(paths: StoragePaths) -> bool:
    """Return whether the entries of all images and layers cost too much memory, or raise OSError."""
    return _is_full(read_index(paths))


def needs_cleanup(paths: StoragePaths) -> bool:
    """Return whether the remains of failed pulls must be removed before the next pull, or raise OSError.

    They count toward no namespace's share, and they cannot be removed while any pull is running. A stalled
    pull would therefore block all others if the removal waited until the index is full.
    """
    index = read_index(paths)
    staged = {
        key
        for key, entry in index.images.items()
        if (names := entry.get("names")) and all(map(is_temporary_name, names))
    }
    leftovers = index.without(Selection(images=frozenset(staged))).unused_layers()
    return max(len(staged), len(leftovers)) > MAX_LEFTOVER_LAYERS or _is_full(index)


def _is_full(index: Index) -> bool:
    memory_bytes = len(index.images) * IMAGE_MEMORY_BYTES + len(index.layers) * LAYER_MEMORY_BYTES
    return memory_bytes > machine_memory_bytes() * MAX_MEMORY_SHARE


def find_image(paths: StoragePaths, image: str) -> tuple[str, bool]:
    """Look up an image by its ID or its full name, or raise OSError.

    Returns:
        The ID, which is "" if there is no such image, and whether its creation time is invalid.
    """
    index = read_index(paths)
    image_id = index.find_image(image)
    return image_id, image_id in index.with_invalid_time()


def _item(index: Index, image: str) -> JsonObject:
    entry = index.images[image]
    names = entry.get("names") or ()
    files = entry.get("big-data-digests") or {}
    digests = {digest for name, digest in files.items() if name.startswith("manifest")}
    layers = index.layers_of(image)
    layer_bytes = sum(index.layers[key].get("diff-size", 0) for key in layers)
    return {
        "Id": image,
        "Names": names,
        "Digest": entry.get("digest"),
        "RepoDigests": sorted(
            {f"{parse_reference(name).repository}@{digest}" for name in names for digest in digests}
        ),
        "Size": layer_bytes + sum((entry.get("big-data-sizes") or {}).values()),
        "MemoryBytes": IMAGE_MEMORY_BYTES + len(layers) * LAYER_MEMORY_BYTES,
    }
