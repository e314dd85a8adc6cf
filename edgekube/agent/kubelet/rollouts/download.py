"""Pulls the images of a pod's next version while its current version keeps running."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from edgekube.agent.kubelet.common.pod_spec import all_containers
from edgekube.agent.kubelet.env.environment import ConfigError
from edgekube.agent.kubelet.images.manager import (
    ImageUnavailable,
    NodeImages,
    UpdateRules,
    logins_for,
    pull_policy,
)
from edgekube.agent.kubelet.pod.start_checks import StartChecks
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.agent.kubelet.volumes.image import images_of
from edgekube.api.edge.image_pins import ImagePin, find_pin, pod_images_of
from edgekube.api.edge.pod_rollouts import (
    DOWNLOAD_BLOCKED,
    DOWNLOAD_DEFERRED,
    DOWNLOAD_FAILED,
    DOWNLOADED,
    DOWNLOADING,
    PodUpdate,
    in_place_update_of,
)
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.host.runtime.base import (
    ContainerRuntimeError,
    ImageInfo,
    NoRoomForImage,
    PullTooLarge,
    RegistryUnavailable,
)
from edgekube.lib.aio import wait_for_event
from edgekube.lib.errors import problem_reason_of
from edgekube.protocol.wire import MAX_MESSAGE_LENGTH

CONFIRMATION_SECONDS = 2.0
"""The delay before the second attempt that confirms an error of a registry.

A connection that breaks during a pull can look like a refusal. The next attempt shows the real cause.
"""
BLOCKED_AFTER_SECONDS = 20.0
"""The time for which attempts must keep failing before a download counts as blocked."""
RESUMED_AFTER_SECONDS = 300.0
"""The duration of an attempt after which a blocked download counts as running again."""
RUNTIME_RETRY_SECONDS = 10.0
RECHECK_SECONDS = 20.0
"""The interval of the checks after a download. A maintenance window or a failover can be far ahead."""
_DEFAULT_CAUSES = {"ErrImageNeverPull": "ImageNotImported", "InvalidImageName": "InvalidImageName"}


@dataclass(frozen=True, slots=True, kw_only=True)
class DownloadRequest:
    """The images that one update needs, each with its pull policy."""

    id: str
    namespace: str
    images: tuple[tuple[str, str], ...]
    pull_secrets: tuple[str, ...]
    pins: tuple[ImagePin, ...]
    is_recovery: bool
    outlines: tuple[core_v1.PodSpec, ...] = field(default=(), compare=False)
    """The pods that will use the images. They change only together with `id`."""


class DownloadProgress(NamedTuple):
    """The state of a download. `reason` is one of the reasons of the condition `UPDATE_READY`."""

    reason: str
    message: str
    cause: str = ""
    """The problem reason of a blocked or failed download."""
    image: str = ""
    """The image that `cause` is about, or "" if it is about a setting."""


_RUNNING = DownloadProgress(DOWNLOADING, "The node is downloading the images.")
_COMPLETE = DownloadProgress(DOWNLOADED, "The images are on the node.")


def announced_images(pod: core_v1.Pod, update: PodUpdate) -> DownloadRequest:
    """Return the images that the server has announced for a running pod."""
    policies = dict.fromkeys(update.always_pull, "Always") | dict.fromkeys(update.never_pull, "Never")
    return DownloadRequest(
        id=update.id,
        namespace=pod.metadata.namespace,
        images=tuple((image, policies.get(image, "IfNotPresent")) for image in update.images),
        pull_secrets=update.pull_secrets,
        pins=update.pins,
        is_recovery=update.is_recovery,
        outlines=update.outlines,
    )


def own_images(pod: core_v1.Pod, update_id: str, *, update: PodUpdate | None) -> DownloadRequest:
    """Return the images of a pod's containers, init containers and image volumes."""
    containers = (each for own in all_containers(pod) for each in (*images_of(pod, own), own))
    return DownloadRequest(
        id=update_id,
        namespace=pod.metadata.namespace,
        images=tuple(dict.fromkeys((each.image, pull_policy(each)) for each in containers)),
        pull_secrets=tuple(secret.name for secret in pod.spec.image_pull_secrets),
        # During a switch in place, the pod still has the pins of its old revision.
        pins=update.pins if update and in_place_update_of(pod) else pod_images_of(pod).pins,
        is_recovery=update is not None and update.is_recovery,
        outlines=(pod.spec,),
    )


def classify_error(error: ImageUnavailable, image: str, *, missing_secret: str) -> DownloadProgress:
    """Return the state of a download whose last pull did not succeed.

    Args:
        missing_secret: The name of a pull Secret that has not reached the node, or "".
    """
    detail = str(error)[: MAX_MESSAGE_LENGTH // 2]
    if isinstance(error.__cause__, PullTooLarge):
        return DownloadProgress(DOWNLOAD_DEFERRED, f'The image "{image}" is downloaded later: {detail}')
    cause = problem_reason_of(error) or _DEFAULT_CAUSES.get(error.reason, "ImagePullFailed")
    if isinstance(error.__cause__, NoRoomForImage):
        text = f'The image "{image}" cannot be stored: {detail}'
        return DownloadProgress(DOWNLOAD_BLOCKED, text, cause, image)
    if isinstance(error.__cause__, RegistryUnavailable):
        text = f'The registry of the image "{image}" is unavailable: {detail}'
        return DownloadProgress(DOWNLOAD_BLOCKED, text, cause, image)
    if missing_secret and error.reason == "ErrImagePull":
        text = (
            f'The image "{image}" cannot be pulled, and the pull Secret {missing_secret} is missing: {detail}'
        )
        return DownloadProgress(DOWNLOAD_BLOCKED, text, "PullSecretMissing", image)
    return DownloadProgress(DOWNLOAD_FAILED, f'The image "{image}" cannot be pulled: {detail}', cause, image)


class ImageDownload:
    """Pulls the images of one update, and retries until they are all on the node and can be started.

    Args:
        record_event: Receives the reason and the message of each event about a pull.
        on_progress: Is called whenever `progress` has changed.
    """

    def __init__(
        self,
        request: DownloadRequest,
        *,
        images: NodeImages,
        checks: StartChecks,
        secrets: ObjectCache[core_v1.Secret],
        record_event: Callable[[str, str], None],
        on_progress: Callable[[], None],
    ) -> None:
        self.request = request
        self.progress = _RUNNING
        self.image_ids: dict[str, str] = {}
        """The IDs of the images that are complete, by reference."""
        self._infos: dict[str, ImageInfo] = {}
        self._images = images
        self._checks = checks
        self._secrets = secrets
        self._record_event = record_event
        self._on_progress = on_progress

    @property
    def is_complete(self) -> bool:
        """Whether all images are on the node, and their pods could start."""
        return self.progress.reason == DOWNLOADED

    async def run(self) -> None:
        """Pull the images, and then keep checking that their pods could start, until canceled."""
        pulled = set(self.image_ids)
        with self._images.retries() as retry:
            for image, policy in self.request.images:
                if image not in pulled:
                    container = core_v1.Container(name="", image=image, image_pull_policy=policy)
                    await self._download(container, retry)
        while True:
            progress = await self._find_refusal() or _COMPLETE
            if progress != self.progress:
                self._set_progress(progress)
            await asyncio.sleep(RECHECK_SECONDS)

    async def _find_refusal(self) -> DownloadProgress | None:
        """Return why the node could not start the images. The owner may still install what is missing."""
        try:
            for outline in self.request.outlines:
                await self._checks.check_outline(outline, self._infos)
        except (ConfigError, ContainerRuntimeError, VolumeError) as error:
            text = f"The node could not start the new pod: {error}"[: MAX_MESSAGE_LENGTH // 2]
            cause = problem_reason_of(error) or "StartFailed"
            return DownloadProgress(DOWNLOAD_BLOCKED, text, cause)
        return None

    async def _download(self, container: core_v1.Container, retry: asyncio.Event) -> None:
        loop = asyncio.get_running_loop()
        was_refused = False
        blocked_at: float | None = None
        while True:
            retry.clear()
            timer = loop.call_later(RESUMED_AFTER_SECONDS, self._report_resumed)
            try:
                failure = await self._attempt(container)
            finally:
                timer.cancel()
            if failure is None:
                break
            progress, delay = failure
            is_refused = progress.reason == DOWNLOAD_FAILED
            if progress.reason == DOWNLOAD_BLOCKED:
                blocked_at = blocked_at or loop.time() + BLOCKED_AFTER_SECONDS
                if (remaining := blocked_at - loop.time()) > 0:
                    progress = DownloadProgress(DOWNLOADING, progress.message)
                    delay = min(delay, remaining + CONFIRMATION_SECONDS)
            if is_refused and not was_refused:
                delay = CONFIRMATION_SECONDS
            elif self.progress is _RUNNING or self.progress.reason not in {progress.reason, DOWNLOAD_FAILED}:
                # Errors contain details that change, such as port numbers. Reporting each one would cause a
                # write on the node and on the server.
                self._set_progress(progress)
            was_refused = is_refused
            await wait_for_event(retry, delay)
        if len(self.image_ids) < len(self.request.images):
            self._set_progress(_RUNNING)

    def _report_resumed(self) -> None:
        if self.progress.reason == DOWNLOAD_BLOCKED:
            self._set_progress(_RUNNING)

    async def _attempt(self, container: core_v1.Container) -> tuple[DownloadProgress, float] | None:
        """Pull one image. Return None on success, or else the failure and the seconds until a retry."""
        namespace = self.request.namespace
        secrets = {name: self._secrets.get(Key(namespace, name)) for name in self.request.pull_secrets}
        logins = logins_for(container.image, filter(None, secrets.values()))
        pin = find_pin(self.request.pins, container.image)
        rules = UpdateRules(pin=pin, is_download=True, is_recovery=self.request.is_recovery)
        try:
            info = await self._images.ensure(
                container, logins, self._record_event, namespace=namespace, rules=rules
            )
        except ImageUnavailable as error:
            missing = next((name for name, secret in secrets.items() if secret is None), "")
            return classify_error(error, container.image, missing_secret=missing), error.retry_after
        except ContainerRuntimeError as error:
            text = f"The container runtime has failed: {error}"
            progress = DownloadProgress(DOWNLOAD_BLOCKED, text, "ImagePullFailed", container.image)
            return progress, RUNTIME_RETRY_SECONDS
        self.image_ids[container.image] = info.id
        self._infos[container.image] = info
        return None

    def _set_progress(self, progress: DownloadProgress) -> None:
        self.progress = progress
        self._on_progress()
