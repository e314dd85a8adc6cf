"""Stores the list of the images and layers that are completely on the disk.

The catalog is stored twice. An offline node cannot pull again, so one damaged file must not cost all images.
"""

import errno
from pathlib import Path

import msgspec

from edgekube.host.runtime.podman.private_files.index import Index
from edgekube.lib.filesystem.checked import DamagedFile, read_checked_mirror, write_checked_mirror
from edgekube.lib.json_types import JsonObject

DAMAGE_ERRORS = frozenset({errno.ENOENT, errno.ENOTDIR, errno.EIO, errno.EBADMSG, errno.EUCLEAN})
"""The errors which show that a file is lost. Any other error, such as a lack of memory, may be temporary."""


class SavedLayer(msgspec.Struct, frozen=True):
    """A layer in the catalog."""

    entry: JsonObject
    """The layer's entry in podman's index."""
    link: str
    """The short name by which overlay mounts refer to the layer."""
    checksum: str
    tar_headers: str
    """The name of the metadata file with the layer's tar headers, or "" if there is none."""


class SavedImage(msgspec.Struct, frozen=True):
    """An image in the catalog."""

    entry: JsonObject
    """The image's entry in podman's index."""
    files: dict[str, str]
    """The names of the image's metadata files, keyed by the names that podman uses for them.

    An empty file is not stored, and has the name "".
    """


class Catalog(msgspec.Struct, frozen=True):
    """The layers and images that have been synced to the disk, by ID."""

    layers: dict[str, SavedLayer] = {}
    images: dict[str, SavedImage] = {}

    @property
    def index(self) -> Index:
        """The entries for podman's index."""
        layers = {key: layer.entry for key, layer in self.layers.items()}
        return Index(layers, {key: image.entry for key, image in self.images.items()})

    @property
    def metadata(self) -> set[str]:
        """The names of all metadata files that the layers and images use."""
        return {layer.tar_headers for layer in self.layers.values()} | {
            name for image in self.images.values() for name in image.files.values()
        }


def read_catalog(path: Path) -> Catalog | None:
    """Return the catalog, or None if both of its copies are damaged or missing.

    Raises:
        OSError: The catalog cannot be read for a reason that may be temporary.
    """
    try:
        data = read_checked_mirror(path)
    except FileNotFoundError:
        return None
    except DamagedFile as error:
        cause = error.__cause__
        if isinstance(cause, OSError) and cause.errno not in DAMAGE_ERRORS:
            raise OSError(cause.errno, cause.strerror, str(path)) from error
        return None
    return msgspec.json.decode(data, type=Catalog)


def write_catalog(path: Path, catalog: Catalog) -> bool:
    """Durably write each outdated or damaged copy of the catalog, and return whether there was one."""
    return bool(write_checked_mirror(path, msgspec.json.encode(catalog, order="deterministic")))
