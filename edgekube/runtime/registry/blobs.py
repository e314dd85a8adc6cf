"""A cache of image blobs on disk, complete or partial, that fetches what is missing by range requests."""

import asyncio
import hashlib
import logging
import math
import re
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing
from pathlib import Path

from edgekube.lib.backoff import Backoff
from edgekube.runtime.base import PullTooLarge
from edgekube.runtime.registry.client import (
    RegistryClient,
    RegistryConnectionError,
    RegistryRefusal,
    RegistryResponse,
)
from edgekube.runtime.registry.layer_exchange import LayerExchange, tickets_of
from edgekube.runtime.registry.layer_server import BlobTicket

log = logging.getLogger(__name__)

PIECE = 1 << 18
ATTEMPTS = 6
"""Connections in a row without a new byte after which a pull fails; its partial blobs stay."""
EXPIRY_SECONDS = 86400.0
"""Age at which a partial blob that no pull uses is deleted."""
DIGEST = re.compile(r"sha256:[0-9a-f]{64}|sha384:[0-9a-f]{96}|sha512:[0-9a-f]{128}")


class _PartialBlob:
    """The first part of a blob on disk; a full or broken disk only ends the caching."""

    def __init__(self, path: Path, digest: str) -> None:
        algorithm, _, self._wanted = digest.partition(":")
        self._path = path
        self._sum = hashlib.new(algorithm)
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._file = path.open("a+b", buffering=0)
        self._file.seek(0)
        self._caching = True
        self.length = 0

    def read(self) -> bytes:
        """Return the next piece of what was there; b"" at the end."""
        piece = self._file.read(PIECE)
        self._sum.update(piece)
        self.length += len(piece)
        return piece

    def add(self, piece: bytes) -> None:
        """Append."""
        self._sum.update(piece)
        self.length += len(piece)
        if not self._caching:
            return
        try:
            whole = self._file.write(piece) == len(piece)
        except OSError:
            whole = False
        if not whole:
            log.warning(
                "%s: cannot cache the layer: the disk is full; an interrupted pull will fetch it from the start",
                self._path,
            )
            self._caching = False
            self.delete()

    def fileno(self) -> int:
        """Return the file's descriptor."""
        return self._file.fileno()

    def is_valid(self) -> bool:
        """Tell whether the blob is complete and matches its digest."""
        return self._sum.hexdigest() == self._wanted

    def delete(self) -> None:
        """Delete the file."""
        self._path.unlink(missing_ok=True)
        self._file.truncate(0)

    def close(self) -> None:
        """Close the file."""
        self._file.close()


class BlobCache:
    """
    Blobs of one pull. Registries are tried in order; `folder` outlives the process.

    Who knows a blob's digest must not get what another one's credentials fetched: `owner` names the repository
    and the credentials whose blobs these are.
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
        self._folder = folder
        self._upstreams = upstreams
        self._owner = owner
        self._asked: set[Path] = set()
        self.bytes_left = math.inf
        """What registries may still send; beyond it `read` raises PullTooLarge."""
        self._charged: dict[str, int] = {}
        """By digest: up to which byte a blob is counted."""
        self._last_transfer = time.monotonic()

    def idle_seconds(self) -> float:
        """Return the seconds since the last transferred byte."""
        return time.monotonic() - self._last_transfer

    def add_manifest(self, repository: str, manifest: bytes) -> None:
        """Note the layers of a manifest, to limit and share them; the registry must have given it to this pull."""
        self._tickets |= tickets_of(repository, manifest)

    async def read(self, digest: str) -> AsyncGenerator[bytes]:
        """Yield a blob's content; raises RegistryConnectionError after the last attempt, RegistryRefusal."""
        # It becomes a file's name, and podman passes on whatever the image's manifest says.
        if not DIGEST.fullmatch(digest):
            raise RegistryRefusal(f"{digest[:80]!r} is not a digest")
        path = self._folder / f"{self._owner}-{digest.replace(':', '-')}"
        self._asked.add(path)
        file = await asyncio.to_thread(_PartialBlob, path, digest)
        async with AsyncExitStack() as stack:
            stack.callback(file.close)
            if self._exchange is not None and (ticket := self._tickets.get(digest)):
                search = self._exchange.find(ticket, file.fileno(), progress=self._transferred)
                if shared := await stack.enter_async_context(search):
                    while piece := await asyncio.to_thread(shared.read, PIECE):
                        self._transferred()
                        yield piece
                    return
            while piece := await asyncio.to_thread(file.read):
                self._transferred()
                yield piece
            if not (file.length and file.is_valid()):
                async for piece in await stack.enter_async_context(aclosing(self._rest(digest, file))):
                    self._check_size(digest, file)
                    yield piece
            if not file.is_valid():
                file.delete()
                raise RegistryRefusal(f"{digest}: the content from the registry does not match the digest")

    def _check_size(self, digest: str, file: _PartialBlob) -> None:
        if (ticket := self._tickets.get(digest)) and 0 < ticket.size < file.length:
            file.delete()
            # No refusal, after which podman would try by itself.
            raise RegistryConnectionError(
                f"{digest}: the registry sends more than the manifest's {ticket.size} bytes"
            )

    def _transferred(self) -> None:
        self._last_transfer = time.monotonic()

    async def _rest(self, digest: str, file: _PartialBlob) -> AsyncGenerator[bytes]:
        backoff: Backoff[str] = Backoff(first=0.5, limit=15.0)
        while True:
            try:
                async for piece in self._ask(digest, file.length):
                    await asyncio.to_thread(file.add, piece)
                    self._transferred()
                    backoff.forget("")
                    yield piece
            except RegistryConnectionError as error:
                wait = backoff.next("")
                log.info(
                    "download of %s interrupted after %d bytes, resuming: %s", digest, file.length, error
                )
                if backoff.failures("") >= ATTEMPTS:
                    raise RegistryConnectionError(
                        f"reading blob {digest}: {error} ({file.length} bytes are cached)"
                    ) from error
                await asyncio.sleep(wait)
            else:
                return

    async def _ask(self, digest: str, start: int) -> AsyncIterator[bytes]:
        """Yield a blob from byte `start` on, from the first registry that has it."""
        headers = {"Range": f"bytes={start}-"} if start else {}
        failure: RegistryConnectionError | RegistryRefusal = RegistryRefusal(
            "no registry is configured for the image"
        )
        for upstream in self._upstreams:
            begun = False
            try:
                async with upstream.ask(f"blobs/{digest}", headers) as reply:
                    self._charge(digest, reply, start=start)
                    async for piece in _after(reply, start):
                        begun = True
                        yield piece
            except (RegistryConnectionError, RegistryRefusal) as error:
                if begun:
                    raise
                failure = (
                    error
                    if isinstance(error, RegistryConnectionError) or isinstance(failure, RegistryRefusal)
                    else failure
                )
            else:
                return
        raise failure

    def _charge(self, digest: str, reply: RegistryResponse, *, start: int) -> None:
        """Count what a reply announces, but for the bytes of a broken transfer that it resumes."""
        text = reply.headers.get("content-length", "")
        length = int(text) if text.isdecimal() else sys.maxsize
        if reply.status == 206:
            end = start + length
            self.bytes_left -= max(0, end - max(start, self._charged.get(digest, 0)))
        else:
            end = length
            self.bytes_left -= length
        self._charged[digest] = end
        if self.bytes_left < 0:
            raise PullTooLarge(digest)

    def remove(self) -> None:
        """Delete this pull's blobs, once the image is stored."""
        for path in self._asked:
            path.unlink(missing_ok=True)

    def expire(self) -> None:
        """Delete partial blobs of abandoned pulls."""
        remove_older_than(self._folder, EXPIRY_SECONDS)


def remove_older_than(folder: Path, age: float) -> None:
    """Delete blobs that have not grown for `age` seconds."""
    for path in folder.glob("*-*"):
        if path.stat().st_mtime <= time.time() - age:
            path.unlink(missing_ok=True)


async def _after(reply: RegistryResponse, start: int) -> AsyncIterator[bytes]:
    """Yield the requested range, also from a registry that ignores Range and sends the whole."""
    if reply.status == 416:
        return
    skip = start if reply.status == 200 else 0
    if reply.status == 206 and not reply.headers.get("content-range", "").startswith(f"bytes {start}-"):
        raise RegistryRefusal("the registry answered with another range than requested")
    async for piece in reply.pieces():
        if skip < len(piece):
            yield piece[skip:]
        skip = max(0, skip - len(piece))
