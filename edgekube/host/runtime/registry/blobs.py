"""Caches complete and partial image blobs on disk, and downloads the missing parts with range requests."""

import asyncio
import hashlib
import hmac
import logging
import math
import re
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack, aclosing, closing, suppress
from itertools import takewhile
from pathlib import Path

from edgekube.host.runtime.base import PullTooLarge
from edgekube.host.runtime.registry.client import (
    RegistryClient,
    RegistryConnectionError,
    RegistryRefusal,
    RegistryResponse,
    failure_of_all,
)
from edgekube.host.runtime.registry.layer_exchange import LayerExchange, tickets_of
from edgekube.host.runtime.registry.layer_server import BlobTicket
from edgekube.lib.aio import open_in_thread
from edgekube.lib.backoff import Backoff
from edgekube.lib.formats.decoding import MalformedData
from edgekube.lib.formats.integers import MAX_INT64

log = logging.getLogger(__name__)

CHUNK_BYTES = 1 << 18
MAX_ATTEMPTS = 6
"""A pull fails after this many consecutive connections that deliver no data. Its partial blobs are kept."""
EXPIRY_SECONDS = 86400.0
"""The age at which an unused partial blob is deleted."""
DIGEST = re.compile(r"sha256:[0-9a-f]{64}|sha384:[0-9a-f]{96}|sha512:[0-9a-f]{128}")


class DamagedBlob(RegistryRefusal):
    """A blob does not match its digest. Its cached part, which may be the cause, has been deleted."""


class _PartialBlob:
    """A partially downloaded image blob on disk.

    If the disk is full or fails, the download continues without being cached.
    """

    def __init__(self, path: Path, digest: str) -> None:
        algorithm, _, self._expected_hash = digest.partition(":")
        self._path = path
        self._hash = hashlib.new(algorithm)
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._file = path.open("a+b", buffering=0)
        self._file.seek(0)
        self._caching = True
        self.length = 0

    def read(self) -> bytes:
        """Return the next chunk of the image blob's cached file, or b"" at the end."""
        chunk = self._file.read(CHUNK_BYTES)
        self._hash.update(chunk)
        self.length += len(chunk)
        return chunk

    def add(self, chunk: bytes) -> None:
        """Append a downloaded chunk to the partial image blob."""
        self._hash.update(chunk)
        self.length += len(chunk)
        if not self._caching:
            return
        try:
            is_written = self._file.write(chunk) == len(chunk)
        except OSError:
            is_written = False
        if not is_written:
            log.warning(
                "%s: the disk is too full to cache the layer, so an interrupted pull will start over",
                self._path,
            )
            self._caching = False
            self.delete()

    def fileno(self) -> int:
        """Return the descriptor of the file that caches the partial image blob."""
        return self._file.fileno()

    def is_valid(self) -> bool:
        """Return whether the blob is complete and matches its digest."""
        return self._hash.hexdigest() == self._expected_hash

    def delete(self) -> None:
        """Delete the file that caches the partial image blob."""
        self._path.unlink(missing_ok=True)
        self._file.truncate(0)

    def close(self) -> None:
        """Close the file that caches the partial image blob."""
        self._file.close()


class BlobCache:
    """Downloads and caches the blobs of one pull.

    The registries in `upstreams` are tried in order. The files in `folder` survive a restart.

    `owner` identifies the repository and credentials of the pull, and is part of each file name. A pod that
    only knows a blob's digest therefore cannot get data that was downloaded with another pod's credentials.
    """

    def __init__(
        self,
        folder: Path,
        upstreams: Sequence[RegistryClient],
        *,
        owner: str,
        exchange: LayerExchange | None = None,
    ) -> None:
        self._exchange = exchange
        self._tickets: dict[str, BlobTicket] = {}
        self._sources: dict[str, str] = {}
        """The registry path of each blob that is not below `blobs/`, by digest."""
        self._folder = folder
        self._upstreams = upstreams
        self._owner = owner
        self._blob_paths: set[Path] = set()
        self._delivered: dict[str, Path | None] = {}
        """The file of each blob that podman has received completely, or None for an unfinished blob."""
        self.bytes_left = math.inf
        """The number of bytes that may still be downloaded from registries.

        Beyond that, `read` raises PullTooLarge.
        """
        self._charged: dict[str, int] = {}
        """The offset up to which each blob has been counted against `bytes_left`, by digest."""
        self._last_transfer = time.monotonic()

    def idle_seconds(self) -> float:
        """Return the seconds since this image pull last transferred any data."""
        return time.monotonic() - self._last_transfer

    def add_manifest(self, repository: str, manifest: bytes) -> None:
        """Register the layers of a manifest, so that their sizes are enforced and they can be shared.

        The manifest must be one that the registry returned for this pull.
        """
        self._tickets |= tickets_of(repository, manifest)

    def add_delta(self, layer: str, digest: str, *, size: int) -> None:
        """Register a delta for a layer of a registered manifest, so that `read` can download and share it."""
        self._sources[digest] = f"deltas/{layer}/{digest}"
        if ticket := self._tickets.get(layer):
            secret = hmac.digest(ticket.secret, digest.encode(), "sha256")
            self._tickets[digest] = BlobTicket(digest, size, secret)

    def path(self, digest: str) -> Path:
        """Return the file that caches a blob. It may not exist yet, and `remove` deletes it.

        Raises:
            RegistryRefusal: The digest is malformed.
        """
        # The digest becomes a file name.
        if not DIGEST.fullmatch(digest):
            raise RegistryRefusal(f"the image blob ID {digest[:80]!r} is not a digest")
        path = self._folder / f"{self._owner}-{digest.replace(':', '-')}"
        self._blob_paths.add(path)
        return path

    async def has(self, digest: str) -> bool:
        """Return whether the cached file of a blob matches its digest. If it does not, delete the file."""
        path = self.path(digest)
        with closing(await open_in_thread(lambda: _PartialBlob(path, digest))) as file:
            while await asyncio.to_thread(file.read):
                pass
            if not file.is_valid():
                await asyncio.to_thread(file.delete)
            return file.is_valid()

    async def read(self, digest: str) -> AsyncGenerator[bytes]:
        """Yield the contents of a blob in chunks.

        Raises:
            RegistryConnectionError: The last download attempt failed.
            RegistryRefusal: The registry refused the request, or the contents do not match the digest.
        """
        path = self.path(digest)
        self._delivered[digest] = None
        async with aclosing(self._read(digest, path)) as chunks:
            async for chunk in chunks:
                yield chunk
        self._delivered[digest] = path
        with suppress(OSError):
            await asyncio.to_thread(self._receipt(digest).touch)
        await asyncio.to_thread(_unlink, self._unpackable())

    async def read_whole(self, digest: str, *, limit: int, name: str) -> bytes:
        """Return a small blob. If it exceeds `limit` bytes, raise MalformedData, which calls it `name`."""
        buffer = bytearray()
        async with aclosing(self.read(digest)) as chunks:
            async for chunk in chunks:
                buffer += chunk
                if len(buffer) > limit:
                    raise MalformedData(f"{name} is larger than {limit >> 10} KiB")
        return bytes(buffer)

    def _receipt(self, digest: str) -> Path:
        """Return the empty file that shows a later attempt that this owner has received a whole blob."""
        path = self.path(digest).with_suffix(".received")
        self._blob_paths.add(path)
        return path

    async def require_access(self, digest: str, *, trusts_registry: bool) -> None:
        """Raise an error of `read` unless this pull can download a blob.

        Any registry can claim to have a blob, so the proof is normally its content. Set `trusts_registry` if
        the registry has provided the content before. A HEAD request is then enough.
        """
        if self._delivered.get(digest) is not None or await asyncio.to_thread(self._receipt(digest).exists):
            return
        for upstream in self._upstreams if trusts_registry else ():
            with suppress(RegistryConnectionError, RegistryRefusal):
                async with upstream.request(f"blobs/{digest}", {}, method="HEAD") as response:
                    if response.status == 200:
                        return
        async with aclosing(self.read(digest)) as chunks:
            async for _ in chunks:
                pass

    def _unpackable(self) -> list[Path]:
        """Return the files of the layers that podman can unpack without any further download.

        Podman has its own copy of them, so deleting them now keeps a pull from needing space for three
        copies. A layer above an unfinished one is kept, because podman discards its copy if the pull fails.
        """
        requested = (self._delivered[digest] for digest in self._tickets if digest in self._delivered)
        return list(filter(None, takewhile(bool, requested)))

    async def _read(self, digest: str, path: Path) -> AsyncGenerator[bytes]:
        file = await open_in_thread(lambda: _PartialBlob(path, digest))
        async with AsyncExitStack() as stack:
            stack.callback(file.close)
            if self._exchange is not None and (ticket := self._tickets.get(digest)):
                search = self._exchange.find(ticket, file.fileno(), progress=self.record_progress)
                if shared := await stack.enter_async_context(search):
                    while chunk := await asyncio.to_thread(shared.read, CHUNK_BYTES):
                        self.record_progress()
                        yield chunk
                    return
            while chunk := await asyncio.to_thread(file.read):
                self.record_progress()
                yield chunk
            if not (file.length and file.is_valid()):
                async for chunk in await stack.enter_async_context(
                    aclosing(self._download_remainder(digest, file))
                ):
                    self._check_size(digest, file)
                    yield chunk
            if not file.is_valid():
                file.delete()
                raise DamagedBlob(f"{digest}: the content from the registry does not match the digest")

    def _check_size(self, digest: str, file: _PartialBlob) -> None:
        if (ticket := self._tickets.get(digest)) and 0 < ticket.size < file.length:
            file.delete()
            raise RegistryConnectionError(
                f"cannot download image blob {digest}: the registry sent more than the manifest declares "
                f"({ticket.size} bytes)"
            )

    def record_progress(self) -> None:
        """Restart the time that `idle_seconds` returns."""
        self._last_transfer = time.monotonic()

    async def _download_remainder(self, digest: str, file: _PartialBlob) -> AsyncGenerator[bytes]:
        """Download the rest of an image blob, resuming with backoff after connection errors."""
        backoff: Backoff[str] = Backoff(first=0.5, limit=15.0)
        while True:
            try:
                async for chunk in self._download_from(digest, file.length):
                    await asyncio.to_thread(file.add, chunk)
                    self.record_progress()
                    backoff.forget("")
                    yield chunk
            except RegistryConnectionError as error:
                delay = backoff.next("")
                log.info(
                    "download of %s interrupted after %d bytes, resuming: %s", digest, file.length, error
                )
                if backoff.failures("") >= MAX_ATTEMPTS:
                    raise RegistryConnectionError(
                        f"cannot download image blob {digest}: {error} ({file.length} bytes are cached)",
                        problem_reason=error.problem_reason,
                    ) from error
                await asyncio.sleep(delay)
            else:
                return

    async def _download_from(self, digest: str, start: int) -> AsyncIterator[bytes]:
        """Yield an image blob from byte `start`, using the first registry or mirror that has it."""
        headers = {"Range": f"bytes={start}-"} if start else {}
        failures = []
        for upstream in self._upstreams:
            has_started = False
            try:
                async with upstream.request(
                    self._sources.get(digest, f"blobs/{digest}"), headers
                ) as response:
                    self._charge(digest, response, start=start)
                    async for chunk in _body_from_offset(response, start):
                        has_started = True
                        yield chunk
            except (RegistryConnectionError, RegistryRefusal) as error:
                if has_started:
                    raise
                failures.append(error.with_traceback(None))
            else:
                return
        raise failure_of_all(failures)

    def _charge(self, digest: str, response: RegistryResponse, *, start: int) -> None:
        """Subtract a response's length from `bytes_left`, the pull's remaining download limit.

        When a download resumes, bytes that were already counted are not counted again.
        """
        text = response.headers.get("content-length", "")
        length = int(text) if text.isdecimal() else MAX_INT64
        if response.status == 206:
            end = start + length
            self.bytes_left -= max(0, end - max(start, self._charged.get(digest, 0)))
        else:
            end = length
            self.bytes_left -= length
        self._charged[digest] = end
        if self.bytes_left < 0:
            raise PullTooLarge(digest)

    def remove(self) -> None:
        """Delete the cached blobs of this image pull. Call this after podman has stored the image."""
        _unlink(self._blob_paths)

    def remove_all_attempts(self) -> None:
        """Delete the cached blobs of this pull and of all earlier pulls with the same owner."""
        _unlink(self._folder.glob(f"{self._owner}-*"))

    def expire(self) -> None:
        """Delete the partially downloaded blobs of image pulls that were abandoned."""
        remove_older_than(self._folder, EXPIRY_SECONDS)


def _unlink(paths: Iterable[Path]) -> None:
    for path in paths:
        path.unlink(missing_ok=True)


def remove_older_than(folder: Path, age: float) -> None:
    """Delete the cached image blobs whose files have not been modified for `age` seconds."""
    for path in folder.glob("*-*"):
        if path.stat().st_mtime <= time.time() - age:
            path.unlink(missing_ok=True)


async def _body_from_offset(response: RegistryResponse, start: int) -> AsyncIterator[bytes]:
    """Yield the body from byte `start`, even if the registry ignored Range and sent the whole blob."""
    if response.status == 416:
        return
    skip = start if response.status == 200 else 0
    if response.status == 206 and not response.headers.get("content-range", "").startswith(f"bytes {start}-"):
        raise RegistryRefusal("the registry returned a different byte range than was requested")
    async for chunk in response.chunks():
        if skip < len(chunk):
            yield chunk[skip:]
        skip = max(0, skip - len(chunk))
