"""Reads and changes podman's lists of layers, images and containers while podman is running.

These files are on a tmpfs, so unexpected content is an unknown format and not damage. For the format, see
layers.go, images.go and pkg/lockfile in https://github.com/containers/storage.
"""

import fcntl
import os
import re
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.lib.filesystem.files import write_unsynced
from edgekube.lib.json_types import JsonObject

WRITER_ID_BYTES = 64
"""The size of the value in a lock file. Podman reloads a list when this value changes."""
MAX_OWNERS = 64
MAX_FORMER_NAMES = 32
KNOWN_FILE = re.compile(r"(volatile-)?(layers|images|containers)\.(json|lock)|.*\.tar-split\.gz|\..*")
KNOWN_FIELD = re.compile(
    "id|names|names-history|created|metadata|flags|parent|layer|mapped-layers|image|mountlabel|compression"
    "|(toc-|diff-|compressed-diff-)?digest|(diff|compressed)-size|big-data-(names|sizes|digests)|[ug]id(map|set)"
)
"""Any other field could refer to a layer, which would then be mistaken for an unused one."""
INVALID_TIME_ZONE = re.compile(r"[+-](2[4-9]|[3-9]\d|\d{3,}):\d\d$")


class UnknownFormat(OSError):
    """A file in podman's storage is not recognized. Like a disk error, this never removes an image."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"{path} has an unknown format")


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """The IDs of some layers and images."""

    layers: frozenset[str] = frozenset()
    images: frozenset[str] = frozenset()

    def __bool__(self) -> bool:
        return bool(self.layers or self.images)


@dataclass(frozen=True, slots=True)
class Index:
    """The entries of podman's layers and images, by ID."""

    layers: dict[str, JsonObject]
    images: dict[str, JsonObject]

    def finished(self) -> "Index":
        """Return the entries without containers' layers, and without anything that is still being written."""
        return Index(
            {
                key: layer
                for key, layer in self.layers.items()
                if layer.get("diff-digest") and not (layer.get("flags") or {}).get("incomplete")
            },
            {
                key: image
                for key, image in self.images.items()
                if "manifest" in image.get("big-data-names", ())
            },
        )

    def unfinished(self) -> Selection:
        """Return the layers and images that podman has begun to write."""
        layers = (key for key, layer in self.layers.items() if (layer.get("flags") or {}).get("incomplete"))
        return Selection(
            layers=frozenset(layers), images=frozenset(self.images.keys() - self.finished().images.keys())
        )

    def with_invalid_time(self) -> frozenset[str]:
        """Return the IDs of the images whose creation time has an offset of 24 hours or more.

        Podman 4 copies this time from an image's configuration. If it cannot parse what it has written, it
        finds no image at all, and its next change overwrites the index.
        """
        return frozenset(
            key for key, image in self.images.items() if INVALID_TIME_ZONE.search(str(image.get("created")))
        )

    def find_image(self, image: str) -> str:
        """Return the ID of the image with this ID or full name, or "" if there is none."""
        return next(
            (key for key, entry in self.images.items() if image in (key, *(entry.get("names") or ()))), ""
        )

    def with_own_layers(self, image: str) -> Selection:
        """Return an image together with the layers on which nothing else is built."""
        layers = frozenset(self.layers_of(image))
        tops = [
            *(self.layers.keys() - layers),
            *(entry.get("layer", "") for key, entry in self.images.items() if key != image),
        ]
        return Selection(layers=layers.difference(*map(self.chain, tops)), images=frozenset({image}))

    def chain(self, layer: str) -> list[str]:
        """Return the ID of a layer and those of all layers below it, from the top down."""
        found = []
        while layer in self.layers:
            found.append(layer)
            layer = self.layers[layer].get("parent", "")
        return found

    def layers_of(self, image: str) -> list[str]:
        """Return the IDs of an image's layers. The result is empty for an unknown image."""
        return self.chain(self.images.get(image, {}).get("layer", ""))

    def unused_layers(self) -> frozenset[str]:
        """Return the finished layers that belong to no image, such as those of an interrupted pull."""
        used = {layer for image in self.images for layer in self.layers_of(image)}
        return frozenset(self.finished().layers.keys() - used)

    def with_dependents(self, selection: Selection) -> Selection:
        """Return a selection together with all layers and images that are built on its layers."""
        layers = frozenset(key for key in self.layers if not selection.layers.isdisjoint(self.chain(key)))
        images = frozenset(
            key
            for key, image in self.images.items()
            if key in selection.images or image.get("layer") in layers
        )
        return Selection(layers=layers, images=images)

    def without(self, selection: Selection) -> "Index":
        """Return the entries that are not selected."""
        return Index(
            {key: layer for key, layer in self.layers.items() if key not in selection.layers},
            {key: image for key, image in self.images.items() if key not in selection.images},
        )

    def without_long_lists(self) -> "Index":
        """Drop the long lists of a layer's owners and an image's former names, which could fill the tmpfs."""
        layers = {
            key: {
                name: value
                for name, value in layer.items()
                if name not in {"uidset", "gidset"} or len(value) <= MAX_OWNERS
            }
            for key, layer in self.layers.items()
        }
        images = {
            key: {
                name: value
                for name, value in image.items()
                if name != "names-history" or len(value) <= len(image.get("names") or ()) + MAX_FORMER_NAMES
            }
            for key, image in self.images.items()
        }
        return Index(layers, images)

    def name_of(self, image: str) -> str:
        """Return the first name of an image, or its ID if it has no name."""
        return str((self.images[image].get("names") or (image,))[0])


@contextmanager
def locked_index(paths: StoragePaths) -> Iterator[Index]:
    """Take podman's locks and yield its index, which podman cannot change inside the `with` block.

    This waits while podman unpacks a layer. The locks are POSIX record locks, so they do not exclude other
    threads of this process. UnknownFormat is raised unless all of the index is recognized.
    """
    with ExitStack() as stack:
        # Podman takes the locks in the same order.
        for path in (paths.layer_index, paths.image_index):
            fcntl.lockf(stack.enter_context(path.with_suffix(".lock").open("ab")), fcntl.LOCK_EX)
            if not path.exists() or path.with_suffix(".lock").stat().st_size != WRITER_ID_BYTES:
                raise UnknownFormat(path)
        for path in paths.root.glob("overlay-*/*"):
            if not KNOWN_FILE.fullmatch(path.name) and path.is_file():
                raise UnknownFormat(path)
        if not (paths.root / "overlay").is_symlink():
            raise UnknownFormat(paths.root / "overlay")
        yield read_index(paths)


def read_index(paths: StoragePaths) -> Index:
    """Return podman's index without waiting for its locks. Podman replaces each file atomically."""
    return Index(_read(paths.layer_index), _read(paths.image_index))


def write_index(paths: StoragePaths, index: Index) -> None:
    """Replace podman's index, and make podman reload it. This releases the locks of `locked_index`."""
    files = {paths.image_index: index.images, paths.layer_index: index.layers}
    for path, entries in files.items():
        write_unsynced(path, msgspec.json.encode(list(entries.values())))
    for path in files:
        path.with_suffix(".lock").write_bytes(os.urandom(WRITER_ID_BYTES))


def containers_using(paths: StoragePaths, selection: Selection) -> Collection[str]:
    """Return the IDs of the containers that run a selected image or mount it as a volume."""
    ids = [each.encode() for each in selection.layers | selection.images]
    found = []
    for file in paths.bundles.glob("*containers.json"):
        for key, container in _read(file).items():
            configuration = b""
            with suppress(FileNotFoundError):
                configuration = (paths.bundles / key / "userdata" / "config.json").read_bytes()
            if container.get("image") in selection.images or any(each in configuration for each in ids):
                found.append(key)
    return found


def _read(path: Path) -> dict[str, JsonObject]:
    try:
        entries = msgspec.json.decode(path.read_bytes(), type=list[JsonObject] | None) or ()
    except msgspec.DecodeError as error:
        raise UnknownFormat(path) from error
    if not all("id" in entry and all(map(KNOWN_FIELD.fullmatch, entry)) for entry in entries):
        raise UnknownFormat(path)
    return {entry["id"]: entry for entry in entries}
