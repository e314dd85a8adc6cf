"""Manage the images that an administrator imported from archives.

The archives are files in the node's `images` folder. `edgekube image import` puts them there, and a file that
is copied there by other means works too. The agent loads each archive into the container runtime once and
records the ID of each image in a catalog on disk.

Pods get an imported image by that ID, never by the runtime's tag, because a pull can move a tag to a private
image. See docs/reference/images.md for the rules that users rely on.
"""

import asyncio
import contextlib
import errno
import logging
import shlex
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import msgspec

from edgekube.host.runtime.base import ContainerRuntimeError, ImageInfo, ImageManager, ImageNotFound
from edgekube.lib.aio import Signal
from edgekube.lib.backoff import Backoff
from edgekube.lib.debian_packages import install_command
from edgekube.lib.filesystem.checked import DamagedFile, read_checked, with_checksum
from edgekube.lib.filesystem.files import sync_folder, write_changed
from edgekube.lib.oci.reference import local_names, parse_reference
from edgekube.lib.problems import Problem, Problems

log = logging.getLogger(__name__)

ARCHIVE_SUFFIXES = (".tar", ".tar.gz", ".tgz", ".tar.xz", ".tar.bz2", ".tbz", ".tar.zst", ".tzst", ".tar.lz4")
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

    Names that were removed, or that a later archive also provides, are left out.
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

    If an earlier archive has an image of the same name, the image in `newest` takes precedence.
    """
    others = tuple(archive for archive in catalog if archive.file != newest.file)
    return (*without_names(others, newest.images), newest)


class ImportedImages:
    """Loads the archives in `folder` and maps image references to the imported images."""

    def __init__(
        self,
        runtime: ImageManager,
        folder: Path,
        *,
        catalog_file: Path,
        on_loaded: Callable[[], None],
        problems: Problems,
    ) -> None:
        self._runtime = runtime
        self._folder = folder
        self._catalog_file = catalog_file
        self._on_loaded = on_loaded
        self._problems = problems
        self._catalog = _read_catalog(catalog_file, problems)
        self._lock = asyncio.Lock()
        self._loaded = Signal()
        self._has_scanned = False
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
        while True:
            await self.scan()
            await asyncio.sleep(SCAN_PERIOD_SECONDS)

    async def scan(self, *, restore: bool = False) -> None:
        """Load the image archives that are new or changed. Failures are logged and retried.

        Args:
            restore: Whether to also reload unchanged archives if their images are missing from the runtime.
        """
        async with self._lock:
            files = await asyncio.to_thread(_list_archives, self._folder)
            await self._warn_about_ignored_files()
            before = self._catalog
            # An image stays imported if its archive is lost, because the runtime still has it.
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
                try:
                    await self._save(self._catalog)
                except OSError as error:
                    log.warning(
                        "cannot write the list of imported images to %s: %s",
                        self._catalog_file,
                        error.strerror,
                    )

    async def add(self, staged: str, file: str) -> Mapping[str, str]:
        """Import an uploaded image archive, and rename it from `staged` to `file` on success.

        Both are file names in the archive directory. An archive that the runtime rejects therefore never
        replaces a working archive.

        Returns:
            The IDs of the archive's images by full name.

        Raises:
            ContainerRuntimeError: The runtime rejected the archive.
            OSError: The archive or the list of imported images cannot be written.
        """
        await self.scan()
        async with self._lock:
            images = await self._load(self._folder / staged)
            version = await asyncio.to_thread(_rename, self._folder / staged, self._folder / file)
            await self._save(with_archive(self._catalog, LoadedArchive(file, version, images)))
            self._announce(file, images)
            await asyncio.to_thread(self._delete_empty_archives)
        return images

    async def forget(self, names: Collection[str]) -> None:
        """Remove names from the list of imported images, and delete archives with no names left.

        Raises:
            OSError: An archive cannot be deleted, or the list cannot be written.
        """
        async with self._lock:
            catalog = without_names(self._catalog, names)
            if catalog == self._catalog:
                return
            self._catalog = catalog
            # The archives are deleted first, because a full disk has no room for the new catalog before that.
            await asyncio.to_thread(self._delete_empty_archives)
            await self._save(catalog)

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
            await asyncio.to_thread(read_images, self._folder / file)
            images = await self._load(self._folder / file)
            cataloged = next((each for each in self._catalog if (each.file, each.version) == key), None)
            if cataloged is not None:
                images = await self._keep_only(images, cataloged.images)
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

    async def _keep_only(self, loaded: Mapping[str, str], names: Collection[str]) -> dict[str, str]:
        """Remove the image names that a reloaded archive has restored, but that are no longer imported.

        Loading an archive tags all of its images, including those that `edgekube image rm` had removed.

        Returns:
            The IDs of the loaded images whose names are in `names`, by name.
        """
        for name in loaded.keys() - self.ids.keys():
            await self._runtime.untag(name)
        return {name: image_id for name, image_id in loaded.items() if name in names}

    def _announce(self, file: str, names: Collection[str]) -> None:
        log.info("loaded the image archive %s: %s", file, ", ".join(names) or "its images have no names")
        self._loaded.notify()
        self._on_loaded()

    async def _save(self, catalog: Catalog) -> None:
        content = with_checksum(msgspec.json.encode(catalog))
        await asyncio.to_thread(write_changed, self._catalog_file, content)
        self._catalog = catalog

    def _delete_empty_archives(self) -> None:
        files = _list_archives(self._folder)
        for archive in self._catalog:
            if not archive.images and files.get(archive.file) == archive.version:
                (self._folder / archive.file).unlink()
                sync_folder(self._folder)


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


def _rename(source: Path, target: Path) -> FileVersion:
    source.replace(target)
    sync_folder(target.parent)
    return _version(target)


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
