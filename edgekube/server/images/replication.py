"""Copies pushed images from other servers, and records this server's copy in each PushedImage.

A user pushes to one server. That server records its copy in the object's status, and the others then fetch
the parts that they lack over the peer port. The same steps replace a damaged layer and fill a new server.
If no server has an image, as after a restore, it is copied from the backups.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from urllib.parse import parse_qsl, urlsplit

import aiohttp
import msgspec
from msgspec.structs import replace

from edgekube.api.edge.pushed_images import ImageCopy, PushedImage, repository_of
from edgekube.api.errors import ServiceUnavailable
from edgekube.api.resource import Key, key_of
from edgekube.apiserver.store.peers import PeerMethods
from edgekube.client.control.informer import Informer
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.oci.manifests import INDEX_TYPE, MANIFEST_TYPE, Descriptor, Digest
from edgekube.lib.problems import Problem, Problems
from edgekube.server.images.process import MAX_MESSAGE_BYTES, RegistryProcess
from edgekube.server.images.storage import ImageStorage, references_of
from edgekube.server.security.rotation_service import OtherServers

READ_METHOD = "read-image"
CHUNK_BYTES = 2 << 20
BACKUP_AFTER_SECONDS = 3.0
"""The time for which an image must be missing, so that a new push does not open the backup destination."""
BACKUPS = "the backups"
RETAINED_RETRY_SECONDS = 120.0
PROBLEM_AFTER_SECONDS = 60.0
"""The time for which an image may be missing before that is a problem. A new push needs time to spread."""


class Chunk(msgspec.Struct, frozen=True):
    """Selects up to `CHUNK_BYTES` of a blob or a manifest."""

    repository: str
    digest: Digest
    offset: int


ReadChunk = Callable[[Chunk], Awaitable[bytes]]


async def read_chunk(storage: ImageStorage, chunk: Chunk) -> bytes:
    """Return a chunk of this server's images. Raise MissingContent unless its blob is intact."""
    return await storage.run(
        partial(storage.read, chunk.repository, chunk.digest, offset=chunk.offset, limit=CHUNK_BYTES)
    )


def peer_methods(storage: ImageStorage) -> PeerMethods:
    """Return the method with which the other servers read this server's images."""

    async def read(_peer: object, part: Chunk) -> bytes:
        return await read_chunk(storage, part)

    return {READ_METHOD: (Chunk, read)}


def plan_copies(
    copies: Sequence[ImageCopy], own: ImageCopy, *, others: Sequence[str]
) -> tuple[ImageCopy, ...]:
    """Return the new value of `status.copies`, which has one entry for each current server.

    Args:
        copies: The stored entries.
        own: This server's entry.
        others: The names of the other servers.
    """
    stored = {copy.server: copy for copy in copies}
    before = stored.get(own.server)
    # An error can contain changing numbers, which must not cause a write for each attempt.
    if before is not None and before.error and own.error and replace(own, error=before.error) == before:
        own = before
    entries = {name: stored.get(name, ImageCopy(server=name)) for name in others} | {own.server: own}
    return tuple(entries[name] for name in sorted(entries))


class ImageCopier:
    """Copies images into this server's registry, which verifies their digests.

    Args:
        others: The other servers, or None if the cluster has only one.
        read_backup: Reads from the backup destination.
    """

    def __init__(
        self,
        registry: RegistryProcess,
        storage: ImageStorage,
        *,
        others: OtherServers | None,
        read_backup: ReadChunk,
    ) -> None:
        self._registry = registry
        self._storage = storage
        self._others = others
        self._read_backup = read_backup

    def servers(self) -> Sequence[str]:
        """Return the names of the other servers."""
        return self._others.names() if self._others else ()

    async def copy(self, source: str, repository: str, *, digest: str) -> None:
        """Copy the missing parts of the image whose index has this digest from a server or from `BACKUPS`.

        Raises:
            EdgekubeError: The source or the registry has failed, or the disk is too full.
            OSError: The disk has failed.
        """
        read = partial(self._read, source)
        await self._copy_manifest(read, repository, digest=digest, media_type=INDEX_TYPE)
        await asyncio.to_thread(self._storage.sync)

    async def _copy_manifest(self, read: ReadChunk, repository: str, *, digest: str, media_type: str) -> None:
        storage = self._storage
        data = await read(Chunk(repository, digest, 0))
        for part in references_of(media_type, data):
            await storage.run(storage.protect, repository, part.digest)
            if media_type == INDEX_TYPE:
                await self._copy_manifest(read, repository, digest=part.digest, media_type=MANIFEST_TYPE)
            elif not await storage.run(storage.has_blob_file, repository, part):
                await self._copy_blob(read, repository, blob=part)
        await storage.run(storage.protect, repository, digest)
        path = f"/v2/{repository}/manifests/{digest}"
        async with self._registry.request(
            "PUT", path, headers={"Content-Type": media_type}, body=data
        ) as reply:
            await _require_success(reply)

    async def _copy_blob(self, read: ReadChunk, repository: str, *, blob: Descriptor) -> None:
        await asyncio.to_thread(self._storage.require_space, blob.size)
        async with self._registry.request("POST", f"/v2/{repository}/blobs/uploads/") as reply:
            await _require_success(reply)
            upload = urlsplit(reply.headers["Location"])
        query = dict(parse_qsl(upload.query)) | {"digest": blob.digest}
        failures: list[EdgekubeError] = []

        async def chunks() -> AsyncIterator[bytes]:
            try:
                for offset in range(0, blob.size, CHUNK_BYTES):
                    yield await read(Chunk(repository, blob.digest, offset))
            except EdgekubeError as error:
                # Ending the body early makes the registry reject the digest and delete the upload.
                failures.append(error)

        async with self._registry.request("PUT", upload.path, query=query, body=chunks()) as reply:
            if failures:
                raise failures.pop()
            await _require_success(reply)

    async def _read(self, source: str, part: Chunk) -> bytes:
        if source == BACKUPS or self._others is None:
            return await self._read_backup(part)
        return await self._others.call(source, READ_METHOD, argument=part, returns=bytes)


async def _require_success(reply: aiohttp.ClientResponse) -> None:
    if not reply.ok:
        detail = (await reply.content.read(MAX_MESSAGE_BYTES)).decode(errors="replace").strip()
        raise ServiceUnavailable(f"the registry returned HTTP {reply.status}: {detail}")


class CopyReconciler:
    """Makes sure that this server has a copy of each PushedImage.

    Args:
        images: The cache of all PushedImages.
        writer: Writes their status.
        server: The name of this server.
        storage: This server's images.
        copier: Fetches images from the other servers and from the backups.
        problems: Receives the problem that an image stays missing.
    """

    def __init__(
        self,
        images: Informer[PushedImage],
        writer: ObjectWriter[PushedImage],
        *,
        server: str,
        storage: ImageStorage,
        copier: ImageCopier,
        problems: Problems,
    ) -> None:
        self._images = images
        self._writer = writer
        self._server = server
        self._storage = storage
        self._copier = copier
        self._problems = problems
        self._backoff = Backoff[Key](first=0.25, limit=120.0)
        self._missing: dict[Key, tuple[float, str]] = {}
        """The monotonic time since which each image has been missing, and its description."""

    async def reconcile(self, key: Key) -> float | None:
        """Copy an image if this server lacks it, and record the result in its status."""
        pushed = self._images.get(key)
        own = None if pushed is None else await self._obtain(pushed)
        if pushed is None or own is None or own.digest:
            self._missing.pop(key, None)
            self._backoff.forget(key)
        else:
            description = f"{pushed.spec.image} in the namespace {key.namespace}"
            self._missing.setdefault(key, (time.monotonic(), description))
        # The other servers may have written their entries during the copy.
        if own is not None and (current := self._images.get(key)) is not None:
            others = self._copier.servers()
            copies = plan_copies(current.status.copies, own, others=others)
            if copies != current.status.copies:
                status = replace(current.status, copies=copies)
                await self._writer.update(replace(current, status=status), subresource="status")
        self._report_problem()
        has_retained = pushed is None or await self._obtain_retained(pushed)
        if key in self._missing:
            return self._backoff.next(key)
        return None if has_retained else RETAINED_RETRY_SECONDS

    async def _obtain_retained(self, pushed: PushedImage) -> bool:
        """Copy the earlier pushes that revisions contain. Return False if that must be tried again."""
        repository = repository_of(pushed)
        missing = set(pushed.status.retained_digests) - {pushed.spec.digest}
        for source in (*self._copier.servers(), BACKUPS):
            for digest in sorted(missing):
                # The status does not show which server has an earlier push, so each one is tried.
                with suppress(EdgekubeError, OSError):
                    if not await self._storage.run(self._storage.is_complete, repository, digest):
                        await self._copier.copy(source, repository, digest=digest)
                    missing.remove(digest)
        return not missing

    async def _obtain(self, pushed: PushedImage) -> ImageCopy:
        """Return this server's entry for `status.copies`, after copying the image if necessary."""
        repository = repository_of(pushed)
        digest = pushed.spec.digest
        entry = ImageCopy(server=self._server, observed_generation=pushed.metadata.generation or 0)
        is_complete = partial(self._storage.run, self._storage.is_complete, repository, digest)
        sources = [copy.server for copy in pushed.status.copies if copy.digest == digest]
        sources = [each for each in sources if each in self._copier.servers()]
        missing = self._missing.get(key_of(pushed))
        if missing and time.monotonic() - missing[0] >= BACKUP_AFTER_SECONDS:
            sources.append(BACKUPS)
        errors = []
        with suppress(OSError):
            if await is_complete():
                return replace(entry, digest=digest)
        for source in sources:
            try:
                await self._copier.copy(source, repository, digest=digest)
                if await is_complete():
                    return replace(entry, digest=digest)
            except (EdgekubeError, OSError) as error:
                errors.append(f"cannot copy the image from {source}: {error}")
        return replace(entry, error=errors[0] if errors else "")

    def _report_problem(self) -> None:
        now = time.monotonic()
        missing = sorted(
            name for since, name in self._missing.values() if now - since >= PROBLEM_AFTER_SECONDS
        )
        if not missing:
            self._problems.clear("PushedImageMissing")
            return
        more = f" and of {len(missing) - 1} more" if len(missing) > 1 else ""
        self._problems.report(
            Problem(
                reason="PushedImageMissing",
                message=f"this server has no complete copy of the pushed image {missing[0]}{more}",
            )
        )
