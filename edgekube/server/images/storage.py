"""Verifies the files of a server's registry, and deletes those that no pushed image needs.

docker-registry stores each blob once, under its digest. A *link* file makes a blob part of a repository,
of which each namespace has one. The registry serves its files without checking them, so this module
does that.

`docker-registry garbage-collect` is not used. It needs tags, deletes the parts of multi-architecture images
(https://github.com/distribution/distribution/issues/3178), and cannot run during a push.

The registry's user owns the directory, so every path is opened without following links out of it.
"""

import asyncio
import errno
import hashlib
import logging
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from io import BufferedReader
from pathlib import Path
from typing import TypeVar, TypeVarTuple

from edgekube.api.errors import InsufficientStorage
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.beneath import open_beneath, open_regular, read_beneath
from edgekube.lib.filesystem.files import sync_file_system
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.oci.manifests import (
    INDEX_TYPE,
    MANIFEST_TYPE,
    Descriptor,
    Index,
    Manifest,
    digest_of,
)

log = logging.getLogger(__name__)

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")

BLOBS = "docker/registry/v2/blobs/sha256"
REPOSITORIES = "docker/registry/v2/repositories"
LAYER_LINKS = "_layers/sha256"
MANIFEST_LINKS = "_manifests/revisions/sha256"
UPLOADS = "_uploads"
MAX_JSON_BYTES = 1 << 20
MAX_REFERENCES = {INDEX_TYPE: 32, MANIFEST_TYPE: 256}
"""The maximum number of platforms in an index, and of blobs in a manifest."""
RESERVED_FRACTION = 0.06
"""The part of the disk that images leave free for the store. By default, a node evicts pods below 5%."""
VERIFIED_SECONDS = 3600.0
"""The time for which a verified blob is served without reading it again."""
PROTECTED_SECONDS = 7200.0
"""The time for which the blobs and uploads of an unfinished push are kept."""
MAX_PROTECTED_BLOBS = 10_000
ENTRY_BYTES = 128 << 10
"""The size that is added to each blob and upload of a namespace, so that empty ones cannot use all inodes."""
CHUNK_STATE_BYTES = 16 << 10
DAMAGE_ERRORS = frozenset({errno.EIO, errno.EBADMSG, errno.EUCLEAN})


class MissingContent(EdgekubeError):
    """A part of an image is not on this server, or it is not usable."""


@dataclass(frozen=True, slots=True)
class ImageContents:
    """The parts of an image that its index refers to."""

    manifests: tuple[Descriptor, ...]
    blobs: tuple[Descriptor, ...]
    """The configurations and the layers of all platforms."""


def references_of(media_type: str, data: bytes) -> tuple[Descriptor, ...]:
    """Return the manifests that an OCI index lists, or the blobs that an OCI manifest lists.

    Raises:
        MalformedData: The document is invalid or too large.
    """
    if media_type not in MAX_REFERENCES:
        raise MalformedData(f"the media type must be {MANIFEST_TYPE} or {INDEX_TYPE}")
    if len(data) > MAX_JSON_BYTES:
        raise MalformedData(f"it is larger than {MAX_JSON_BYTES} bytes")
    if media_type == INDEX_TYPE:
        references = decode_json(data, Index).manifests
    else:
        manifest = decode_json(data, Manifest)
        references = (manifest.config, *manifest.layers)
    if len(references) > MAX_REFERENCES[media_type]:
        raise MalformedData(f"it has more than {MAX_REFERENCES[media_type]} entries")
    return references


class ImageStorage:
    """The directory in which the registry stores its data.

    The methods block, and raise OSError if the disk fails. Call them through `run`. Repositories and
    digests become parts of paths, so the caller must have validated them.
    """

    def __init__(self, folder: Path, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._folder = folder
        self._clock = clock
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="images")
        self._verified: dict[str, tuple[tuple[int, ...], float]] = {}
        """The identity of each verified file and the time of the verification, by digest."""
        self._protected: dict[tuple[str, str], float] = {}
        """The time until which each blob of an unfinished push is kept, by repository and digest."""
        self._has_deleted_damage = False
        self.content_lost = asyncio.Event()
        """Set when a blob that an image needs has turned out to be damaged or missing."""

    async def run(self, method: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """Call a method in the storage's own thread.

        There is only one thread. A blob that many nodes request is therefore verified only once, and garbage
        collection cannot overlap with `protect`.
        """
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, method, *arguments)
        finally:
            if self._has_deleted_damage:
                self._has_deleted_damage = False
                self.content_lost.set()

    def close(self) -> None:
        """Let the storage's thread exit."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def open_blob(self, digest: str) -> BufferedReader:
        """Open a blob for reading, without verifying it. Raise FileNotFoundError if it is missing."""
        with self._opened(f"{_blob_folder(digest)}/data") as descriptor:
            return os.fdopen(open_regular(descriptor), "rb")

    def has(self, repository: str, digest: str) -> bool:
        """Return whether a repository has an intact blob or manifest. A damaged one is deleted."""
        links = (LAYER_LINKS, MANIFEST_LINKS)
        return any(self._is_linked(repository, each, digest) for each in links) and self._verify(digest)

    def has_blob_file(self, repository: str, blob: Descriptor) -> bool:
        """Return whether a repository has a layer or configuration of the right size, without reading it."""
        with suppress(FileNotFoundError), self.open_blob(blob.digest) as file:
            is_complete = os.fstat(file.fileno()).st_size == blob.size
            return is_complete and self._is_linked(repository, LAYER_LINKS, blob.digest)
        return False

    def read(self, repository: str, digest: str, *, offset: int, limit: int) -> bytes:
        """Return up to `limit` bytes of a blob or manifest. Raise MissingContent unless it is intact."""
        if not self.has(repository, digest):
            raise MissingContent(f"{digest} is missing")
        with self.open_blob(digest) as file:
            file.seek(offset)
            return file.read(limit)

    def read_json(self, repository: str, digest: str) -> bytes:
        """Return a manifest or a configuration. Raise MissingContent if it is missing or too large."""
        data = self.read(repository, digest, offset=0, limit=MAX_JSON_BYTES)
        if digest_of(data) != digest:
            self._verified.pop(digest, None)
            raise MissingContent(f"{digest} is damaged, or larger than {MAX_JSON_BYTES} bytes")
        return data

    def contents(self, repository: str, digest: str) -> ImageContents:
        """Return the parts of the image whose index has this digest.

        Raises:
            MissingContent: The index or a manifest is missing or invalid. The blobs are not checked.
        """
        manifests = self._references(repository, digest, media_type=INDEX_TYPE)
        blobs = {
            blob.digest: blob
            for manifest in manifests
            for blob in self._references(repository, manifest.digest, media_type=MANIFEST_TYPE)
        }
        return ImageContents(manifests, tuple(blobs.values()))

    def is_complete(self, repository: str, digest: str) -> bool:
        """Return whether all parts of an image are present. Layers are verified only when they are served."""
        try:
            return all(
                self.has_blob_file(repository, blob) for blob in self.contents(repository, digest).blobs
            )
        except MissingContent:
            return False

    def used_bytes(self, repository: str) -> int:
        """Return the size of a repository's blobs and unfinished uploads. Any thread may call this."""
        total = 0
        # Uploads come first, so that one that becomes a blob in the meantime is not missed.
        for kind in (UPLOADS, LAYER_LINKS, MANIFEST_LINKS):
            parent = f"{REPOSITORIES}/{repository}/{kind}"
            for name in self._list(parent):
                folder = f"{parent}/{name}" if kind == UPLOADS else _blob_folder(name)
                # The registry writes a file with the state of the hash for each chunk of an upload.
                chunks = self._list(f"{folder}/hashstates/sha256") if kind == UPLOADS else ()
                total += ENTRY_BYTES + len(chunks) * CHUNK_STATE_BYTES
                with suppress(FileNotFoundError), self._opened(f"{folder}/data") as descriptor:
                    total += os.fstat(descriptor).st_size
        return total

    def disk_bytes(self) -> tuple[int, int]:
        """Return the size of the disk and its free space."""
        disk = shutil.disk_usage(
            next(each for each in (self._folder, *self._folder.parents) if each.exists())
        )
        return disk.total, disk.free

    def require_space(self, size_bytes: int) -> None:
        """Raise InsufficientStorage if storing this many bytes would leave too little of the disk free."""
        total, free = self.disk_bytes()
        reserved_bytes = total * RESERVED_FRACTION
        if free - size_bytes < reserved_bytes:
            raise InsufficientStorage(
                f"the server's disk is too full to store the image. It has {free / 1e6:.0f} MB free, "
                f"and {reserved_bytes / 1e6:.0f} MB must stay free for the cluster's data. List the images "
                "with `edgekube image list -A` and delete some, or free other space on the server"
            )

    def protect(self, repository: str, digest: str) -> None:
        """Prepare for a push that uses this blob or manifest, and keep it until a PushedImage refers to it.

        A damaged file with this digest is deleted, because the registry would prefer it to the upload.
        """
        self._verify(digest)
        self._protected.pop((repository, digest), None)
        self._protected[repository, digest] = self._clock() + PROTECTED_SECONDS
        if len(self._protected) > MAX_PROTECTED_BLOBS:
            del self._protected[next(iter(self._protected))]

    def sync(self) -> None:
        """Make everything that the registry has stored survive a power cut."""
        sync_file_system(self._folder)

    def manifests(self) -> dict[str, set[str]]:
        """Return the digests of all stored indexes and manifests, by repository."""
        return {
            repository: {
                f"sha256:{name}" for name in self._list(f"{REPOSITORIES}/{repository}/{MANIFEST_LINKS}")
            }
            for repository in self._list(REPOSITORIES)
        }

    def collect_garbage(self, images: Mapping[str, Iterable[str]]) -> None:
        """Delete all data except that of the given images and of unfinished pushes.

        Args:
            images: The index digests of the images to keep, by repository.
        """
        needed = {
            (repository, part)
            for repository, digests in images.items()
            for digest in digests
            for part in self._reachable(repository, digest)
        }
        now = self._clock()
        self._protected = {
            blob: until for blob, until in self._protected.items() if until > now and blob not in needed
        }
        needed.update(self._protected)
        for repository in self._list(REPOSITORIES):
            self._remove_abandoned_uploads(f"{REPOSITORIES}/{repository}/{UPLOADS}")
            for links in (MANIFEST_LINKS, LAYER_LINKS):
                for name in self._list(f"{REPOSITORIES}/{repository}/{links}"):
                    if (repository, f"sha256:{name}") not in needed:
                        self._remove(f"{REPOSITORIES}/{repository}/{links}/{name}")
        kept = {digest for _, digest in needed}
        for prefix in self._list(BLOBS):
            for name in self._list(f"{BLOBS}/{prefix}"):
                if f"sha256:{name}" not in kept:
                    self._verified.pop(f"sha256:{name}", None)
                    self._remove(f"{BLOBS}/{prefix}/{name}")

    def _reachable(self, repository: str, digest: str) -> set[str]:
        """Return the digests of an image's parts, as far as its index and manifests are readable."""
        found = {digest}
        with suppress(MissingContent):
            for manifest in self._references(repository, digest, media_type=INDEX_TYPE):
                found.add(manifest.digest)
                with suppress(MissingContent):
                    blobs = self._references(repository, manifest.digest, media_type=MANIFEST_TYPE)
                    found.update(blob.digest for blob in blobs)
        return found

    def _references(self, repository: str, digest: str, *, media_type: str) -> tuple[Descriptor, ...]:
        if not self._is_linked(repository, MANIFEST_LINKS, digest):
            raise MissingContent(f"the manifest {digest} is missing")
        try:
            return references_of(media_type, self.read_json(repository, digest))
        except MalformedData as error:
            raise MissingContent(f"the manifest {digest} is invalid: {error}") from error

    def _is_linked(self, repository: str, links: str, digest: str) -> bool:
        path = f"{REPOSITORIES}/{repository}/{links}/{digest.removeprefix('sha256:')}/link"
        try:
            # A power cut can leave the file empty.
            return read_beneath(self._folder, path, limit=2 * len(digest)) == digest.encode()
        except FileNotFoundError:
            return False

    def _verify(self, digest: str) -> bool:
        """Return whether a blob exists and matches its digest. Delete it if it is damaged."""
        try:
            with self.open_blob(digest) as file:
                about = os.fstat(file.fileno())
                identity = (about.st_ino, about.st_size, about.st_mtime_ns)
                verified_identity, verified_at = self._verified.get(digest, ((), 0.0))
                if identity == verified_identity and self._clock() - verified_at < VERIFIED_SECONDS:
                    return True
                if f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}" == digest:
                    self._verified[digest] = (identity, self._clock())
                    return True
        except FileNotFoundError:
            return False
        except OSError as error:
            if error.errno not in DAMAGE_ERRORS:
                raise
        log.warning("deleting the blob %s of a pushed image, because it is damaged", digest)
        self._remove(_blob_folder(digest))
        self._has_deleted_damage = True
        return False

    def _remove_abandoned_uploads(self, uploads: str) -> None:
        for name in self._list(uploads):
            with suppress(FileNotFoundError):
                # The registry creates and extends the file `data`, unless it was interrupted at the start.
                newest = "data" if "data" in self._list(f"{uploads}/{name}") else "."
                with self._opened(f"{uploads}/{name}/{newest}") as descriptor:
                    age = time.time() - os.fstat(descriptor).st_mtime
                if abs(age) > PROTECTED_SECONDS:
                    self._remove(f"{uploads}/{name}")

    def _list(self, path: str) -> list[str]:
        with suppress(FileNotFoundError, NotADirectoryError), self._opened(path) as descriptor:
            return os.listdir(f"/proc/self/fd/{descriptor}")  # noqa: PTH208 - only the names are needed
        return []

    def _remove(self, path: str) -> None:
        parent, _, name = path.rpartition("/")
        with suppress(FileNotFoundError), self._opened(parent) as descriptor:
            try:
                os.unlink(name, dir_fd=descriptor)
            except IsADirectoryError:
                shutil.rmtree(name, dir_fd=descriptor)

    @contextmanager
    def _opened(self, path: str) -> Iterator[int]:
        descriptor = open_beneath(self._folder, path)
        try:
            yield descriptor
        finally:
            os.close(descriptor)


def _blob_folder(digest: str) -> str:
    name = digest.removeprefix("sha256:")
    return f"{BLOBS}/{name[:2]}/{name}"
