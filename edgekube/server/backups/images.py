"""Stores the pushed images that the server's backups refer to.

Layers are compressed and named by their digests, so restic would gain nothing. It would also read all of them
for each backup. Each blob is instead stored once, in the encrypted chunks in which servers copy images from
each other. A server that lacks an image therefore uses the destination like another server.

A chunk's name and key depend on the repository, so a user cannot get another namespace's image by its digest.
"""

import asyncio
import hmac
import logging
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Protocol

import msgspec

from edgekube.api.edge.problems import shortened
from edgekube.api.edge.pushed_images import repository_namespace
from edgekube.apiserver.store.base import StoreError
from edgekube.apiserver.store.encryption import open_file, seal_file
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.oci.manifests import INDEX_TYPE, MANIFEST_TYPE
from edgekube.server.backups.image_plan import Blob, Image, plan_images
from edgekube.server.backups.rclone import Rclone
from edgekube.server.backups.settings import BackupError
from edgekube.server.images.replication import CHUNK_BYTES, Chunk, ReadChunk
from edgekube.server.images.storage import MissingContent, references_of

log = logging.getLogger(__name__)

CHUNKS = "images/chunks"
LISTS = "images/lists"
"""The directory with one file for each backup of the server, which lists the images that it needs."""

Images = Mapping[str, set[str]]
"""The digests of image indexes, by repository."""


class LocalImages(Protocol):
    """The pushed images of this server."""

    async def needed(self) -> Images:
        """Return the images that the cluster's objects refer to."""

    async def read(self, chunk: Chunk) -> bytes:
        """Return a chunk. Raise MissingContent unless its blob is intact."""

    def names(self) -> Mapping[tuple[str, str], str]:
        """Return the name of each image, by the repository and the digest of its newest push."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageBackup:
    """The result of backing up the images."""

    stored: frozenset[tuple[str, str]] = frozenset()
    """The repository and the digest of each image that is complete at the destination."""
    refusal: str = ""
    """A message that names the images for which there is no room."""


class ImageArchive:
    """The images at a destination whose master key is `key`. All methods raise BackupError."""

    def __init__(self, files: Rclone, key: str) -> None:
        self._files = files
        self._name_key = hmac.digest(key.encode(), b"edgekube image names", "sha256")
        self._key = hmac.digest(key.encode(), b"edgekube images", "sha256")
        self._overhead_bytes = len(seal_file(self._key, b"", ""))
        self._lock = asyncio.Lock()

    async def read(self, chunk: Chunk) -> bytes:
        """Return a chunk of an image."""
        if (data := await self._open(CHUNKS, self._name(chunk))) is None:
            raise BackupError(f"the backup of {chunk.digest} is damaged")
        return data

    async def store(self, backup: str, local: LocalImages, *, max_bytes: int) -> ImageBackup:
        """Upload the missing images of the server's newest backup, which has the full ID `backup`.

        This skips a blob that the server lacks. The problem PushedImageMissing reports that. The images do
        not grow beyond `max_bytes`, but a lower value alone deletes nothing.
        """
        async with self._lock:
            images = await self._list(backup) if backup in await self._files.names(LISTS) else None
            if images is None and (images := await local.needed()):
                await self._write(LISTS, backup, data=msgspec.json.encode(images))
            if not images:
                return ImageBackup()
            sizes = await self._files.sizes(CHUNKS)
            room = max(max_bytes, sum(sizes.values()))
            names = local.names()
            wanted = await self._inspect(images, local, sizes=sizes)
            wanted.sort(key=lambda each: (each.repository, each.digest) not in names)
            kept, expendable = await self._divide(wanted, local, sizes=sizes, room=room)
            planned = set(_keys(kept))

            async def make_room(name: str, size: int) -> bool:
                while sum(sizes.values()) - sizes.get(name, 0) + size > room:
                    if not expendable:
                        planned.clear()
                        return False
                    victim, owner = expendable.popitem()
                    if owner:
                        log.warning("deleting the backup of %s, whose namespace exceeds its share", owner)
                    await self._files.delete(f"{CHUNKS}/{victim}")
                    del sizes[victim]
                return True

            await self._upload(_blobs_in(kept), local, sizes=sizes, admits=make_room)
        stored = _keys(each for each in wanted if self._has_all(each.blobs, sizes))
        omitted = _keys(wanted) - planned - stored
        return ImageBackup(stored=stored, refusal=_refusal(omitted, names))

    async def _divide(
        self, wanted: Sequence[Image], local: LocalImages, *, sizes: Mapping[str, int], room: int
    ) -> tuple[list[Image], dict[str, str]]:
        """Return the images that get space, and the files that may give way, with the least useful last.

        A file maps to the complete image that its deletion would destroy, or to "".
        """
        unknown = sizes.keys() - self._files_of(_blobs_in(wanted), sizes)
        kept = plan_images(wanted, room - sum(sizes[name] for name in unknown))
        if len(kept) == len(wanted):
            return kept, {}
        lists = [await self._list(name) for name in await self._files.names(LISTS)]
        listed = await self._inspect(_union(filter(None, lists)), local, sizes=sizes)
        current = _keys(wanted)
        earlier = [
            each for each in listed if each.is_stored and (each.repository, each.digest) not in current
        ]
        unknown -= self._files_of(_blobs_in(earlier), sizes)
        # The backup with a damaged list may need any file.
        settled = unknown if None in lists else set()
        candidates = [*wanted, *earlier]
        kept = plan_images(candidates, room - sum(sizes[name] for name in settled))
        settled |= self._files_of(_blobs_in(kept), sizes)
        # After a restore, the destination has the only copy of an image until the server has fetched it.
        for blob in set(_blobs_in(each for each in wanted if each.is_stored)).difference(_blobs_in(kept)):
            try:
                await _read_locally(local, Chunk(blob.repository, blob.digest, 0))
            except MissingContent:
                settled |= self._files_of([blob], sizes)
        expendable: dict[str, str] = {}
        for image in (each for each in candidates if each.is_stored):
            if files := sorted(self._files_of(image.blobs, sizes) - settled):
                expendable |= dict.fromkeys(files, "") | {files[-1]: f"{image.repository}/{image.digest}"}
                settled.update(files)
        # An interrupted deletion can have left the later chunks of an image that is now kept.
        settled.update(self._name(chunk) for blob in _blobs_in(kept) for chunk, _ in _chunks_of(blob))
        return kept, expendable | dict.fromkeys(sorted(sizes.keys() - settled), "")

    async def _inspect(self, images: Images, local: LocalImages, *, sizes: Mapping[str, int]) -> list[Image]:
        """Describe the images whose manifests are all on this server or at the destination."""

        async def read(chunk: Chunk) -> bytes:
            with suppress(MissingContent):
                return await _read_locally(local, chunk)
            if (name := self._name(chunk)) in sizes and (data := await self._open(CHUNKS, name)):
                return data
            raise MissingContent(chunk.digest)

        found = []
        for repository, digest in sorted((each, digest) for each in images for digest in images[each]):
            blobs, is_complete = await _blobs_of({repository: {digest}}, read)
            if is_complete:
                space = {
                    each: each.size + (each.size + CHUNK_BYTES - 1) // CHUNK_BYTES * self._overhead_bytes
                    for each in blobs
                }
                is_stored = self._has_all(blobs, sizes)
                found.append(Image(repository=repository, digest=digest, blobs=space, is_stored=is_stored))
        return found

    def _has_all(self, blobs: Iterable[Blob], sizes: Mapping[str, int]) -> bool:
        return all(
            sizes.get(self._name(chunk)) == size + self._overhead_bytes
            for blob in blobs
            for chunk, size in _chunks_of(blob)
        )

    def _files_of(self, blobs: Iterable[Blob], stored: Container[str]) -> set[str]:
        return {
            name
            for blob in blobs
            for name in takewhile(stored.__contains__, (self._name(chunk) for chunk, _ in _chunks_of(blob)))
        }

    async def _upload(
        self,
        blobs: Iterable[Blob],
        local: LocalImages,
        *,
        sizes: dict[str, int],
        admits: Callable[[str, int], Awaitable[bool]],
    ) -> None:
        """Write the chunks that do not have the right size in `sizes`, and add them to it."""
        for blob in blobs:
            with suppress(MissingContent):
                for chunk, size in _chunks_of(blob):
                    # An interrupted upload leaves a shorter file.
                    if sizes.get(name := self._name(chunk)) == size + self._overhead_bytes:
                        continue
                    data = await _read_locally(local, chunk)
                    if len(data) != size or not await admits(name, size + self._overhead_bytes):
                        break
                    await self._write(CHUNKS, name, data=data)
                    sizes[name] = size + self._overhead_bytes
        await self._files.sync()

    async def verify(self, local: LocalImages) -> str:
        """Read all chunks, and replace damaged ones from this server. Return the remaining damage, or ""."""
        async with self._lock:
            sizes = await self._files.sizes(CHUNKS)
            intact = {
                name: size for name, size in sizes.items() if await self._open(CHUNKS, name) is not None
            }

            async def exists(name: str, _size: int) -> bool:
                return name in sizes

            if intact != sizes:
                blobs, _ = await _blobs_of(await local.needed(), partial(_read_locally, local))
                await self._upload(blobs, local, sizes=intact, admits=exists)
        if damaged := sizes.keys() - intact.keys():
            return f"the backups of pushed images are damaged: {self._files.url}/{CHUNKS}/{min(damaged)}"
        return ""

    async def prune(self, local: LocalImages, *, backups: Callable[[], Awaitable[Iterable[str]]]) -> None:
        """Delete the images that neither the cluster nor a backup needs.

        Args:
            backups: Returns the IDs of the server's backups. Another server can add one at any time, so this
                is called after the files were listed.
        """
        async with self._lock:
            stored = await self._files.names(CHUNKS)
            lists = await self._files.names(LISTS)
            obsolete = lists.difference(await backups())

            async def read(chunk: Chunk) -> bytes:
                if self._name(chunk) not in stored:
                    raise MissingContent(chunk.digest)
                return await self.read(chunk)

            needed = [await local.needed()]
            for name in lists - obsolete:
                if (images := await self._list(name)) is None:
                    return  # Until that backup has expired, any image may be needed.
                needed.append(images)
            blobs, _ = await _blobs_of(_union(needed), read)
            for name in stored - self._files_of(blobs, stored):
                await self._files.delete(f"{CHUNKS}/{name}")
            for name in obsolete:
                await self._files.delete(f"{LISTS}/{name}")

    def _name(self, chunk: Chunk) -> str:
        text = f"{chunk.repository} {chunk.digest} {chunk.offset}"
        return hmac.digest(self._name_key, text.encode(), "sha256").hex()

    async def _list(self, backup: str) -> Images | None:
        data = await self._open(LISTS, backup)
        return None if data is None else decode_json(data, dict[str, set[str]])

    async def _open(self, folder: str, name: str) -> bytes | None:
        """Return the decrypted content of a file, or None if it is damaged."""
        sealed = await self._files.read(f"{folder}/{name}", limit=CHUNK_BYTES + self._overhead_bytes)
        with suppress(StoreError):
            return await asyncio.to_thread(open_file, self._key, sealed, name)
        return None

    async def _write(self, folder: str, name: str, *, data: bytes) -> None:
        await self._files.write(f"{folder}/{name}", await asyncio.to_thread(seal_file, self._key, data, name))


async def _read_locally(local: LocalImages, chunk: Chunk) -> bytes:
    try:
        return await local.read(chunk)
    except OSError as error:
        raise BackupError(f"the server cannot read its pushed images: {error}") from error


def _refusal(omitted: Iterable[tuple[str, str]], names: Mapping[tuple[str, str], str]) -> str:
    ordered = sorted(omitted, key=lambda each: (each not in names, each))
    labels = []
    for key in ordered:
        namespace = repository_namespace(key[0])
        labels.append(f"{namespace}/{names[key]}" if key in names else f"earlier pushes in {namespace}")
    if not labels:
        return ""
    listed = shortened(list(dict.fromkeys(labels)))
    return f"these pushed images have no backup, because they exceed their namespace's share: {listed}"


def _union(lists: Iterable[Images]) -> Images:
    union: dict[str, set[str]] = {}
    for images in lists:
        for repository, digests in images.items():
            union.setdefault(repository, set()).update(digests)
    return union


def _keys(images: Iterable[Image]) -> frozenset[tuple[str, str]]:
    return frozenset((each.repository, each.digest) for each in images)


def _blobs_in(images: Iterable[Image]) -> Iterable[Blob]:
    return dict.fromkeys(blob for each in images for blob in each.blobs)


def _chunks_of(blob: Blob) -> Iterator[tuple[Chunk, int]]:
    """Yield the chunks with their sizes. A manifest can state any size, so the caller must limit them."""
    for offset in range(0, blob.size, CHUNK_BYTES):
        yield Chunk(blob.repository, blob.digest, offset), min(CHUNK_BYTES, blob.size - offset)


async def _blobs_of(images: Images, read: ReadChunk) -> tuple[Iterable[Blob], bool]:
    """Return the manifests and their blobs, and whether all manifests could be read."""
    blobs: dict[Blob, None] = {}
    is_complete = True
    pending = [(Chunk(each, digest, 0), INDEX_TYPE) for each, digests in images.items() for digest in digests]
    while pending:
        document, media_type = pending.pop()
        try:
            data = await read(document)
            parts = references_of(media_type, data)
        except (MissingContent, MalformedData):
            is_complete = False
            continue
        blobs[Blob(repository=document.repository, digest=document.digest, size=len(data))] = None
        for part in parts:
            if media_type == INDEX_TYPE:
                pending.append((Chunk(document.repository, part.digest, 0), MANIFEST_TYPE))
            else:
                blobs[Blob(repository=document.repository, digest=part.digest, size=max(0, part.size))] = None
    return blobs, is_complete
