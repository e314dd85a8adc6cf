"""Downloads the images of a volume's pods to its standby node, so that a failover needs no registry."""

import asyncio
from functools import partial

from edgekube.agent.kubelet.images.manager import NodeImages
from edgekube.agent.kubelet.local_volumes.base import VolumeHandle, VolumeTask
from edgekube.agent.kubelet.pod.start_checks import StartChecks
from edgekube.api.edge.pod_rollouts import DOWNLOADING, PodUpdate
from edgekube.api.edge.standby_images import image_holder
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.aio import race, wait_for_event

SLOW_SECONDS = 600.0
"""The time after which a download that is still running is reported."""
SLOW_MESSAGE = "The download has been running for more than 10 minutes."
PUSH_CHECK_SECONDS = 10.0


def image_task(
    images: NodeImages, secrets: ObjectCache[core_v1.Secret], *, checks: StartChecks
) -> VolumeTask:
    """Return the task that follows `spec.standbyImages`."""
    return VolumeTask(
        name="standby-images", role="Standby", run=_StandbyImages(images, secrets, checks=checks).run
    )


class _StandbyImages:
    def __init__(
        self, images: NodeImages, secrets: ObjectCache[core_v1.Secret], *, checks: StartChecks
    ) -> None:
        self._checks = checks
        self._images = images
        self._secrets = secrets

    async def run(self, handle: VolumeHandle) -> None:
        while True:
            until_changed = partial(self._until_changed, handle, self._version(handle))
            handle.report_images("")
            if update := handle.volume.spec.standby_images:
                await race(self._download(handle, update), until_changed())
            else:
                await until_changed()

    def _version(self, handle: VolumeHandle) -> object:
        """Return a value that changes with the request, and with each push of one of its images."""
        spec = handle.volume.spec
        names = spec.standby_images.images if spec.standby_images else ()
        return spec.standby_images, [
            self._images.pushed.resolve(spec.claim_namespace, each) for each in names
        ]

    async def _until_changed(self, handle: VolumeHandle, version: object) -> None:
        with handle.changes() as changes:
            while self._version(handle) == version:
                changes.clear()
                await wait_for_event(changes, PUSH_CHECK_SECONDS)

    async def _download(self, handle: VolumeHandle, update: PodUpdate) -> None:
        from edgekube.agent.kubelet.rollouts import download as downloads  # noqa: PLC0415 - rarely used

        def report(*, is_slow: bool = False) -> None:
            if download.progress.reason != DOWNLOADING:
                handle.report_images("" if download.is_complete else download.progress.message)
            elif is_slow:
                handle.report_images(SLOW_MESSAGE)

        download = downloads.ImageDownload(
            downloads.announced_images(image_holder(handle.volume), update),
            images=self._images,
            checks=self._checks,
            secrets=self._secrets,
            record_event=lambda _reason, _message: None,
            on_progress=report,
        )
        timer = asyncio.get_running_loop().call_later(SLOW_SECONDS, partial(report, is_slow=True))
        try:
            while True:
                # A pull reads the limit only when it starts.
                await race(download.run(), self._until_limit_changed())
        finally:
            timer.cancel()

    async def _until_limit_changed(self) -> None:
        before = self._images.defers_large_pulls
        with self._images.retries() as retry:
            while self._images.defers_large_pulls == before:
                await retry.wait()
                retry.clear()
