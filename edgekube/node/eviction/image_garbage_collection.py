"""
Image garbage collection: removes unused images when the disk fills up (kubelet's images/image_gc_manager.go).

It removes images that were pulled from a registry, because those can be pulled again, and images without any name,
such as the previous version of an imported image. Imported images stay until `edgekube image rm` removes them.
"""

import asyncio
import fnmatch
import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from edgekube.api.types import core_v1
from edgekube.board.base import Board
from edgekube.lib.clock import Clock
from edgekube.lib.errors import EdgekubeError
from edgekube.node.common.config import ImageGcSettings
from edgekube.node.common.event_recorder import EventRecorder
from edgekube.node.common.pod_spec import image_references
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.eviction.plan import Observation
from edgekube.node.eviction.signals import image_disk
from edgekube.node.images.imported import ImportedImages
from edgekube.node.images.pulled import PulledImages
from edgekube.runtime.base import ContainerRuntimeError, ImageInfo, ImageManager, ImageNotFound
from edgekube.runtime.registry.reference import parse_reference

log = logging.getLogger(__name__)

PERIOD = 300.0


@dataclass(frozen=True, slots=True)
class ImageRecord:
    """When an image was first seen, and last used."""

    first: float
    used: float = 0.0


class ImageGcError(EdgekubeError):
    """Not enough space could be freed; the message is the kubelet's."""


def in_use(images: Iterable[ImageInfo], ids: set[str], names: set[str]) -> set[str]:
    """Return the ids of images that a container was made of or a pod names."""
    full = {parse_reference(name).exact for name in names}
    return {
        image.id
        for image in images
        if image.id in ids
        or any(parse_reference(name).exact in full for name in (*image.names, *image.digests))
        or image.id in names
    }


def bytes_to_free(disk: Observation, settings: ImageGcSettings) -> int:
    """Return the bytes to free; 0 below the threshold."""
    if disk.capacity <= 0 or settings.high >= 100:
        return 0
    used = 100 - disk.available * 100 // disk.capacity
    if used < settings.high:
        return 0
    return max(0, disk.capacity * (100 - settings.low) // 100 - disk.available)


def removable_images(
    images: Sequence[ImageInfo],
    seen: Mapping[str, ImageRecord],
    used: set[str],
    settings: ImageGcSettings,
    *,
    pulled: Callable[[str], bool],
    now: float,
) -> list[ImageInfo]:
    """Return the images that may be removed, the least recently used first."""
    free = [
        image
        for image in images
        if image.id not in used
        and not _pinned(image, settings.pinned)
        and (pulled(image.id) or not (image.names or image.digests))
        and now - seen.get(image.id, ImageRecord(now)).first >= settings.min_age
    ]
    return sorted(free, key=lambda image: (seen[image.id].used, seen[image.id].first, image.id))


def expired_images(
    images: Sequence[ImageInfo], seen: Mapping[str, ImageRecord], settings: ImageGcSettings, now: float
) -> list[ImageInfo]:
    """Return removable images that have been unused for longer than max_age."""
    if not settings.max_age:
        return []
    return [i for i in images if now - max(seen[i.id].used, seen[i.id].first) > settings.max_age]


def _pinned(image: ImageInfo, patterns: Sequence[str]) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for name in image.names for pattern in patterns)


class ImageGc:
    """Runs image garbage collection; `pods()` are all pods of the node."""

    def __init__(
        self,
        *,
        settings: ImageGcSettings,
        board: Board,
        images: ImageManager,
        imported: ImportedImages,
        pulled: PulledImages,
        containers: ContainerCache,
        pods: Callable[[], Iterable[core_v1.Pod]],
        events: EventRecorder,
        clock: Clock,
    ) -> None:
        self._settings = settings
        self._board = board
        self._images = images
        self._imported = imported
        self._pulled = pulled
        self._containers = containers
        self._pods = pods
        self._events = events
        self._clock = clock
        self._seen: dict[str, ImageRecord] = {}
        self._failed = False
        self._busy = asyncio.Lock()

    async def run(self) -> None:
        """Collect every five minutes, until cancelled."""
        while True:
            try:
                await self.collect()
                self._failed = False
            except EdgekubeError as error:
                log.warning("image garbage collection: %s", error)
                if self._failed:
                    self._events.node_event("ImageGCFailed", str(error), warning=True)
                self._failed = True
            await asyncio.sleep(PERIOD)

    async def collect(self) -> None:
        """Remove images if the disk is too full; raises GcFailed, ContainerRuntimeError."""
        async with self._busy:
            found = await self._candidates()
            now = self._clock()
            old = expired_images(found, self._seen, self._settings, now)
            for image in old:
                await self._remove(image)
            wanted = bytes_to_free(image_disk(self._board.stats(sensors=False)), self._settings)
            if wanted <= 0:
                return
            log.warning("disk usage is over %d %%: freeing %d bytes", self._settings.high, wanted)
            freed = await self._free([image for image in found if image not in old], wanted)
        if freed < wanted:
            text = (
                f"Failed to garbage collect required amount of images. Attempted to free {wanted} bytes, "
                f"but only found {freed} bytes eligible to free."
            )
            self._events.node_event("FreeDiskSpaceFailed", text, warning=True)
            raise ImageGcError(text)

    async def delete_unused(self) -> None:
        """Remove every image that may go: the disk is short; raises ContainerRuntimeError."""
        async with self._busy:
            await self._images.remove_partial_downloads()
            await self._free(await self._candidates(), math.inf)

    async def _candidates(self) -> list[ImageInfo]:
        now = self._clock()
        images = await self._images.list()
        ids = {info.image_id.removeprefix("sha256:") for info in self._containers.all()}
        ids.update(self._imported.ids.values())
        names = {image for pod in self._pods() for image in image_references(pod)}
        used = in_use(images, ids, names)
        before = self._seen
        self._seen = {}
        for image in images:
            pulled = self._pulled.at(image.id)
            known = before.get(image.id, ImageRecord(now if pulled is None else min(pulled, now)))
            self._seen[image.id] = ImageRecord(known.first, now if image.id in used else known.used)
        await self._pulled.keep(images)
        return removable_images(
            images, self._seen, used, self._settings, pulled=self._pulled.__contains__, now=now
        )

    async def _free(self, images: Iterable[ImageInfo], wanted: float) -> int:
        freed = 0
        for image in images:
            if freed >= wanted:
                break
            freed += await self._remove(image)
        return freed

    async def _remove(self, image: ImageInfo) -> int:
        """Remove one; return the bytes it had, 0 when it stays."""
        log.info("removing image %s", ", ".join(image.names) or image.id)
        remaining = self._images
        try:
            for name in image.names or (image.id,):
                await remaining.remove(name)
            await remaining.inspect(image.id)
        except ImageNotFound:
            return image.size
        except ContainerRuntimeError as error:
            log.warning("image %s: %s", image.id, error)
            return 0
        try:
            await remaining.remove(image.id)
        except ContainerRuntimeError as error:
            log.warning("image %s: %s", image.id, error)
            return 0
        return image.size
