"""Creates the binary deltas that nodes download instead of whole layers.

A node names the manifest that it needs and the images that it has. `plan` pairs each missing layer with the
layer that it most likely replaces. One background task then creates one delta at a time, so that a fleet that
updates at once costs the server no more than one node.

Deltas are a cache. They are deleted after a day and when the server restarts, and the same layers give the
same delta again unless memory is short. `edgekube.host.runtime.registry.deltas` describes the protocol.
"""

import asyncio
import gzip
import hashlib
import logging
import math
import re
import shutil
import zlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO

from edgekube.api.errors import InsufficientStorage
from edgekube.host.runtime.registry.deltas import (
    MAX_BASE_IMAGES,
    Delta,
    DeltaError,
    DeltaList,
    LimitExceeded,
    anonymous_file,
    create_delta,
    require_program,
)
from edgekube.lib.aio import Signal, open_in_thread
from edgekube.lib.filesystem.files import private_folder
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.oci.manifests import ImageConfiguration, Index, Manifest, Platform
from edgekube.lib.tasks import time_limit
from edgekube.server.images.quota import PushQuota
from edgekube.server.images.similarity import are_related
from edgekube.server.images.storage import ImageStorage, MissingContent

log = logging.getLogger(__name__)

MIN_LAYER_BYTES = 16 << 10
"""A layer with a smaller compressed size is always pulled in full."""
MAX_LAYER_BYTES = 4 << 30
"""The maximum uncompressed size of a layer and of its base."""
MAX_LAYERS = 128
"""The number of an image's layers that are considered. Podman supports no more."""
MAX_DELTA_SHARE = 0.7
"""A delta is abandoned when it reaches this fraction of the compressed layer's size."""
MAX_DELTA_BYTES = 256 << 20
TIME_LIMIT_SECONDS = 1200.0
"""The time after which a busy server postpones a delta, so that it does not block the other deltas."""
RESPONSE_SECONDS = 20.0
"""The time for which a request waits for deltas, which is less than the idle timeout of most proxies."""
KEEP_SECONDS = 86400.0
RETRY_SECONDS = 600.0
"""The time after which a delta is attempted again if it failed for a reason that can change."""
MAX_CACHE_BYTES = 1 << 30
MAX_RESULTS = 1024
MAX_QUEUED = 256
MAX_QUEUED_PER_NAMESPACE = 16
CHUNK_BYTES = 1 << 20
VERSIONS = re.compile(r"[0-9a-f]{32,}|\d+")
"""Matches the hashes and numbers in a build instruction, which change from one version to the next."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layer:
    """A layer of a pushed image. `digest` and `size` describe its compressed form."""

    digest: str
    size: int
    diff_id: str
    instruction: str = ""
    """A value that identifies the Dockerfile instruction that created the layer, across versions."""


@dataclass(frozen=True, slots=True)
class LayerPair:
    """A layer that a node needs, and a layer that it has."""

    layer: Layer
    base: Layer


Job = tuple[str, LayerPair]
"""The repository and the layers of one delta."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Result:
    """The outcome of the work on one delta. `delta` is None if the layer must be pulled in full."""

    expires_at: float
    delta: Delta | None = None
    path: Path | None = None
    reason: str = ""
    is_postponed: bool = False


def plan(needed: Sequence[Layer], present: Sequence[Layer]) -> list[LayerPair]:
    """Choose a base for each layer that a node lacks.

    The best base comes from the same build instruction, and has the most similar size. The size also
    distinguishes two applications that have the same Dockerfile.

    Args:
        needed: The layers of the image that the node pulls.
        present: The layers of the node's images, with those of the newest image first.
    """
    unchanged = {layer.diff_id for layer in needed} & {layer.diff_id for layer in present}
    bases = [base for base in present if base.diff_id not in unchanged and base.size]

    def distance(layer: Layer, base: Layer) -> tuple[bool, float]:
        return base.instruction != layer.instruction, abs(math.log(layer.size / base.size))

    return [
        LayerPair(layer, min(bases, key=partial(distance, layer)))
        for layer in needed
        if bases and layer.diff_id not in unchanged and layer.size >= MIN_LAYER_BYTES
    ]


def plan_queue(queue: Sequence[Job], requested: Sequence[Job]) -> list[Job]:
    """Append the new jobs that fit into the queue. The node's next request adds the remaining ones."""
    planned = list(queue)
    for job in requested:
        own = [each for each in planned if each[0] == job[0]]
        if job not in own and len(own) < MAX_QUEUED_PER_NAMESPACE and len(planned) < MAX_QUEUED:
            planned.append(job)
    return planned


def advance_queue(queue: Sequence[Job]) -> list[Job]:
    """Remove the first job, and move the other jobs of its namespace behind those of all other namespaces."""
    return sorted(queue[1:], key=lambda job: job[0] == queue[0][0])


class DeltaCache:
    """Creates deltas on request, and keeps them in `folder`. Nothing is created unless `run` is running."""

    def __init__(self, storage: ImageStorage, folder: Path, *, quota: PushQuota) -> None:
        self._quota = quota
        self._storage = storage
        self._folder = folder
        self._queue: list[Job] = []
        """The unfinished deltas. The first one is being created."""
        self._results: dict[Job, _Result] = {}
        self._changed = Signal()

    async def list_deltas(self, repository: str, manifest: str, *, bases: Sequence[str]) -> DeltaList:
        """Return the deltas for a manifest, and start to create the missing ones.

        Args:
            repository: The repository of all images.
            manifest: The digest of the manifest. The caller must have checked that the client may read it.
            bases: The index digests of the images that the client has. Unknown images are ignored.
        """
        pairs = await self._storage.run(partial(self._find_pairs, repository, manifest, bases=bases))
        keys = [(repository, pair) for pair in pairs]
        now = asyncio.get_running_loop().time()
        for key in keys:
            if (known := self._results.get(key)) and not known.delta and known.expires_at <= now:
                del self._results[key]
        self._queue = plan_queue(self._queue, [key for key in keys if key not in self._results])
        self._changed.notify()
        with suppress(TimeoutError):
            async with time_limit(RESPONSE_SECONDS):
                await self._changed.until(lambda: all(key in self._results for key in keys))
        results = [self._results[key] for key in keys if key in self._results]
        deltas = tuple(result.delta for result in results if result.delta)
        return DeltaList(
            deltas=deltas,
            reasons=tuple(sorted({result.reason for result in results if result.reason})),
            is_complete=len(results) == len(keys),
            is_postponed=any(result.is_postponed for result in results),
        )

    def find(self, repository: str, layer: str, *, digest: str) -> Path | None:
        """Return the file of a delta for a layer, or None if this server does not have it."""
        for key, result in self._results.items():
            delta = result.delta
            if key[0] == repository and delta and (delta.layer, delta.digest) == (layer, digest):
                if result.path and result.path.exists():
                    return result.path
                del self._results[key]
                break
        return None

    async def run(self) -> None:
        """Create the requested deltas and delete the expired ones, until canceled."""
        self._queue.clear()
        self._results.clear()
        await asyncio.to_thread(shutil.rmtree, self._folder, ignore_errors=True)
        while True:
            with suppress(TimeoutError):
                async with time_limit(RETRY_SECONDS if self._results else None):
                    await self._changed.until(lambda: bool(self._queue))
            if self._queue:
                repository, pair = self._queue[0]
                self._results[repository, pair] = await self._attempt(repository, pair)
                self._queue = advance_queue(self._queue)
                self._changed.notify()
            await self._expire()

    def _find_pairs(self, repository: str, manifest: str, *, bases: Sequence[str]) -> list[LayerPair]:
        unreadable = suppress(MissingContent, MalformedData, OSError)
        with unreadable:
            platform, needed = self._read_layers(repository, manifest)
            present: list[Layer] = []
            for digest in bases[:MAX_BASE_IMAGES]:
                with unreadable:
                    index = decode_json(self._storage.read_json(repository, digest), Index)
                    if entry := next((each for each in index.manifests if each.platform == platform), None):
                        present += self._read_layers(repository, entry.digest)[1]
            return plan(needed, present)
        return []

    def _read_layers(self, repository: str, digest: str) -> tuple[Platform, list[Layer]]:
        manifest = decode_json(self._storage.read_json(repository, digest), Manifest)
        config = decode_json(self._storage.read_json(repository, manifest.config.digest), ImageConfiguration)
        steps = [step.created_by for step in config.history or () if not step.empty_layer]
        if len(steps) != len(manifest.layers):
            steps = [""] * len(manifest.layers)
        described = zip(manifest.layers[:MAX_LAYERS], config.rootfs.diff_ids, steps, strict=False)
        return config.platform, [
            Layer(digest=blob.digest, size=blob.size, diff_id=diff_id, instruction=_instruction(step))
            for blob, diff_id, step in described
            if blob.media_type.endswith("gzip")
        ]

    async def _attempt(self, repository: str, pair: LayerPair) -> _Result:
        clock = asyncio.get_running_loop().time
        started_at = clock()
        path = self._folder / hashlib.sha256(repr((repository, pair)).encode()).hexdigest()
        try:
            async with time_limit(TIME_LIMIT_SECONDS):
                delta = await self._create(repository, pair, path=path)
        except TimeoutError:
            log.warning("the server is too busy to create a delta for image layer %s", pair.layer.digest)
            reason = "the server was too busy to create it"
            result = _Result(expires_at=clock() + RETRY_SECONDS, reason=reason, is_postponed=True)
        except LimitExceeded as error:
            log.info("image layer %s has no useful delta: %s", pair.layer.digest, error)
            reason = "a layer is too large or has changed too much"
            result = _Result(expires_at=clock() + KEEP_SECONDS, reason=reason)
        except (DeltaError, InsufficientStorage, OSError, EOFError, zlib.error) as error:
            log.warning("cannot create a delta for image layer %s: %s", pair.layer.digest, error)
            # The error can name the layers of other images, which the node may not know.
            reason = "the server cannot create it, and has logged the cause"
            result = _Result(expires_at=clock() + RETRY_SECONDS, reason=reason)
        else:
            log.info(
                "created a delta of %d bytes for image layer %s of %d bytes in %.1f s",
                *(delta.size, delta.layer, pair.layer.size, clock() - started_at),
            )
            return _Result(expires_at=clock() + KEEP_SECONDS, delta=delta, path=path)
        await asyncio.to_thread(_remove, path)
        return result

    async def _create(self, repository: str, pair: LayerPair, *, path: Path) -> Delta:
        require_program()
        max_bytes = min(int(pair.layer.size * MAX_DELTA_SHARE), MAX_DELTA_BYTES)
        for digest in (pair.base.digest, pair.layer.digest):
            if not await self._storage.run(self._storage.has, repository, digest):
                raise DeltaError(f"this server does not have the layer {digest}")
        if not await self._are_related(pair):
            raise LimitExceeded(f"it has almost nothing in common with the layer {pair.base.digest}")
        await asyncio.to_thread(private_folder, self._folder)
        async with (
            AsyncExitStack() as space,
            anonymous_file(self._folder) as base,
            anonymous_file(self._folder) as layer,
        ):

            async def reserve(size_bytes: int) -> None:
                await space.enter_async_context(self._quota.reserve(repository, size_bytes))

            await self._decompress(pair.base.digest, output=base, reserve=reserve)
            size = await self._decompress(pair.layer.digest, output=layer, reserve=reserve)
            await reserve(max_bytes)
            with await open_in_thread(lambda: path.open("wb")) as output:
                await create_delta(base, layer, output=output, max_bytes=max_bytes)
        digest, delta_bytes = await asyncio.to_thread(_measure, path)
        return Delta(
            layer=pair.layer.digest, layer_bytes=size, base=pair.base.diff_id, digest=digest, size=delta_bytes
        )

    async def _are_related(self, pair: LayerPair) -> bool:
        # After a cancellation, closing the files also ends the thread.
        with (
            await open_in_thread(partial(self._storage.open_blob, pair.layer.digest)) as layer,
            await open_in_thread(partial(self._storage.open_blob, pair.base.digest)) as base,
        ):
            return await asyncio.to_thread(
                are_related, layer, base, layer_bytes=pair.layer.size, max_bytes=MAX_LAYER_BYTES
            )

    async def _decompress(
        self, digest: str, *, output: IO[bytes], reserve: Callable[[int], Awaitable[None]]
    ) -> int:
        """Write an uncompressed layer and return its size. `reserve` receives the size of each chunk."""
        with await open_in_thread(partial(self._storage.open_blob, digest)) as file:
            # Only `file` is closed, because closing `content` would wait for a canceled read.
            content = gzip.GzipFile(fileobj=file)
            while chunk := await asyncio.to_thread(content.read, CHUNK_BYTES):
                if output.tell() > MAX_LAYER_BYTES:
                    raise LimitExceeded(f"the layer {digest} has more than {MAX_LAYER_BYTES} bytes")
                await reserve(len(chunk))
                await asyncio.to_thread(output.write, chunk)
        return output.tell()

    async def _expire(self) -> None:
        """Delete the expired results, and the oldest ones that do not fit into the cache."""
        now = asyncio.get_running_loop().time()
        total_bytes = 0
        for number, (key, result) in enumerate(reversed(tuple(self._results.items()))):
            total_bytes += result.delta.size if result.delta else 0
            is_excess = number >= MAX_RESULTS or (result.delta and total_bytes > MAX_CACHE_BYTES)
            if is_excess or result.expires_at <= now:
                self._results.pop(key, None)
                if result.path:
                    await asyncio.to_thread(_remove, result.path)


def _instruction(created_by: str) -> str:
    """Return a short text that is the same for all versions of a build instruction."""
    return hashlib.sha256(VERSIONS.sub("", created_by).encode()).hexdigest()[:16]


def _measure(path: Path) -> tuple[str, int]:
    with path.open("rb") as file:
        return f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}", path.stat().st_size


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
