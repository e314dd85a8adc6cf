"""Stores an image in two steps, so that it cannot change, block or read the images of other namespaces.

An image's ID is the digest of its configuration, which every registry can copy. Podman merges all manifests
with one ID, and podman 4 does not compare the layers with the configuration. Podman also reuses any layer
whose digest a manifest names. It therefore never receives a registry's manifest:

1. Podman pulls the layers as a *staged image*, which has a random ID and which no pod can use. The agent
   compares the unpacked layers with the real configuration, and checks that the pull has access to each one.
2. Podman pulls the real configuration, with a manifest that is derived from nothing else. It lists the layers
   by their diff IDs, so podman downloads and unpacks nothing. All pulls of one ID store the same bytes.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence

import msgspec

from edgekube.api.edge.pushed_images import PUSHED_HOST
from edgekube.host.runtime.base import ImagePullError, NoMemoryForImage
from edgekube.host.runtime.podman.private_files.image_layers import ImageLayers, read_image_layers
from edgekube.host.runtime.podman.private_files.image_list import is_index_full
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.host.runtime.registry.pull_through import PullThroughRegistry
from edgekube.host.runtime.registry.resolution import ResolvedImage
from edgekube.lib.architecture import goarch
from edgekube.lib.oci.manifests import CONFIG_TYPE, LAYER_TYPE, Descriptor, Manifest, digest_of
from edgekube.lib.oci.reference import ImageReference, is_temporary_name


async def store_image(
    image: ResolvedImage,
    relay: PullThroughRegistry,
    *,
    reference: ImageReference,
    storage: StoragePaths | None,
    pull: Callable[[str], Awaitable[str]],
) -> str:
    """Store an image under a temporary name, and return its ID.

    Args:
        storage: Podman's files, or None for an external podman. Access to layers is then not checked, but the
            second step still fails unless podman has the right layers.
        pull: Makes podman pull a name from `relay`, and returns the ID.
    """
    if storage is not None and await asyncio.to_thread(is_index_full, storage):
        raise NoMemoryForImage(
            f"{reference.exact}: the node has too many images and layers for its memory. "
            "It pulls again after garbage collection has removed images that no pod uses"
        )
    staged = _staged_configuration(image.diff_ids, nonce=secrets.token_hex(16))
    staged_id = await pull(relay.offer(_manifest(staged, image.layers), staged, has_layers=True))
    if storage is not None:
        stored = await asyncio.to_thread(read_image_layers, storage)
        if staged_id not in stored or stored[staged_id].diff_ids != tuple(image.diff_ids):
            raise ImagePullError(f"{reference.exact}: the image's layers do not match its configuration")
        own = _layers_named(stored.values(), _access_prefix(reference))
        same_registry = _layers_named(stored.values(), f"{reference.host}/")
        for layer, diff_id in zip(image.layers, image.diff_ids, strict=True):
            if diff_id not in own:
                await relay.blobs.require_access(layer.digest, trusts_registry=diff_id in same_registry)
    unpacked = [Descriptor(LAYER_TYPE, diff_id, 0) for diff_id in image.diff_ids]
    return await pull(
        relay.offer(_manifest(image.configuration, unpacked), image.configuration, has_layers=False)
    )


def _staged_configuration(diff_ids: Sequence[str], *, nonce: str) -> bytes:
    # With a history of its own, podman does not take the image for the parent of another one.
    return msgspec.json.encode(
        {
            "os": "linux",
            "architecture": goarch(),
            "rootfs": {"type": "layers", "diff_ids": diff_ids},
            "history": [*({"comment": nonce} for _ in diff_ids), {"comment": nonce, "empty_layer": True}],
        }
    )


def _manifest(configuration: bytes, layers: Sequence[Descriptor]) -> Manifest:
    """Return an OCI manifest that keeps only the digest, size and compression of each layer."""
    types = {compression: f"{LAYER_TYPE}+{compression}" for compression in ("gzip", "zstd")}
    return Manifest(
        config=Descriptor(CONFIG_TYPE, digest_of(configuration), len(configuration)),
        layers=tuple(
            Descriptor(types.get(layer.media_type[-4:], LAYER_TYPE), layer.digest, layer.size)
            for layer in layers
        ),
    )


def _access_prefix(reference: ImageReference) -> str:
    """Return the start of the names of all images that a client with access to this image may download."""
    if reference.host == PUSHED_HOST:
        return f"{reference.repository.rpartition('/')[0]}/"
    return f"{reference.repository}:"


def _layers_named(images: Iterable[ImageLayers], prefix: str) -> set[str]:
    """Return the diff IDs in all images that have a name with this prefix."""
    return {
        diff_id
        for image in images
        if any(name.startswith(prefix) and not is_temporary_name(name) for name in image.names)
        for diff_id in image.diff_ids
    }
