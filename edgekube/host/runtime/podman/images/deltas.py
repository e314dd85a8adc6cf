"""Rebuilds the layers of a pushed image from deltas against the layers that the node already has.

This happens before podman pulls the image. Each rebuilt layer is verified against its diff ID, and stored in
the cache of the pull. The compressed form of a layer cannot be reproduced, so podman then receives a manifest
that lists these layers without compression. The image keeps its configuration, and therefore its ID.

Podman knows a rebuilt layer only by its diff ID. The manifest therefore also lists each layer that the node
already has by its diff ID, or podman would download it again.

Only the pushed images of the same namespace are considered. If a delta fails, its layer stays in the manifest
as it is, and podman downloads it in full.
"""

import asyncio
import logging
import shutil
from collections.abc import Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path

from edgekube.host.runtime.podman.private_files.layer_export import (
    LocalImage,
    LocalLayer,
    export_layer,
    read_local_images,
)
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.host.runtime.registry.blobs import BlobCache
from edgekube.host.runtime.registry.client import RegistryConnectionError, RegistryRefusal
from edgekube.host.runtime.registry.deltas import (
    MAX_BASE_IMAGES,
    Delta,
    DeltaError,
    DeltaList,
    anonymous_file,
    apply_delta,
    require_program,
)
from edgekube.host.runtime.registry.pull_through import PullThroughRegistry
from edgekube.host.runtime.registry.resolution import ResolvedImage
from edgekube.lib.aio import open_in_thread
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.oci.manifests import (
    LAYER_TYPE,
    Descriptor,
)
from edgekube.lib.oci.reference import ImageReference

log = logging.getLogger(__name__)

MAX_WAIT_SECONDS = 600.0
MIN_WAIT_SECONDS = 60.0
"""The range of the time for which a pull waits for the server to create deltas."""
SLOW_BYTES_PER_SECOND = 125_000
"""A pull without a download limit waits only as long as the full layers would take at this speed."""
POLL_SECONDS = 1.0
"""The pause between requests for the list of deltas. The server also delays its response while it works."""
MAX_FAILED_REQUESTS = 2
COPIES_DURING_PULL = 3
"""A rebuilt layer exists in the cache of the pull, in podman's temporary directory, and unpacked."""
FALLBACK_ERRORS = (DeltaError, MalformedData, OSError, RegistryRefusal)


async def prepare_layers(
    relay: PullThroughRegistry,
    reference: ImageReference,
    *,
    image: ResolvedImage,
    paths: StoragePaths,
    is_metered: bool,
    on_fallback: Callable[[str], None],
) -> ResolvedImage | None:
    """Rebuild as many layers of a pushed image as possible.

    Args:
        relay: The pull-through registry of this pull.
        reference: The image's name on the node.
        paths: The locations of podman's files.
        is_metered: Whether the pull has a download limit. It then fails if the server is not ready with the
            deltas, because the full layers might exceed the limit.
        on_fallback: Receives the reason whenever a delta cannot be used.

    Returns:
        The image with its available layers listed without compression, or None if there are none.

    Raises:
        RegistryConnectionError: No server is reachable. The next pull continues where this one stopped.
        PullTooLarge: The deltas exceed the download limit.
    """
    try:
        images = await asyncio.to_thread(read_local_images, paths, reference)
    except FALLBACK_ERRORS as error:
        on_fallback(str(error))
        return None
    if not images:
        return None
    local = {layer.diff_id: layer for each in images for layer in each.layers}
    sizes = {diff_id: layer.size for diff_id, layer in local.items()}
    missing = {
        layer.digest: diff_id
        for layer, diff_id in zip(image.layers, image.diff_ids, strict=True)
        if diff_id not in local
    }
    missing_bytes = sum(layer.size for layer in image.layers if layer.digest in missing)
    found = (
        await _list_deltas(
            relay, image.manifest_digest, images=images, missing_bytes=missing_bytes, is_metered=is_metered
        )
        if missing
        else DeltaList()
    )
    if found.reasons:
        on_fallback("; ".join(found.reasons))
    rebuilt_bytes = 0
    usable = (delta for delta in found.deltas if delta.layer in missing and delta.base in local)
    for delta in usable:
        diff_id = missing[delta.layer]
        try:
            # An earlier attempt may have rebuilt the layer.
            if not await relay.blobs.has(diff_id):
                base = local[delta.base]
                _require_space(paths.data, delta, base=base, rebuilt_bytes=rebuilt_bytes)
                await _rebuild(relay.blobs, delta, base=base, diff_id=diff_id)
        except FALLBACK_ERRORS as error:
            on_fallback(f"layer {delta.layer}: {error}")
        else:
            sizes[diff_id] = delta.layer_bytes
            rebuilt_bytes += delta.layer_bytes
    layers = tuple(
        Descriptor(LAYER_TYPE, diff_id, sizes[diff_id]) if diff_id in sizes else layer
        for layer, diff_id in zip(image.layers, image.diff_ids, strict=True)
    )
    return None if layers == image.layers else replace(image, layers=layers)


async def _list_deltas(
    relay: PullThroughRegistry,
    manifest: str,
    *,
    images: Sequence[LocalImage],
    missing_bytes: int,
    is_metered: bool,
) -> DeltaList:
    """Request the deltas for a manifest, and wait while the server creates them."""
    path = f"deltas/{manifest}?from={','.join(image.digest for image in images[:MAX_BASE_IMAGES])}"
    loop = asyncio.get_running_loop()
    download_seconds = max(missing_bytes / SLOW_BYTES_PER_SECOND, MIN_WAIT_SECONDS)
    deadline = loop.time() + (MAX_WAIT_SECONDS if is_metered else min(download_seconds, MAX_WAIT_SECONDS))
    found = DeltaList(is_complete=False)
    failures = 0
    reason = "the server is still creating the deltas"
    while loop.time() < deadline and failures < MAX_FAILED_REQUESTS:
        try:
            require_program()
            found = decode_json(await relay.fetch(path), DeltaList)
        except RegistryConnectionError as error:
            failures += 1
            reason = str(error)
        except FALLBACK_ERRORS as error:
            return DeltaList(reasons=(str(error),))
        if found.is_postponed and is_metered:
            raise RegistryConnectionError("the server is too busy to create the deltas")
        if found.is_complete:
            return found
        await asyncio.sleep(POLL_SECONDS)
    if is_metered:
        raise RegistryConnectionError(reason)
    return DeltaList(deltas=found.deltas, reasons=(*found.reasons, reason))


def _require_space(folder: Path, delta: Delta, *, base: LocalLayer, rebuilt_bytes: int) -> None:
    """Raise DeltaError unless the disk has room for this layer and for those that were already rebuilt."""
    for_podman = (COPIES_DURING_PULL - 1) * (rebuilt_bytes + delta.layer_bytes)
    needed = delta.layer_bytes + max(for_podman, base.size + 2 * delta.size)
    free = shutil.disk_usage(folder).free
    if free < needed:
        raise DeltaError(f"it needs {needed // 10**6} MB of disk space, but only {free // 10**6} MB are free")


async def _rebuild(blobs: BlobCache, delta: Delta, *, base: LocalLayer, diff_id: str) -> None:
    """Download a delta, apply it, and leave the verified layer in the cache."""
    blobs.add_delta(delta.layer, delta.digest, size=delta.size)
    target = blobs.path(diff_id)
    async with anonymous_file(target.parent) as delta_file, anonymous_file(target.parent) as base_file:
        async with aclosing(blobs.read(delta.digest)) as chunks:
            async for chunk in chunks:
                await asyncio.to_thread(delta_file.write, chunk)
        await asyncio.to_thread(export_layer, base.files, base.tar_headers, output=base_file, size=base.size)
        try:
            with await open_in_thread(lambda: target.open("wb")) as output:
                await apply_delta(base_file, delta_file, output=output, max_bytes=delta.layer_bytes)
        except DeltaError:
            await asyncio.to_thread(target.unlink, missing_ok=True)
            raise
    if not await blobs.has(diff_id):
        raise DeltaError(f"the result does not match the digest {diff_id}")
    log.info("image layer %s was rebuilt from a delta of %d bytes", delta.layer, delta.size)
