"""Reads which layers each image really has. Podman's API reports only what the configuration claims."""

from dataclasses import dataclass

from edgekube.host.runtime.podman.private_files.index import read_index
from edgekube.host.runtime.podman.private_files.paths import StoragePaths


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageLayers:
    """An image's names, and the diff IDs that podman has computed for its layers, from the bottom up."""

    names: tuple[str, ...]
    diff_ids: tuple[str, ...]


def read_image_layers(paths: StoragePaths) -> dict[str, ImageLayers]:
    """Return all images by ID. Raise OSError if podman's index has an unknown format."""
    index = read_index(paths)
    return {
        image_id: ImageLayers(
            names=tuple(entry.get("names") or ()),
            diff_ids=tuple(
                index.layers[key].get("diff-digest", "") for key in reversed(index.layers_of(image_id))
            ),
        )
        for image_id, entry in index.images.items()
    }
