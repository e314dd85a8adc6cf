"""Removes unused images when the disk fills up, like the kubelet's images/image_gc_manager.go.

It also removes them when they cost too much memory, because thousands of small layers need little disk space.
For the same reason, it removes the unused names of an image that has many, even while the image is in use.

It removes images that were pulled from a registry, because those can be pulled again. It also removes images
without a name, such as the previous version of an imported image. Imported images stay until `edgekube image
rm` removes them.
"""

import asyncio
import fnmatch
import logging
import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from edgekube.agent.kubelet.common.container_labels import POD_NAMESPACE
from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.gate_names import GATE_IMAGE
from edgekube.agent.kubelet.common.pod_spec import image_references
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.eviction.plan import Observation
from edgekube.agent.kubelet.eviction.signals import image_disk
from edgekube.agent.kubelet.images.handovers import Handovers
from edgekube.agent.kubelet.images.imported import ImportedImages
from edgekube.agent.kubelet.images.memory_share import COLLECTED_MEMORY_SHARE, plan_counts, plan_keepers
from edgekube.agent.kubelet.images.pull_records import PulledImages
from edgekube.agent.kubelet.images.pushed import PushedImages, pinned_reference
from edgekube.api.edge.image_pins import ImagePin, pod_images_of
from edgekube.api.edge.pod_rollouts import update_of
from edgekube.api.types import core_v1
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.config.kubelet import ImageGcSettings
from edgekube.host.board.base import Board
from edgekube.host.runtime.base import ContainerRuntimeError, ImageInfo, ImageManager, ImageNotFound
from edgekube.lib.clock import Clock
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.oci.reference import is_temporary_name, local_names, parse_reference
from edgekube.lib.problems import EXPECTED
from edgekube.lib.process.machine_memory import machine_memory_bytes

log = logging.getLogger(__name__)

PERIOD_SECONDS = 300.0
STARTUP_POLL_SECONDS = 1.0
MAX_NAMES = 32
"""The number of tags and digests that an image may have before the unused ones are removed."""
KEPT_DIGESTS = 4
"""The number of an image's newest digests that stay in each repository that is still needed."""


@dataclass(frozen=True, slots=True)
class ImageRecord:
    """The times at which an image was first seen and last used, in seconds since the epoch."""

    first: float
    used: float = 0.0


class ImageGcError(EdgekubeError):
    """Garbage collection could not free enough space. The message is the same as the kubelet's."""


def in_use(images: Iterable[ImageInfo], ids: set[str], names: set[str]) -> set[str]:
    """Return the IDs of the images that a container uses or a pod refers to.

    Args:
        images: All images on the node.
        ids: The IDs of images that are known to be in use.
        names: The image references in pod specs.
    """
    full = {full_name for name in names for full_name in local_names(name)}
    return {
        image.id
        for image in images
        if image.id in ids
        or any(parse_reference(name).exact in full for name in (*image.names, *image.digests))
        or image.id in names
    }


def bytes_to_free(disk: Observation, settings: ImageGcSettings) -> int:
    """Return the bytes of images to delete, or 0 if disk usage is below the high threshold.

    The high threshold corresponds to the kubelet's imageGCHighThresholdPercent.
    """
    if disk.capacity <= 0 or settings.high >= 100:
        return 0
    used = 100 - disk.available * 100 // disk.capacity
    if used < settings.high:
        return 0
    return max(0, disk.capacity * (100 - settings.low) // 100 - disk.available)


def removable_images(
    images: Sequence[ImageInfo],
    records: Mapping[str, ImageRecord],
    used: set[str],
    settings: ImageGcSettings,
    *,
    pulled: Callable[[str], bool],
    now: float,
) -> list[ImageInfo]:
    """Return the images that may be removed, least recently used first.

    Args:
        records: The usage record of each image, by image ID.
        used: The IDs of the images that are in use.
        pulled: Takes an image ID and returns whether the image came from a registry.
        now: The current time, in seconds since the epoch.
    """
    removable = [
        image
        for image in images
        if image.id not in used
        and not _pinned(image.names, settings.pinned)
        and (pulled(image.id) or not (image.names or image.digests))
        and now - records.get(image.id, ImageRecord(now)).first >= settings.min_age
    ]
    return sorted(removable, key=lambda image: (records[image.id].used, records[image.id].first, image.id))


def expired_images(
    images: Sequence[ImageInfo], records: Mapping[str, ImageRecord], settings: ImageGcSettings, now: float
) -> list[ImageInfo]:
    """Return the images that have been unused for longer than `settings.max_age`.

    Args:
        images: The images that may be removed.
        records: The usage record of each image, by image ID.
        now: The current time, in seconds since the epoch.
    """
    if not settings.max_age:
        return []
    return [i for i in images if now - max(records[i.id].used, records[i.id].first) > settings.max_age]


def images_over_memory(images: Sequence[ImageInfo], excess_bytes: float) -> list[ImageInfo]:
    """Return the first of these images whose removal frees `excess_bytes` of memory."""
    selected = []
    for image in images:
        if excess_bytes > 0:
            selected.append(image)
            excess_bytes -= image.memory_bytes
    return selected


def surplus_names(tags: Sequence[str], digests: Mapping[str, Sequence[str]], needed: set[str]) -> list[str]:
    """Return the tags and the `REPOSITORY@DIGEST` names to remove from one image.

    Args:
        digests: The image's digests by repository, newest first.
        needed: The full names that must stay.
    """
    if len(tags) + sum(map(len, digests.values())) <= MAX_NAMES:
        return []
    repositories = {parse_reference(name).repository for name in needed}
    old_digests = (
        f"{repository}@{digest}"
        for repository, found in digests.items()
        for digest in (found[KEPT_DIGESTS:] if repository in repositories else found)
    )
    return [name for name in (*tags, *old_digests) if name not in needed]


def _pinned(names: Iterable[str], patterns: Sequence[str]) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for name in names for pattern in patterns)


def _pins(pod: core_v1.Pod, *, keeps_spares: bool) -> tuple[ImagePin, ...]:
    images = pod_images_of(pod)
    update = update_of(pod)
    spares = images.spares if keeps_spares else ()
    return (*images.pins, *images.fallbacks, *spares, *(update.pins if update else ()))


class ImageGc:
    """Runs image garbage collection.

    `pods` returns all pods on the node, or None until they are loaded. No image is removed until then,
    because the image of a pod that is not loaded yet would look unused.
    """

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        *,
        settings: ImageGcSettings,
        board: Board,
        images: ImageManager,
        imported: ImportedImages,
        pulled: PulledImages,
        pushed: PushedImages,
        handovers: Handovers,
        containers: ContainerCache,
        pods: Callable[[], Iterable[core_v1.Pod] | None],
        events: EventRecorder,
        errors: ObjectErrors,
        clock: Clock,
    ) -> None:
        self._errors = errors
        self._settings = settings
        self._board = board
        self._images = images
        self._imported = imported
        self._pulled = pulled
        self._pushed = pushed
        self._handovers = handovers
        self._containers = containers
        self._pods = pods
        self._events = events
        self._clock = clock
        self._records: dict[str, ImageRecord] = {}
        self._failed = False
        self._lock = asyncio.Lock()

    async def run(self) -> None:
        """Collect unused images every five minutes until the task is canceled."""
        while self._pods() is None:  # noqa: ASYNC110 - runs only at startup
            await asyncio.sleep(STARTUP_POLL_SECONDS)
        while True:
            try:
                await self.collect()
                self._failed = False
            except EdgekubeError as error:
                log.warning("image garbage collection failed: %s", error)
                if self._failed:
                    self._events.node_event("ImageGCFailed", str(error), warning=True)
                self._failed = True
            await asyncio.sleep(PERIOD_SECONDS)

    async def collect(self) -> None:
        """Remove surplus names, expired images, and more images if they cost too much memory or disk space.

        Raises:
            ImageGcError: Not enough space could be freed.
            ContainerRuntimeError: A runtime request failed.
        """
        # This can take minutes, so it does not hold the lock that `delete_unused` needs.
        for image in await self._images.list():
            await self._remove_surplus_names(image)
            if GATE_IMAGE in image.names and GATE_IMAGE not in self._needed_names(self._pods() or ()):
                await self._remove(image)  # A crash has interrupted the gate's pod.
        async with self._lock:
            images = await self._images.list()
            found = await self._candidates(images, keeps_spares=True)
            now = self._clock()
            old = expired_images(found, self._records, self._settings, now)
            # The runtime stops pulls at a larger share of the same value, which respects cgroup limits.
            allowed_bytes = machine_memory_bytes() * COLLECTED_MEMORY_SHARE
            excess_bytes = sum(image.memory_bytes for image in images if image not in old) - allowed_bytes
            old += images_over_memory([image for image in found if image not in old], excess_bytes)
            for image in old:
                await self._remove(image)
            target_bytes = bytes_to_free(image_disk(self._board.stats(sensors=False)), self._settings)
            if target_bytes <= 0:
                return
            log.warning(
                "disk usage is over %d %%: freeing %d bytes by removing unused images",
                self._settings.high,
                target_bytes,
                extra=EXPECTED,
            )
            freed = await self._free([image for image in found if image not in old], target_bytes)
        if freed < target_bytes:
            text = (
                f"Failed to garbage collect required amount of images. "
                f"Attempted to free {target_bytes} bytes, "
                f"but only found {freed} bytes eligible to free."
            )
            self._events.node_event("FreeDiskSpaceFailed", text, warning=True)
            raise ImageGcError(text)

    async def delete_unused(self) -> None:
        """Free disk space by removing all partial downloads and removable images.

        Raises:
            ContainerRuntimeError: A runtime request failed.
        """
        async with self._lock:
            await self._images.remove_partial_downloads()
            images = await self._images.list()
            await self._free(await self._candidates(images, keeps_spares=False), math.inf)

    def _revision_images(self, pod: core_v1.Pod, *, keeps_spares: bool) -> Iterator[str]:
        """Yield the names or IDs of the images of a pod's revision, its next one and those for going back."""
        for pin in _pins(pod, keeps_spares=keeps_spares):
            if pin.source == "Push":
                yield pinned_reference(pod.metadata.namespace, pin)
            else:
                yield from self._pulled.ids_of(pin.image, pin.digest) or (pin.image,)

    def _needed_names(self, pods: Iterable[core_v1.Pod]) -> set[str]:
        """Return the full names that pods, their other revisions, pushes and imports refer to."""
        names = {*self._pushed.references(), *self._imported.ids}
        for handover in self._handovers:
            names.update(handover.image_ids)
        for pod in pods:
            with self._errors.isolate(pod, component="image-gc"):
                names.update(image_references(pod))
                for pin in _pins(pod, keeps_spares=True):
                    if pin.source == "Push":
                        names.add(pinned_reference(pod.metadata.namespace, pin))
                    else:
                        names.add(pin.image)
                        names.add(replace(parse_reference(pin.image), digest=pin.digest).exact)
        return {full_name for name in names for full_name in local_names(name)}

    async def _remove_surplus_names(self, image: ImageInfo) -> None:
        digests = self._pulled.all_digests(image.id) if image.is_pulled else {}
        # Most images have few names, so the names of all pods are rarely needed.
        if not digests or not surplus_names(image.names, digests, set()) or (pods := self._pods()) is None:
            return
        kept = {
            name
            for name in image.names
            if not self._pulled.has_pulled_name(name, image.id) or _pinned((name,), self._settings.pinned)
        }
        needed = self._needed_names(pods)
        surplus = deque(surplus_names(image.names, digests, needed | kept))
        removed = set()
        try:
            while surplus:
                name = surplus.popleft()
                await self._images.untag(parse_reference(name).as_tag.exact)
                removed.add(name)
                # A pod that has arrived in the meantime needs its name to start again without the registry.
                if added := self._needed_names(self._pods() or ()) - needed:
                    needed |= added
                    remaining = surplus_names(image.names, digests, needed | kept)
                    surplus = deque(each for each in remaining if each not in removed)
        except ContainerRuntimeError as error:
            log.warning("image %s: %s", image.id, error)
        await self._pulled.forget_digests(image.id, removed)

    def _needed_by_namespace(
        self, images: Sequence[ImageInfo], pods: Iterable[core_v1.Pod], *, keeps_spares: bool
    ) -> dict[str, set[str]]:
        """Return the IDs of the images that each namespace's pods, containers and pushes refer to."""
        ids: defaultdict[str, set[str]] = defaultdict(set)
        names: defaultdict[str, set[str]] = defaultdict(set)
        for info in self._containers.all():
            ids[info.labels.get(POD_NAMESPACE, "")].add(info.image_id.removeprefix("sha256:"))
        for handover in self._handovers:
            ids[handover.namespace].update(handover.image_ids.values(), handover.fallback_ids)
        for name, namespace in self._pushed.references().items():
            names[namespace].add(name)
        for pod in pods:
            with self._errors.isolate(pod, component="image-gc"):
                names[pod.metadata.namespace].update(
                    image_references(pod), self._revision_images(pod, keeps_spares=keeps_spares)
                )
        return {namespace: in_use(images, ids[namespace], names[namespace]) for namespace in {*ids, *names}}

    async def _candidates(self, images: Sequence[ImageInfo], *, keeps_spares: bool) -> list[ImageInfo]:
        now = self._clock()
        pods = self._pods()
        if pods is None:
            return []
        keepers = plan_keepers(
            images,
            self._needed_by_namespace(images, pods, keeps_spares=keeps_spares),
            counted_for=self._pulled.counted_for(),
            node_bytes=machine_memory_bytes(),
        )
        ids = {info.image_id.removeprefix("sha256:") for info in self._containers.all()}
        used = in_use(images, {*ids, *keepers, *self._imported.ids.values()}, self._pulled.never_pulled())
        previous_records = self._records
        self._records = {}
        for image in images:
            pulled = self._pulled.at(image.id)
            record = previous_records.get(image.id, ImageRecord(now if pulled is None else min(pulled, now)))
            self._records[image.id] = ImageRecord(record.first, now if image.id in used else record.used)
        await self._pulled.count_for(plan_counts(self._pulled.counted_for(), keepers))
        await self._pulled.keep(images)
        pulled_ids = {image.id for image in images if self._is_pulled(image)}
        return removable_images(
            images, self._records, used, self._settings, pulled=pulled_ids.__contains__, now=now
        )

    def _is_pulled(self, image: ImageInfo) -> bool:
        """Return whether an image comes from a pull, even if the pull ended before it was recorded."""
        # The runtime itself removes temporary names, once no running pull needs them.
        is_complete = image.is_pulled and not any(map(is_temporary_name, image.names))
        return image.id in self._pulled or (is_complete and self._pulled.is_unrecorded_pull(image))

    async def _free(self, images: Iterable[ImageInfo], target_bytes: float) -> int:
        freed = 0
        for image in images:
            if freed >= target_bytes:
                break
            freed += await self._remove(image)
        return freed

    async def _remove(self, image: ImageInfo) -> int:
        """Remove an image. Return its size in bytes, or 0 if it could not be removed."""
        log.info("removing image %s", ", ".join(image.names) or image.id)
        image_manager = self._images
        try:
            for name in image.names or (image.id,):
                await image_manager.remove(name)
            await image_manager.inspect(image.id)
        except ImageNotFound:
            return image.size
        except ContainerRuntimeError as error:
            log.warning("image %s: %s", image.id, error)
            return 0
        try:
            await image_manager.remove(image.id)
        except ContainerRuntimeError as error:
            log.warning("image %s: %s", image.id, error)
            return 0
        return image.size
