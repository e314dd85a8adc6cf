"""Stops an image pull that reaches a disk eviction threshold, so that no pod is evicted for it.

The guard measures the disk, because a manifest does not contain the unpacked size of an image. It therefore
works in the same way for registries, pushed images and deltas.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from edgekube.agent.kubelet.eviction.plan import is_met
from edgekube.agent.kubelet.eviction.signals import image_disk, observations
from edgekube.agent.kubelet.images.manager import Pull
from edgekube.agent.kubelet.images.pull_records import PulledImages
from edgekube.config.eviction_settings import DISK, EvictionSettings
from edgekube.host.board.base import Board
from edgekube.host.runtime.base import ImageManager, ImagePullError, NoRoomForImage
from edgekube.lib.aio import poll_until, race
from edgekube.lib.errors import EdgekubeError

log = logging.getLogger(__name__)

MB = 10**6
POLL_SECONDS = 0.5
CLEANUP_INTERVAL_SECONDS = 2.0
CLEANUP_ATTEMPTS = 60
"""Limits the wait for the space of a stopped pull. A runtime first finishes the layer that it unpacks."""
FIRST_RETRY_SECONDS = 300.0
"""The delay after an image's first failure. Another program may have filled the disk only for a moment."""
RETRY_SECONDS = 6 * 3600.0
"""The delay before an image is tried again without more room, because its tag may have moved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Space:
    """The free bytes, the part of them below the eviction threshold, and whether a disk threshold is met."""

    free: int
    reserved: int
    is_low: bool

    @property
    def room(self) -> int:
        return max(0, self.free - self.reserved)

    def exceeds(self, other: "_Space") -> bool:
        """Return whether this is clearly more space than `other`, and not just a fluctuation."""
        return not self.is_low and (other.is_low or self.room > other.room + max(MB, other.room // 10))


@dataclass(frozen=True, slots=True)
class _Failure:
    space: _Space
    retry_at: float


class PullGuard:
    """Runs image pulls within the disk space above the eviction thresholds.

    Args:
        pulled: The images of earlier pulls, which the guard must not remove.
        delete_unused: Removes the unused images.
    """

    def __init__(
        self,
        *,
        settings: EvictionSettings,
        board: Board,
        images: ImageManager,
        pulled: PulledImages,
        delete_unused: Callable[[], Awaitable[None]],
    ) -> None:
        self._thresholds = [each for each in settings.thresholds() if each.condition == DISK]
        self._board = board
        self._images = images
        self._pulled = pulled
        self._delete_unused = delete_unused
        self._failures: dict[str, _Failure] = {}
        self._active_pulls = 0

    def is_pulling(self) -> bool:
        """Return whether a pull holds disk space that it will release if a threshold is met."""
        return self._active_pulls > 0

    async def run(self, image: str, pull: Pull) -> str:
        """Call `pull` and return the image ID.

        Raises:
            NoRoomForImage: The image does not fit, or it did not fit before and there is no more room now.
        """
        clock = asyncio.get_running_loop().time
        self._failures = {
            name: each for name, each in self._failures.items() if clock() < each.retry_at + RETRY_SECONDS
        }
        before = self._measure()
        failure = self._failures.get(image)
        if before.is_low or (failure and clock() < failure.retry_at and not before.exceeds(failure.space)):
            raise _no_room(before)
        self._failures.pop(image, None)
        self._active_pulls += 1
        try:
            if image_id := await self._attempt(image, pull):
                return image_id
            space = await self._release(before)
            delay = RETRY_SECONDS if failure else FIRST_RETRY_SECONDS
            self._failures[image] = _Failure(space, clock() + delay)
            await _clean_up(self._delete_unused())
            raise _no_room(space)
        finally:
            self._active_pulls -= 1

    async def _attempt(self, image: str, pull: Pull) -> str | None:
        """Return the ID of the pulled image, or None if it does not fit."""
        try:
            image_id = await race(pull(), self._wait_until_low())
        except ImagePullError as error:
            if error.problem_reason == NoRoomForImage.problem_reason or self._measure().is_low:
                return None
            raise
        if image_id and image_id not in self._pulled and self._measure().is_low:
            await _clean_up(self._images.remove(image_id))
            log.info("the image %s is complete, but it leaves too little disk space", image)
            return None
        return image_id

    async def _wait_until_low(self) -> None:
        await poll_until(lambda: self._measure().is_low, POLL_SECONDS)

    async def _release(self, before: _Space) -> _Space:
        """Remove the data of a stopped pull, and return the space that was too small for it."""
        for _ in range(CLEANUP_ATTEMPTS):
            await _clean_up(self._images.remove_partial_downloads())
            await asyncio.sleep(CLEANUP_INTERVAL_SECONDS)
            if not before.exceeds(self._measure()):
                return before
        # Something else has used the space in the meantime.
        return self._measure()

    def _measure(self) -> _Space:
        stats = self._board.stats(sensors=False)
        observed = observations(stats, memory=0)
        is_low = any(is_met(each, observed) for each in self._thresholds)
        spaces = [_Space(free=image_disk(stats).available, reserved=0, is_low=is_low)]
        for threshold in self._thresholds:
            if threshold.resource == "ephemeral-storage":
                disk = observed[threshold.signal]
                reserved = threshold.amount.of(disk.capacity)
                spaces.append(_Space(free=disk.available, reserved=reserved, is_low=is_low))
        return min(spaces, key=lambda space: space.room)


async def _clean_up(step: Awaitable[None]) -> None:
    try:
        await step
    except (EdgekubeError, OSError) as error:
        log.warning("cannot free disk space: %s", error)


def _no_room(space: _Space) -> NoRoomForImage:
    return NoRoomForImage(
        f"no room on the disk: the pull needs more than {space.room // MB} MB, or more inodes. "
        f"{space.free // MB} MB are free, and pods are evicted below {space.reserved // MB} MB"
    )
