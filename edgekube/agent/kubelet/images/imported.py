"""Manage the images that an administrator imported from archives.

The archives are files in the node's `images` folder. The agent loads each archive into the container runtime
once and records the ID of each image in a catalog on disk. An image stays imported while its archive exists
or a pod of this node uses it.

Pods get an imported image by that ID, never by the runtime's tag, because a pull can move a tag to a private
image. See docs/reference/images.md for the rules that users rely on.
"""

import asyncio
import contextlib
import errno
import logging
import shlex
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.common.pod_spec import image_references
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerRuntimeError, ImageInfo, ImageManager, ImageNotFound
from edgekube.lib.aio import Signal
from edgekube.lib.architecture import architecture_mismatch, goarch
from edgekube.lib.backoff import Backoff
from edgekube.lib.debian_packages import install_command
from edgekube.lib.filesystem.checked import DamagedFile, read_checked, with_checksum
from edgekube.lib.filesystem.files import write_changed
from edgekube.lib.oci.reference import local_names, parse_reference
from edgekube.lib.problems import Problem, Problems

log = logging.getLogger(__name__)

ARCHIVE_SUFFIXES = (".tar", ".tar.gz", ".tgz", ".tar.xz", ".tar.bz2", ".tbz", ".tar.zst", ".tzst", ".tar.lz4")
BUNDLE_PREFIX = "edgekube-bundle-"
"""Marks the archives that the installer has copied from a bundle, which may serve several architectures."""
SCAN_PERIOD_SECONDS = 30.0
ARCHIVE_DAMAGED = "ImageArchiveDamaged"
DECOMPRESSOR_MISSING = "ImageDecompressorMissing"

FileVersion = tuple[int, int]
"""A file's modification time in nanoseconds and its size in bytes."""


class LoadedArchive(msgspec.Struct, frozen=True):
    """A record of the images that were imported from one archive file."""

    file: str
    version: FileVersion
    images: dict[str, str]
    """The image IDs by full name.

    Names that a later archive also provides are left out.
    """


Catalog = tuple[LoadedArchive, ...]
"""The loaded archives, oldest first.

The order does not depend on the clock, which may be wrong on a board.
"""


def without_names(catalog: Catalog, names: Collection[str]) -> Catalog:
    """Return the catalog of imported image archives without the given image names.

    An archive with no names left stays in the catalog, so that its file is not loaded again.
    """
    return tuple(
        LoadedArchive(
            archive.file,
            archive.version,
            {name: image_id for name, image_id in archive.images.items() if name not in names},
        )
        for archive in catalog
    )


def with_archive(catalog: Catalog, newest: LoadedArchive) -> Catalog:
    """Return the catalog of imported image archives with `newest` added.

    If an earlier archive has an image of the same name, the image in `newest` takes precedence. The other
    images of a replaced file stay in the catalog without a file name, because pods may still use them.
    """
    others = tuple(
        msgspec.structs.replace(each, file="") if each.file == newest.file else each for each in catalog
    )
    return (*without_names(others, newest.images), newest)


class ImportedImages:
    """Loads the archives in `folder` and maps image references to the imported images.

    `pods` returns the pods whose images the node needs, or None while they are unknown.
    """

    def __init__(
        self,
        runtime: ImageManager,
        folder: Path,
        *,
        catalog_file: Path,
        pods: Callable[[], Iterable[core_v1.Pod] | None],
        on_loaded: Callable[[], None],
        problems: Problems,
    ) -> None:
        self._runtime = runtime
        self._folder = folder
        self._catalog_file = catalog_file
        self._pods = pods
        self._on_loaded = on_loaded
        self._problems = problems
        self._catalog = _read_catalog(catalog_file, problems)
        self._lock = asyncio.Lock()
        self._loaded = Signal()
        self._has_scanned = False
        self._files: Collection[str] = ()
        self._backoff = Backoff[tuple[str, FileVersion]](first=1.0, limit=300.0)
        self._retry_at: dict[tuple[str, FileVersion], float] = {}
        self._ignored_files: set[str] = set()

    @property
    def ids(self) -> Mapping[str, str]:
        """The IDs of all imported images by full name, oldest first."""
        return {name: image_id for archive in self._catalog for name, image_id in archive.images.items()}

    def name_for(self, image: str) -> str | None:
        """Return the name of the imported image that matches a pod's image reference, or None.

        If two names match, the more recent import is used.
        """
        candidates = local_names(image)
        return next((name for name in reversed(tuple(self.ids)) if name in candidates), None)

    async def find(self, image: str) -> ImageInfo | None:
        """Return the imported image that matches a reference, or None if there is none.

        Raises:
            ImageNotFound: The runtime no longer has the image, and its archive cannot be loaded again.
            RuntimeUnavailable: The runtime does not respond.
        """
        if not self._has_scanned:
            await self.scan()
        if parse_reference(image).digest:
            return await self._find_by_digest(image)
        name = self.name_for(image)
        if name is None:
            return None
        with contextlib.suppress(ImageNotFound):
            return await self._runtime.inspect(self.ids[name])
        await self.scan(restore=True)
        return await self._runtime.inspect(self.ids[name]) if name in self.ids else None

    async def wait_for(self, image: str) -> None:
        """Wait until an image that matches the reference has been imported."""
        await self._loaded.until(lambda: self.name_for(image) is not None)

    async def run(self) -> None:
        """Load image archives as they appear in the import directory, until canceled."""
        await self.scan()
        while True:
            await asyncio.sleep(SCAN_PERIOD_SECONDS)
            await self.scan()
            await self._release_deleted()

    async def scan(self, *, restore: bool = False) -> None:
        """Load the image archives that are new or changed. Failures are logged and retried.

        Args:
            restore: Whether to also reload unchanged archives if their images are missing from the runtime.
        """
        async with self._lock:
            files = await asyncio.to_thread(_list_archives, self._folder)
            self._files = files
            await self._warn_about_ignored_files()
            before = self._catalog
            # The images of a deleted archive stay in the catalog until no pod uses them.
            self._catalog = tuple(archive for archive in before if archive.file in files or archive.images)
            for file, version in self._retry_at.keys() - files.items():
                del self._retry_at[file, version]
                self._backoff.forget((file, version))
                self._problems.clear(ARCHIVE_DAMAGED, key=file)
                self._problems.clear(DECOMPRESSOR_MISSING, key=file)
            up_to_date = {(archive.file, archive.version) for archive in self._catalog}
            if restore:
                present = {image.id for image in await self._runtime.list()}
                up_to_date -= {
                    (archive.file, archive.version)
                    for archive in self._catalog
                    if not present.issuperset(archive.images.values())
                }
            for file, version in files.items():
                if (file, version) not in up_to_date:
                    await self._try_to_load(file, version)
            self._has_scanned = True
            if self._catalog != before:
                await self._save()

    async def _release_deleted(self) -> None:
        """End the import of unused images that have no archive, so that they can be garbage collected."""
        async with self._lock:
            names = {name for each in self._catalog if each.file not in self._files for name in each.images}
            if not names or (pods := self._pods()) is None:
                return
            for image in {image for pod in pods for image in image_references(pod)}:
                names.discard(self.name_for(image) or "")
                if (reference := parse_reference(image)).digest:
                    names = {
                        each for each in names if parse_reference(each).repository != reference.repository
                    }
            for name in names:
                try:
                    await self._runtime.untag(name)
                except ContainerRuntimeError as error:
                    log.warning("cannot remove the imported image %s, retrying: %s", name, error)
                    return
                log.info("the image %s is no longer imported, because no archive contains it", name)
                self._catalog = without_names(self._catalog, (name,))
                await self._save()

    async def _warn_about_ignored_files(self) -> None:
        ignored = await asyncio.to_thread(_list_other_files, self._folder)
        for name in sorted(ignored - self._ignored_files):
            log.warning(
                "%s is ignored, because the name of an image archive must end with one of: %s",
                self._folder / name,
                " ".join(ARCHIVE_SUFFIXES),
            )
        self._ignored_files = ignored

    async def _find_by_digest(self, image: str) -> ImageInfo | None:
        repository = parse_reference(image).repository
        ids = {each for name, each in self.ids.items() if parse_reference(name).repository == repository}
        if ids:
            with contextlib.suppress(ImageNotFound):
                found = await self._runtime.inspect(image)
                return found if found.id in ids else None
        return None

    async def _try_to_load(self, file: str, version: FileVersion) -> None:
        from edgekube.lib.oci.saved_images import MissingDecompressor, read_images  # noqa: PLC0415 - rarely needed

        clock = asyncio.get_running_loop().time
        key = (file, version)
        if clock() < self._retry_at.get(key, 0.0):
            return
        try:
            saved = await asyncio.to_thread(read_images, self._folder / file)
            mismatches = [architecture_mismatch(image.config.architecture, goarch()) for image in saved]
            if file.startswith(BUNDLE_PREFIX) and mismatches and all(mismatches):
                log.info("deleting the image archive %s, which is for another architecture", file)
                await asyncio.to_thread((self._folder / file).unlink)
                return
            images = await self._load(self._folder / file)
            cataloged = next((each for each in self._catalog if (each.file, each.version) == key), None)
            if cataloged is not None:
                images = {name: each for name, each in images.items() if name in cataloged.images}
        except MissingDecompressor as error:
            self._retry_at[key] = 0.0  # Each scan checks whether the program has been installed.
            self._problems.report(_missing_decompressor(file, error.program), key=file)
            return
        except (ContainerRuntimeError, OSError, ValueError) as error:
            self._problems.clear(DECOMPRESSOR_MISSING, key=file)
            is_first_failure = not self._retry_at.get(key)
            self._retry_at[key] = clock() + self._backoff.next(key)
            if is_first_failure and (damage := await asyncio.to_thread(_damage_of, self._folder / file)):
                self._retry_at[key] = float("inf")
                self._problems.report(_damaged_archive(self._folder / file, damage), key=file)
            else:
                # The cause may be temporary, such as a full disk.
                log.warning("cannot load the image archive %s, retrying: %s", file, error)
            return
        self._problems.clear(DECOMPRESSOR_MISSING, key=file)
        self._backoff.forget(key)
        self._retry_at.pop(key, None)
        self._catalog = with_archive(self._catalog, LoadedArchive(file, version, images))
        self._announce(file, images)

    async def _load(self, archive: Path) -> dict[str, str]:
        names = await self._runtime.load(archive)
        return {name: (await self._runtime.inspect(name)).id for name in names}

    def _announce(self, file: str, names: Collection[str]) -> None:
        log.info("loaded the image archive %s: %s", file, ", ".join(names) or "its images have no names")
        self._loaded.notify()
        self._on_loaded()

    async def _save(self) -> None:
        content = with_checksum(msgspec.json.encode(self._catalog))
        try:
            await asyncio.to_thread(write_changed, self._catalog_file, content)
        except OSError as error:
            log.warning(
                "cannot write the list of imported images to %s: %s", self._catalog_file, error.strerror
            )


def _read_catalog(path: Path, problems: Problems) -> Catalog:
    try:
        return msgspec.json.decode(read_checked(path), type=Catalog)
    except FileNotFoundError:
        return ()
    except (OSError, DamagedFile, msgspec.DecodeError):
        problems.repaired("ImageStoreRepaired", f"{path} is damaged, so all image archives are loaded again.")
        return ()


def _list_archives(folder: Path) -> dict[str, FileVersion]:
    """Return the image archives in `folder`, oldest first.

    The result maps each file name to a `FileVersion`, which is used to detect changes to the file.
    """
    found: list[tuple[FileVersion, str]] = []
    for path in folder.glob("*"):
        if path.name.lower().endswith(ARCHIVE_SUFFIXES):
            with contextlib.suppress(OSError):
                found.append((_version(path), path.name))
    return {name: version for version, name in sorted(found)}


def _list_other_files(folder: Path) -> set[str]:
    """Return the names in `folder` that are neither image archives nor hidden files, such as uploads."""
    return {path.name for path in folder.glob("[!.]*") if not path.name.lower().endswith(ARCHIVE_SUFFIXES)}


def _version(path: Path) -> FileVersion:
    status = path.stat()
    return status.st_mtime_ns, status.st_size


def _damage_of(archive: Path) -> str:
    """Describe the damage to an image archive, or return "" if it is intact or cannot be checked now."""
    from edgekube.lib.oci.saved_images import read_images, verify_layers  # noqa: PLC0415 - rarely needed

    try:
        read_images(archive)
        verify_layers(archive)
    except ValueError as error:
        return str(error)
    except OSError as error:
        return str(error) if error.errno in {None, errno.EIO} else ""
    return ""


def _missing_decompressor(file: str, program: str) -> Problem:
    return Problem(
        reason=DECOMPRESSOR_MISSING,
        message=f"The image archive {file} cannot be loaded, because {program} is not installed",
        values={"command": install_command(program)},
    )


def _damaged_archive(archive: Path, damage: str) -> Problem:
    return Problem(
        reason=ARCHIVE_DAMAGED,
        message=f"The image archive {archive.name} cannot be loaded: {damage}",
        values={"command": f"sudo rm -f {shlex.quote(str(archive.absolute()))}"},
    )
