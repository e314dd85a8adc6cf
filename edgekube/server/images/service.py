"""Assembles the parts with which one server stores pushed images."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from edgekube.api.edge.pushed_images import REPOSITORY_ANNOTATION, PushedImage, kept_digests, repository_of
from edgekube.api.errors import StatusError
from edgekube.api.kinds.core_v1 import NAMESPACES, SECRETS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import Key, key_of
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client
from edgekube.config.paths import HELD_IMAGES_SUFFIX
from edgekube.lib.aio import wait_for_event
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Component, supervise
from edgekube.server.controllers.saved_namespaces import HOME, IMAGES_ANNOTATION, NAME_LABEL
from edgekube.server.images.deltas import DeltaCache
from edgekube.server.images.gateway import DIGEST, RegistryGateway
from edgekube.server.images.process import DATA, RegistryProcess
from edgekube.server.images.quota import PushQuota
from edgekube.server.images.replication import (
    Chunk,
    CopyReconciler,
    ImageCopier,
    ReadChunk,
    peer_methods,
    read_chunk,
)
from edgekube.server.images.storage import ImageStorage
from edgekube.server.images.undo_hold import UndoHold
from edgekube.server.security.rotation_service import OtherServers

log = logging.getLogger(__name__)

COLLECTION_PERIOD_SECONDS = 3600.0
"""The interval at which the remains of unfinished pushes are deleted."""
RECHECK_PAUSE_SECONDS = 5.0
"""The minimum time between two checks of all images, which the requests of nodes can cause."""


def needed_digests(images: Iterable[PushedImage]) -> dict[str, set[str]]:
    """Return the index digests of the images that a server keeps, by repository."""
    digests = defaultdict[str, set[str]](set)
    for pushed in images:
        digests[repository_of(pushed)] |= kept_digests(pushed)
    return digests


class ImageRegistry:
    """The pushed images of one server. Without any, it starts no process and writes no file.

    The caller must serve `gateway` on the API port and `methods` on the peer port.

    Args:
        folder: The directory for the images.
        client: The client that writes the status of PushedImages.
        informers: The shared informers, which the caller runs.
        server: The name of this server.
        others: The other servers, or None if the cluster has only one.
        read_backup: Reads from the backup destination.
        problems: Receives the problem that an image stays missing.
    """

    def __init__(
        self,
        folder: Path,
        client: Client,
        *,
        informers: Informers,
        server: str,
        others: OtherServers | None,
        read_backup: ReadChunk,
        problems: Problems,
    ) -> None:
        self._client = client
        self._images = images = informers.of(PUSHED_IMAGES)
        self._registry = registry = RegistryProcess(folder)
        self._storage = storage = ImageStorage(folder / DATA)
        namespaces = informers.of(NAMESPACES)
        quota = PushQuota(storage, namespaces)
        self._deltas = DeltaCache(storage, folder / "deltas", quota=quota)
        self.gateway = RegistryGateway(
            registry, storage, images=images, namespaces=namespaces, deltas=self._deltas, quota=quota
        )
        self.methods = peer_methods(storage)
        reconciler = CopyReconciler(
            images,
            ObjectWriter(client, images),
            server=server,
            storage=storage,
            copier=ImageCopier(registry, storage, others=others, read_backup=read_backup),
            problems=problems,
        )
        # With two workers, the copy of a large image does not delay all other pushes.
        self._copies = Controller[Key]("image-copies", reconciler, workers=2)
        self._copies.watch(images, lambda pushed: [key_of(pushed)])
        self._folder = folder
        self._hold = UndoHold(folder.with_suffix(HELD_IMAGES_SUFFIX))
        self._spec_changed = asyncio.Event()
        images.subscribe(self._image_changed)
        images.on_quarantine_end(self._spec_changed.set)

    async def run(self) -> None:
        """Run the registry on demand, copy missing images and delete unneeded data, until canceled."""
        await supervise(
            Component("registry", self._registry.run),
            Component("deltas", self._deltas.run),
            Component("copies", self._copies.run),
            Component("repair", self._replace_lost_content),
            Component("cleanup", self._collect_garbage),
            Component("undo-hold", self._expire_hold),
        )

    async def needed(self) -> dict[str, set[str]]:
        """Return the index digests of all images by repository, including those of saved namespaces."""
        await self._images.synced.wait()
        digests = needed_digests(self._images)
        # A cache could still lack the namespace that was saved just before its images were deleted.
        for saved in (await self._client.list(SECRETS, namespace=HOME, labels=NAME_LABEL)).items:
            found = DIGEST.findall(saved.metadata.annotations.get(IMAGES_ANNOTATION, ""))
            digests.setdefault(saved.metadata.annotations.get(REPOSITORY_ANNOTATION, ""), set()).update(found)
        # A restore can have replaced a saved namespace with its images in the meantime.
        for repository, current in needed_digests(self._images).items():
            digests.setdefault(repository, set()).update(current)
        return digests

    def names(self) -> dict[tuple[str, str], str]:
        """Return the name of each image, by the repository and the digest of its newest push."""
        return {(repository_of(each), each.spec.digest): each.spec.image for each in self._images}

    async def read(self, chunk: Chunk) -> bytes:
        """Return a chunk of an image. Raise MissingContent unless its blob is intact."""
        return await read_chunk(self._storage, chunk)

    def close(self) -> None:
        """Stop the storage's thread. The registry cannot run again afterward."""
        self._storage.close()

    def check_copies(self) -> None:
        """Check this server's copies again. Call this when a server has joined or left."""
        for pushed in self._images:
            self._copies.queue.add(key_of(pushed))

    def _image_changed(self, old: PushedImage | None, new: PushedImage | None) -> None:
        if old is None or new is None or old.spec != new.spec:
            self._spec_changed.set()

    async def _replace_lost_content(self) -> None:
        while True:
            await self._storage.content_lost.wait()
            self._storage.content_lost.clear()
            self.check_copies()
            await asyncio.sleep(RECHECK_PAUSE_SECONDS)

    async def _collect_garbage(self) -> None:
        await self._images.synced.wait()
        while True:
            self._spec_changed.clear()
            # A quarantined PushedImage is missing from the cache, but its layers are still needed.
            if not self._images.quarantined and self._folder.exists():
                try:
                    await self._storage.run(self._delete_unneeded, await self.needed())
                except (OSError, StatusError) as error:
                    log.warning("cannot delete the unused layers of pushed images: %s", error)
            await wait_for_event(self._spec_changed, COLLECTION_PERIOD_SECONDS)

    def _delete_unneeded(self, needed: dict[str, set[str]]) -> None:
        for repository, digests in self._hold.digests(self._storage.manifests).items():
            needed.setdefault(repository, set()).update(digests)
        self._storage.collect_garbage(needed)

    async def _expire_hold(self) -> None:
        while True:
            await asyncio.sleep(3600)
            with suppress(OSError):  # The hold then lasts longer.
                await self._storage.run(self._hold.count_hour)
