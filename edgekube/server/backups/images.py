"""Stores the pushed images that the server's backups refer to.

Layers are compressed and named by their digests, so restic would gain nothing. It would also read all of them
for each backup. Each blob is instead stored once, in the encrypted chunks in which servers copy images from
each other. A server that lacks an image therefore uses the destination like another server.

A chunk's name and key depend on the namespace, so a user cannot get another namespace's image by its digest.
"""

import asyncio
import hmac
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import takewhile
from typing import Protocol

import msgspec

from edgekube.apiserver.store.base import StoreError
from edgekube.apiserver.store.encryption import open_file, seal_file
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.oci.manifests import INDEX_TYPE, MANIFEST_TYPE
from edgekube.server.backups.rclone import Rclone
from edgekube.server.backups.settings import BackupError
from edgekube.server.images.replication import CHUNK_BYTES, Chunk, ReadChunk
from edgekube.server.images.storage import MissingContent, references_of

CHUNKS = "images/chunks"
LISTS = "images/lists"
"""The directory with one file for each backup of the server, which lists the images that it needs."""

Images = Mapping[str, set[str]]
"""The digests of image indexes, by namespace."""


class LocalImages(Protocol):
    """The pushed images of this server."""

    async def needed(self) -> Images:
        """Return the images that the cluster's objects refer to."""

    async def read(self, chunk: Chunk) -> bytes:
        """Return a chunk. Raise MissingContent unless its blob is intact."""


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

    async def store(self, backup: str, local: LocalImages, *, max_bytes: int) -> bool:
        """Upload the missing images of the server's newest backup, which has the full ID `backup`.

        This skips a blob that the server lacks. The problem PushedImageMissing reports that.

        Returns:
            False if a blob was omitted, because all images together would exceed `max_bytes`.
        """
        async with self._lock:
            images = await self._list(backup) if backup in await self._files.names(LISTS) else None
            if images is None and (images := await local.needed()):
                await self._write(LISTS, backup, data=msgspec.json.encode(images))
            if not images:
                return True
            sizes = await self._files.sizes(CHUNKS)

            def fits(name: str, size: int) -> bool:
                return sum(sizes.values()) - sizes.get(name, 0) + size <= max_bytes

            return await self._upload(images, local, sizes=sizes, admits=fits)

    async def _upload(
        self, images: Images, local: LocalImages, *, sizes: dict[str, int], admits: Callable[[str, int], bool]
    ) -> bool:
        """Write the chunks that do not have the right size in `sizes`, and add them to it.

        Returns:
            Whether `admits` has accepted the name and the size of each such chunk.
        """
        is_complete = True
        try:
            async for blob in _blobs_of(images, local.read):
                with suppress(MissingContent):
                    for chunk, size in blob:
                        # An interrupted upload leaves a shorter file.
                        if sizes.get(name := self._name(chunk)) == size + self._overhead_bytes:
                            continue
                        if len(data := await local.read(chunk)) != size:
                            break
                        if not admits(name, size + self._overhead_bytes):
                            is_complete = False
                            break
                        await self._write(CHUNKS, name, data=data)
                        sizes[name] = size + self._overhead_bytes
        except OSError as error:
            raise BackupError(f"the server cannot read its pushed images: {error}") from error
        await self._files.sync()
        return is_complete

    async def verify(self, local: LocalImages) -> str:
        """Read all chunks, and replace damaged ones from this server. Return the remaining damage, or ""."""
        async with self._lock:
            sizes = await self._files.sizes(CHUNKS)
            intact = {
                name: size for name, size in sizes.items() if await self._open(CHUNKS, name) is not None
            }
            if intact != sizes:
                await self._upload(
                    await local.needed(), local, sizes=intact, admits=lambda name, _: name in sizes
                )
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

            needed = dict(await local.needed())
            for name in lists - obsolete:
                if (images := await self._list(name)) is None:
                    return  # Until that backup has expired, any image may be needed.
                needed |= {each: needed.get(each, set()) | images[each] for each in images}
            kept: set[str] = set()
            async for blob in _blobs_of(needed, read):
                kept.update(takewhile(stored.__contains__, (self._name(chunk) for chunk, _ in blob)))
            for name in stored - kept:
                await self._files.delete(f"{CHUNKS}/{name}")
            for name in obsolete:
                await self._files.delete(f"{LISTS}/{name}")

    def _name(self, chunk: Chunk) -> str:
        text = f"{chunk.namespace} {chunk.digest} {chunk.offset}"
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


def _chunks_of(namespace: str, digest: str, *, size: int) -> Iterator[tuple[Chunk, int]]:
    for offset in range(0, size, CHUNK_BYTES):
        yield Chunk(namespace, digest, offset), min(CHUNK_BYTES, size - offset)


async def _blobs_of(images: Images, read: ReadChunk) -> AsyncIterator[Iterator[tuple[Chunk, int]]]:
    """Yield the chunks of each manifest and blob, with their sizes. This omits a missing manifest's blobs.

    A manifest can state any size, so the caller must leave a blob at the first chunk that does not exist.
    """
    pending = [(Chunk(each, digest, 0), INDEX_TYPE) for each, digests in images.items() for digest in digests]
    while pending:
        document, media_type = pending.pop()
        try:
            data = await read(document)
            parts = references_of(media_type, data)
        except (MissingContent, MalformedData):
            continue
        yield _chunks_of(document.namespace, document.digest, size=len(data))
        for part in parts:
            if media_type == INDEX_TYPE:
                pending.append((Chunk(document.namespace, part.digest, 0), MANIFEST_TYPE))
            else:
                yield _chunks_of(document.namespace, part.digest, size=part.size)
