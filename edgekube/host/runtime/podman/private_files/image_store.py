"""Saves podman's images durably, restores them at boot, and finds and removes damaged ones.

Podman neither syncs new layers nor recovers from a damaged index. This module syncs the layers and lists them
in the `catalog`. At boot, it builds podman's `index` from the catalog and deletes the layers not listed.

All methods block. They raise OSError after a disk error or for an unknown format, and then remove no image.
"""

import contextlib
import errno
import glob
import hashlib
import logging
import os
import re
import shutil
import threading
from collections.abc import Callable, Collection, Container, Iterator
from pathlib import Path
from typing import NamedTuple, TypeVar

from edgekube.host.runtime.podman.private_files.catalog import (
    DAMAGE_ERRORS,
    Catalog,
    SavedImage,
    SavedLayer,
    read_catalog,
    write_catalog,
)
from edgekube.host.runtime.podman.private_files.checksum import layer_checksum
from edgekube.host.runtime.podman.private_files.index import (
    Index,
    Selection,
    UnknownFormat,
    containers_using,
    locked_index,
    write_index,
)
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.lib.filesystem.beneath import remove_tree
from edgekube.lib.filesystem.files import sync_file_system, sync_folder, write_atomic, write_unsynced
from edgekube.lib.filesystem.reserve import DiskReserve
from edgekube.lib.json_types import JsonObject

log = logging.getLogger(__name__)
T = TypeVar("T")

SHORT_LINKS = "l"
"""The subdirectory of the layers directory that has a symbolic link with a short name for each layer."""
LAYER_FOLDER = re.compile(r"[0-9a-f]{64}(\.removed)?")
LAYER_FILE = re.compile(r"(diff|merged)[.0-9]*|link|lower|work|empty|mapped")
LOWER_CONTENT = re.compile(rb"(l/[A-Z0-9]+:?)*")
RESTORED = "restored"
"""The file in podman's root directory that holds the path of the data directory once the index is built."""


def removal_message(names: Collection[str]) -> str:
    """Return the text that reports the removal of the damaged images with these names."""
    if not names:
        return "Removed a damaged image layer that no image used."
    return (
        f"Removed damaged images from the disk: {', '.join(sorted(names))}. "
        "They are pulled or imported again when a pod needs them."
    )


def skip_overlay_test(runroot: Path) -> None:
    """Cache the result of podman's test of overlay mounts, which would delete the link to the layers."""
    write_atomic(runroot / "overlay" / "overlay-true", b"")


class CheckedFailure(NamedTuple):
    """A failure after which a layer was found intact."""

    checked_at: float
    run_seconds: float
    """The time for which a container was able to run with the layer."""
    symptoms: tuple[int, ...]
    """The results of `symptom_of` for this failure and the recent ones that were checked before it."""


class ImageStore:
    """Keeps the catalog on the disk and podman's index on the tmpfs in step."""

    def __init__(self, paths: StoragePaths) -> None:
        self._paths = paths
        self._index_lock = threading.Lock()
        self._save_lock = threading.Lock()

    @property
    def is_restored(self) -> bool:
        """Whether podman's root directory has been built from this store's catalog since the last boot."""
        data = self._paths.data
        recorded = _read_or_none(self._paths.root / RESTORED)
        if not recorded:
            return False
        # Another path may lead to the same directory. A rebuild would delete the files of running containers.
        return recorded == bytes(data) or Path(os.fsdecode(recorded)).resolve() == data.resolve()

    def prepare(self) -> list[str]:
        """Prepare the directories for a new podman service, and return a message for each repair.

        The first call after a boot builds podman's root directory. It works even if the disk is full.
        """
        paths = self._paths
        DiskReserve(paths.reserve).make_room()
        for folder in (*paths.links.values(), paths.layers / SHORT_LINKS, paths.metadata, paths.removals):
            folder.mkdir(parents=True, exist_ok=True)
        _remove_all(paths.temporary)
        return [] if self.is_restored else self._restore()

    def _restore(self) -> list[str]:
        paths = self._paths
        repairs = []
        catalog = read_catalog(paths.catalog)
        if catalog is None and any(paths.metadata.iterdir()):
            repairs.append("Removed all images, because both copies of the list of images were damaged.")
        with contextlib.suppress(OSError):
            if catalog is not None and write_catalog(paths.catalog, catalog):
                repairs.append("Restored one copy of the list of images from the other copy.")
        catalog = catalog or Catalog()
        # This removes the containers of the last boot, and the layers that a power cut left unfinished.
        for folder in tuple(paths.layers.iterdir()):
            if folder.name not in catalog.layers and LAYER_FOLDER.fullmatch(folder.name):
                with contextlib.suppress(OSError):
                    self._require_known_layers([folder.name])
                    _remove(folder)
        links = paths.layers / SHORT_LINKS
        _remove_all(links, keep={link.name for link in filter(os.path.exists, links.iterdir())})
        _remove_all(paths.volumes)
        self._build_root(catalog)
        # A power cut may have interrupted a removal before or after podman began to delete files.
        suspects = {key for marker in paths.removals.iterdir() for key in self.layers_of(marker.name)}
        partly_removed = frozenset(key for key in suspects if self.is_damaged(catalog.layers[key]))
        # Podman must start anyway. The keeper repeats the check and reports the error.
        with contextlib.suppress(UnknownFormat):
            self.discard(Selection(layers=partly_removed))
            if damage := self.check_metadata(catalog):
                repairs.append(removal_message(self.discard(damage) or ()))
        write_unsynced(paths.root / RESTORED, bytes(paths.data))
        try:
            self.save()
            _remove_all(paths.removals)
        except OSError as error:
            log.warning("cannot save the list of images: %s", error)
        return repairs

    def _build_root(self, catalog: Catalog) -> None:
        paths = self._paths
        paths.root.mkdir(parents=True, exist_ok=True, mode=0o700)
        _remove_all(paths.root)
        for link, target in paths.links.items():
            _set_link(link, target.absolute())
        for key, layer in catalog.layers.items():
            write_unsynced(paths.unverified / key, b"")
            if layer.tar_headers:
                _set_link(paths.tar_headers(key), paths.metadata.absolute() / layer.tar_headers)
        for key, image in catalog.images.items():
            for name, stored_name in image.files.items():
                if stored_name:
                    _set_link(paths.image_folder(key) / name, paths.metadata.absolute() / stored_name)
                else:
                    write_unsynced(paths.image_folder(key) / name, b"")
        write_index(paths, catalog.index)

    def catalog(self) -> Catalog:
        """Return the catalog on the disk, or an empty one if it is lost."""
        return read_catalog(self._paths.catalog) or Catalog()

    def layers_of(self, image: str) -> list[str]:
        """Return the IDs of the layers of the image with this ID."""
        with self._index() as index:
            return index.layers_of(image)

    def save(self) -> None:
        """Make podman's finished layers and images durable. Nothing is written if nothing has changed."""
        paths = self._paths
        with self._save_lock:
            if not self.is_restored:
                raise OSError(errno.ENOENT, "podman's root directory has not been built", str(paths.root))
            old = self.catalog()
            with self._index() as index:
                # Podman writes these files only while it holds the lock, so a killed podman has left them.
                for file in paths.layer_index.parent.glob(".tmp-*"):
                    _remove(file)
                trimmed = index.without_long_lists()
                finished = trimmed.finished()
                headers = {key: self._save_tar_headers(key) for key in finished.layers}
                images = {key: self._saved_image(entry) for key, entry in finished.images.items()}
                if trimmed != index:
                    write_index(paths, trimmed)
            layers = {
                key: self._saved_layer(entry, old.layers.get(key), tar_headers=headers[key])
                for key, entry in finished.layers.items()
            }
            new = Catalog(layers, images)
            if new.metadata - old.metadata or any(old.layers.get(key) != layers[key] for key in layers):
                sync_file_system(paths.layers)
            write_catalog(paths.catalog, new)
            _remove_all(paths.metadata, keep=new.metadata)
            for folder in filter(Path.exists, (paths.unverified, paths.suspected)):
                _remove_all(folder, keep=layers)

    def _saved_image(self, entry: JsonObject) -> SavedImage:
        files = self._paths.image_folder(entry["id"]).glob("*")
        return SavedImage(entry, {path.name: self._move_to_disk(path) for path in files})

    def _saved_layer(self, entry: JsonObject, old: SavedLayer | None, *, tar_headers: str) -> SavedLayer:
        if old is not None and _is_same_layer(old, entry):
            return SavedLayer(entry, old.link, old.checksum, tar_headers)
        folder = self._paths.layers / entry["id"]
        # The file is new, so it is not damaged. Later, `_connect` could not see the difference.
        if not LOWER_CONTENT.fullmatch(_read_or_none(folder / "lower") or b""):
            raise UnknownFormat(folder / "lower")
        return SavedLayer(entry, (folder / "link").read_text(), layer_checksum(folder / "diff"), tar_headers)

    def _save_tar_headers(self, layer: str) -> str:
        """Move a layer's tar headers to the disk and return their name there, or delete them if it is full.

        An image can make its tar headers arbitrarily large, so they must not stay on the tmpfs. Containers do
        not need them.
        """
        path = self._paths.tar_headers(layer)
        try:
            return self._move_to_disk(path)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            path.unlink()
            return ""

    def _move_to_disk(self, path: Path) -> str:
        """Replace a file on the tmpfs with a link to a metadata file, and return the name of that file.

        Return "" if the file is missing or empty. Podman 4 has an empty file in every image, and the loss of
        one shared file must not damage all images.
        """
        if path.is_symlink():
            return path.readlink().name
        if not path.exists() or not path.stat().st_size:
            return ""
        stored = self._paths.metadata.absolute() / _sha256(path)
        if not _is_intact(stored):
            # `save` syncs only for new names, so a file that replaces a damaged one is synced here.
            _copy(path, stored, sync=stored.exists())
        _set_link(path, stored)
        return stored.name

    def begin_removal(self, image: str) -> None:
        """Record that an image is about to be removed, so that the next boot verifies its layers."""
        (self._paths.removals / image).touch()
        sync_folder(self._paths.removals)

    def end_removal(self, image: str) -> None:
        """Save the result of a removal that `begin_removal` has recorded."""
        self.save()
        (self._paths.removals / image).unlink(missing_ok=True)

    def check_metadata(self, catalog: Catalog) -> Selection:
        """Return the layers that are missing and the images whose metadata is damaged.

        This also rebuilds the small files that connect the layers. It does not read the files in the layers.
        """
        with self._index() as index:
            self._require_known_layers(index.finished().layers)
            missing = set()
            for key, entry in index.finished().layers.items():
                folder = self._paths.layers / key
                layer = catalog.layers.get(key)
                has_files = _unless_lost((folder / "diff").is_dir)
                if layer is not None and _is_same_layer(layer, entry) and has_files:
                    parents = [catalog.layers.get(parent) for parent in index.chain(key)[1:]]
                    self._connect(key, layer.link, parents=[parent.link for parent in parents if parent])
                elif not (has_files and _read_or_none(folder / "link")):
                    missing.add(key)
            damaged = frozenset(
                key
                for key in index.images
                for path in self._paths.image_folder(key).glob("*")
                if path.is_symlink() and not _is_intact(path.readlink())
            )
        return Selection(layers=frozenset(missing), images=damaged | index.with_invalid_time())

    def _connect(self, layer: str, link: str, *, parents: list[str]) -> None:
        """Restore the short name of a layer and the list of its parents' short names, if they are damaged."""
        layers = self._paths.layers
        files = {"link": link, "lower": ":".join(f"{SHORT_LINKS}/{parent}" for parent in parents)}
        try:
            _set_link(layers / SHORT_LINKS / link, Path("..", layer, "diff"))
            for name, text in files.items():
                if text and _read_or_none(layers / layer / name) != text.encode():
                    log.warning("restoring the damaged file %s", layers / layer / name)
                    write_atomic(layers / layer / name, text.encode(), mode=0o644)
        except OSError as error:
            log.warning("cannot restore the links of image layer %s: %s", layer, error)

    def is_damaged(self, layer: SavedLayer, stop: threading.Event | None = None) -> bool:
        """Read all files of a layer, and return whether they differ from when the layer was saved.

        Return False if podman has removed or replaced the layer.

        Raises:
            InterruptedError: `stop` was set.
        """
        key = layer.entry["id"]
        files = self._paths.layers / key / "diff"
        differs = _unless_lost(lambda: layer_checksum(files, stop)) != layer.checksum
        has_headers = not layer.tar_headers or _is_intact(self._paths.metadata / layer.tar_headers)
        if has_headers and not differs:
            return False
        with self._index() as index:
            if not _is_same_layer(layer, index.layers.get(key)):
                return False
            if not has_headers:
                # Containers do not need the tar headers, so the layer stays usable without them.
                self._paths.tar_headers(key).unlink(missing_ok=True)
        return differs

    def is_verified(self, layer: str) -> bool:
        """Return whether the layer with this ID has been added or found intact since the boot."""
        return not (self._paths.unverified / layer).exists()

    def checked_failure(self, layer: str) -> CheckedFailure | None:
        """Return the failure that `mark_verified` last received for a layer in this boot, if any."""
        recorded = _read_or_none(self._paths.suspected / layer)
        if not recorded:
            return None
        checked_at, run_seconds, *symptoms = recorded.split()
        return CheckedFailure(float(checked_at), float(run_seconds), tuple(map(int, symptoms)))

    def mark_verified(self, layer: str, *, failure: CheckedFailure | None = None) -> None:
        """Record that a layer is intact. The record survives a restart of the agent, but not a boot."""
        (self._paths.unverified / layer).unlink(missing_ok=True)
        if failure is not None:
            # `save` would delete the temporary file of an atomic write. An empty file counts as no record.
            self._paths.suspected.mkdir(exist_ok=True)
            fields = (failure.checked_at, failure.run_seconds, *failure.symptoms)
            (self._paths.suspected / layer).write_text(" ".join(map(str, fields)))

    def users(self, selection: Selection) -> tuple[frozenset[str], Collection[str]]:
        """Return the IDs of the images, and those of the containers, that depend on the selection."""
        with self._index() as index:
            affected = index.with_dependents(selection)
            self._require_known_layers(affected.layers)
            return affected.images, containers_using(self._paths, affected)

    def discard(self, selection: Selection) -> list[str] | None:
        """Remove layers and images, and everything that is built on them. Call `save` afterward.

        Podman's API is not used, because it fails for damaged images and cannot remove single layers. The
        intact layers of a removed image are kept, so that the next pull does not download them again.

        Returns:
            The names of the removed images, or None if nothing was removed because a container uses them.
        """
        with self._index() as index:
            return self._discard(index, index.with_dependents(selection))

    def discard_image(self, image: str) -> None:
        """Remove an image and its own layers, unless a container uses it. Call `save` afterward."""
        with self._index() as index:
            if image in index.images:
                self._discard(index, index.with_own_layers(image))

    def discard_unused_layers(self) -> None:
        """Remove the layers that belong to no image. Call `save` afterward."""
        with self._index() as index:
            self._discard(index, Selection(layers=index.unused_layers()))

    def discard_unfinished(self, abandoned: Collection[str] = ()) -> frozenset[str]:
        """Remove the unfinished layers, and return the IDs of the unfinished images.

        Podman holds its locks for the whole time in which it writes a layer, but not for an image. An
        unfinished image is therefore removed only if its ID is in `abandoned`.
        """
        with self._index() as index:
            unfinished = index.unfinished()
            # An image that was once complete can look unfinished only because podman's format has changed.
            images = unfinished.images.difference(self.catalog().images)
            self._discard(index, Selection(layers=unfinished.layers, images=images.intersection(abandoned)))
            return images

    def _discard(self, index: Index, affected: Selection) -> list[str] | None:
        paths = self._paths
        self._require_known_layers(affected.layers)
        if containers_using(paths, affected):
            return None
        # A rename is atomic, so a power cut cannot leave a partly deleted layer.
        moved = {paths.layers / key: paths.layers / f"{key}.removed" for key in affected.layers}
        for folder, target in moved.items():
            with contextlib.suppress(FileNotFoundError):
                folder.rename(target)
            paths.tar_headers(folder.name).unlink(missing_ok=True)
            (paths.suspected / folder.name).unlink(missing_ok=True)
        for key in affected.images:
            _remove(paths.image_folder(key))
        if affected:
            write_index(paths, index.without(affected))
        for target in moved.values():
            _remove(target)
        return [index.name_of(key) for key in affected.images]

    def _require_known_layers(self, layers: Collection[str]) -> None:
        """Raise UnknownFormat if a layer's directory has an unknown entry that is not caused by damage."""
        for layer in layers:
            # Unlike pathlib, glob ignores an unreadable directory, and hidden temporary files.
            for name in glob.glob("*", root_dir=self._paths.layers / layer):  # noqa: PTH207
                if not LAYER_FILE.fullmatch(name) and not self._is_damaged_name(layer, name):
                    raise UnknownFormat(self._paths.layers / layer / name)

    def _is_damaged_name(self, layer: str, name: str) -> bool:
        """Return whether only this saved layer has the entry `name`. A new format changes all layers."""
        others = (folder for folder in self._paths.layers.iterdir() if folder.name != layer)
        return layer in self.catalog().layers and not any(os.path.lexists(each / name) for each in others)

    @contextlib.contextmanager
    def _index(self) -> Iterator[Index]:
        with self._index_lock, locked_index(self._paths) as index:
            yield index


def _is_same_layer(layer: SavedLayer, entry: JsonObject | None) -> bool:
    """Return whether podman's entry is the saved layer, and not a later download of the same layer."""
    return entry is not None and entry.get("created") == layer.entry.get("created")


def _unless_lost(read: Callable[[], T]) -> T | None:
    """Return the result of `read`, or None if its file is missing or the disk has lost it."""
    try:
        return read()
    except OSError as error:
        if error.errno in DAMAGE_ERRORS:
            return None
        raise


def _is_intact(metadata: Path) -> bool:
    return _unless_lost(lambda: _sha256(metadata)) == metadata.name


def _sha256(path: Path) -> str:
    """Hash a file in chunks, because an image can make its tar headers arbitrarily large."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _copy(source: Path, target: Path, *, sync: bool) -> None:
    """Atomically replace `target` with a copy of `source`, without reading the whole file into memory."""
    new = target.with_name(f".{target.name}.new")
    try:
        shutil.copy(source, new)
        if sync:
            sync_file_system(target.parent)
        new.replace(target)
    finally:
        new.unlink(missing_ok=True)
    if sync:
        sync_folder(target.parent)


def _read_or_none(path: Path) -> bytes | None:
    return _unless_lost(path.read_bytes)


def _set_link(path: Path, target: Path) -> None:
    """Atomically make `path` a symbolic link to `target`, unless it already is one."""
    if path.is_symlink() and path.readlink() == target:
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    new = path.with_name(f".{path.name}.new")
    new.unlink(missing_ok=True)
    new.symlink_to(target)
    new.replace(path)


def _remove_all(folder: Path, *, keep: Container[str] = ()) -> None:
    for path in tuple(folder.iterdir()):
        if path.name not in keep:
            _remove(path)


def _remove(path: Path) -> None:
    """Remove a file or a directory tree. A failure is only logged, because it merely wastes space."""
    try:
        if path.is_dir() and not path.is_symlink():
            remove_tree(path)
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        log.warning("cannot remove %s: %s", path, error)
