"""Provide the images that pods need.

This module handles pushed and imported images, pull policies, registry credentials and retries with backoff.
"""

import asyncio
import contextlib
from collections.abc import (
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from edgekube.agent.kubelet.env.environment import secret_data
from edgekube.agent.kubelet.images.handovers import Handovers
from edgekube.agent.kubelet.images.imported import ImportedImages
from edgekube.agent.kubelet.images.memory_share import require_memory_share
from edgekube.agent.kubelet.images.pull_records import PulledImages, PullLogin
from edgekube.agent.kubelet.images.pushed import PushedImages, pinned_reference
from edgekube.agent.kubelet.images.reference import invalid_reference_reason
from edgekube.api.edge.image_pins import ImagePin, find_pin
from edgekube.api.edge.pushed_images import PUSHED_HOST
from edgekube.api.helpers.pull_policy import default_pull_policy
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import (
    ContainerRuntimeError,
    ImageInfo,
    ImageManager,
    ImageNotFound,
    ImagePullError,
    NoMemoryForImage,
    NoRoomForImage,
    PullTooLarge,
    RegistryUnavailable,
)
from edgekube.host.runtime.registry.keyring import matching_entries
from edgekube.lib.aio import race
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError, combine_attempts
from edgekube.lib.fair_queue import FairQueue
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.formats.duration import format_duration
from edgekube.lib.oci.reference import parse_reference

INVALID_NAME_RETRY_SECONDS = 60.0
MOVED_TAG_RETRY_SECONDS = 300.0
PREFETCH_TTL_SECONDS = 2.0
"""The time for which a prefetched image inspection stays valid."""
MAX_LOGINS = 16
"""The maximum number of credentials to try for one image. Each costs a slow hash and a pull."""
SMALL_PULL_BYTES = 5_000_000
"""The size limit for pulls while large pulls are deferred."""
DEFERRED_RETRY_SECONDS = 3600.0
"""The delay before a deferred large pull is tried again."""
EXCLUSIVE_PULL_SECONDS = 60.0
"""The time that a pull runs alone before a pull from another namespace may start in parallel."""

Pull = Callable[[], Coroutine[None, None, str]]
"""Pulls one image and returns its ID."""


class ImageUnavailable(EdgekubeError):
    """An image is currently unavailable.

    `reason` is ErrImagePull, ErrImageNeverPull or InvalidImageName. `retry_after` is in seconds.
    """

    def __init__(self, reason: str, message: str, *, retry_after: float) -> None:
        super().__init__(message)
        self.reason = reason
        self.retry_after = retry_after


def pull_policy(container: core_v1.Container) -> str:
    """Return a container's effective pull policy, which is Always, IfNotPresent or Never.

    If the container sets no policy, the tag `latest` implies Always.
    """
    return container.image_pull_policy or default_pull_policy(container.image)


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateRules:
    """The ways in which an update changes how an image is provided."""

    pin: ImagePin | None = None
    handed_over: str = ""
    """The ID of the image that was just downloaded for this pod, or ""."""
    is_download: bool = False
    """Whether the image is for the next version of a pod that is still running."""
    is_recovery: bool = False
    """Whether metered hours and budgets must not delay a pull."""


NO_UPDATE = UpdateRules()


class _PullRequest(NamedTuple):
    """The arguments of `NodeImages.ensure` that every pull for one container needs."""

    logins: Sequence[PullLogin]
    report_event: Callable[[str, str], None]
    namespace: str
    rules: UpdateRules


class NodeImages:
    """Provides images to the pod workers.

    `guard` runs the pull of the named image, and raises NoRoomForImage if it does not fit on the disk.
    """

    def __init__(
        self,
        images: ImageManager,
        pulled: PulledImages,
        *,
        imported: ImportedImages,
        pushed: PushedImages,
        guard: Callable[[str, Pull], Awaitable[str]],
    ) -> None:
        self._guard = guard
        self._images = images
        self._pulled = pulled
        self.imported = imported
        self.pushed = pushed
        self.handovers = Handovers()
        self._namespace_pulls = FairQueue()
        self._repository_pulls = FairQueue(exclusive_seconds=EXCLUSIVE_PULL_SECONDS)
        self._deferral_reason = ""
        self._retries: set[asyncio.Event] = set()
        self._too_large: set[str] = set()
        self._prefetched: dict[str, tuple[float, ImageInfo]] = {}
        self._backoff = Backoff[str](first=10.0, limit=300.0)

    async def ensure(
        self,
        container: core_v1.Container,
        logins: Sequence[PullLogin],
        report_event: Callable[[str, str], None],
        *,
        before: Collection[str] = (),
        namespace: str = "",
        is_static: bool = False,
        rules: UpdateRules = NO_UPDATE,
    ) -> ImageInfo:
        """Return the container's image, and pull it first if necessary.

        The newest push of the image to the pod's namespace is used regardless of the pull policy. Without a
        push, the same applies to an imported image. Any other image is pulled if the policy requires it, if
        it is missing, or if another pod pulled it with credentials that this pod does not have.

        Args:
            container: The container whose `image` and `image_pull_policy` are used.
            logins: The pod's credentials for the image's registry.
            report_event: Reports an event with a reason and a message.
            before: The IDs of the images that this container has already run on this node. They are accepted
                while the registry is unreachable, so that a node that boots offline can restart its pods.
                A full disk has the same effect.
            namespace: The pod's namespace. Pulls are queued fairly between namespaces.
            is_static: Whether the pod is a static pod. It never uses a pushed image, because the users of its
                namespace must not be able to change it.
            rules: A pin or a handover takes precedence over the newest push and the pull policy.

        Raises:
            ImageUnavailable: The image cannot be provided now.
            RuntimeUnavailable: The container runtime does not respond.
        """
        image = container.image
        if problem := invalid_reference_reason(image) or _reserved_name_reason(image):
            message = (
                f'Failed to apply default image tag "{image}": '
                f'couldn\'t parse image name "{image}": {problem}'
            )
            raise ImageUnavailable("InvalidImageName", message, retry_after=INVALID_NAME_RETRY_SECONDS)
        pin = None if is_static else rules.pin
        request = _PullRequest(logins=logins, report_event=report_event, namespace=namespace, rules=rules)
        ensure_pushed = partial(self._ensure_pushed, container, request=request, before=before)
        found: ImageInfo | None = None
        if pin is not None and pin.source == "Push":
            found = await ensure_pushed(pinned_reference(namespace, pin))
        # The first push of a name must not change a revision that takes this image from a registry.
        pushed_to = "" if is_static or pin is not None else namespace
        # A new push cancels the pull, which may be waiting for a registry that the node cannot reach.
        while found is None:
            if name := self.pushed.resolve(pushed_to, image):
                found = await race(
                    ensure_pushed(name), self.pushed.wait_for_change(pushed_to, image, resolved=name)
                )
            else:
                found = await self._use_local(
                    container, logins, report_event=report_event, rules=rules
                ) or await race(
                    self._pull_revision(container, request, before=before),
                    # A pull from an unreachable registry can take minutes to fail, so an import cancels it.
                    self._wait_for_import(image, report_event),
                    self.pushed.wait_for_change(pushed_to, image, resolved=""),
                )
        await self._count_toward_share(image, found.id, namespace=namespace, has_run=found.id in before)
        if rules.is_download and pin is None and pull_policy(container) == "Always":
            await self._pulled.mark_prepared(found.id, namespace)
        return found

    async def _count_toward_share(self, image: str, identity: str, *, namespace: str, has_run: bool) -> None:
        """Count an image that another namespace has pulled for this one too, unless it has no room."""
        if identity not in self._pulled or namespace in self._pulled.counted_for()[identity]:
            return
        if not has_run and identity not in self.imported.ids.values():
            try:
                require_memory_share(namespace, await self._images.list(), self._pulled)
            except NoMemoryForImage as error:
                raise ImageUnavailable(
                    "ErrImagePull", str(error), retry_after=self._backoff.next(image)
                ) from error
        namespaces = self._pulled.counted_for().get(identity, frozenset())
        await self._pulled.count_for({identity: namespaces | {namespace}})

    def registry_digests(self, image_ids: Mapping[str, str], pins: tuple[ImagePin, ...]) -> dict[str, str]:
        """Return the digests of those pinned images that came from a registry. All keys are image names."""
        found = {}
        for image, image_id in image_ids.items():
            pin = find_pin(pins, image)
            if pin is None or pin.source == "Push" or self.imported.name_for(image):
                continue
            if digests := self._pulled.digests_of(image, image_id):
                found[image] = pin.digest if pin.digest in digests else digests[0]
        return found

    async def _pull_revision(
        self, container: core_v1.Container, request: _PullRequest, *, before: Collection[str]
    ) -> ImageInfo:
        """Pull an image from its registry, and make sure that it has the digest of its pin, if any."""
        image = container.image
        pin = request.rules.pin
        pull = partial(self._from_registry, request=request)
        if pin is None:
            return await pull(container, before=before)
        by_tag = replace(container, image_pull_policy="Always")
        if not pin.digest:
            needs_registry = pull_policy(container) == "Always" and not request.rules.is_recovery
            local = None if needs_registry else await self._usable(image, request.logins)
            return await pull(by_tag, before={local.id} if local else before)
        if pin.source == "Digest":
            try:
                return await pull(replace(by_tag, image=f"{image}@{pin.digest}"), before=())
            except ImageUnavailable as error:
                # The registry does not know the digest of a manifest that the nodes had to convert.
                if isinstance(error.__cause__, RegistryUnavailable | PullTooLarge):
                    raise
        found = await pull(by_tag, before=())
        if pin.digest not in self._pulled.digests_of(image, found.id):
            message = f"the tag has moved. Retry the rollout, which uses {pin.digest} on another node"
            cause = ImagePullError(message, problem_reason="ImageTagMoved")
            raise ImageUnavailable("ErrImagePull", message, retry_after=MOVED_TAG_RETRY_SECONDS) from cause
        return found

    async def _ensure_pushed(
        self, container: core_v1.Container, name: str, *, request: _PullRequest, before: Collection[str]
    ) -> ImageInfo:
        """Return the pushed image with the local name `name`, or else one that the container ran before."""
        image = container.image
        report_event = request.report_event
        if (found := await self._usable(name, ())) is not None:
            report_event("Pulled", f'The pushed image "{image}" is already present on this node')
            return found

        def report_with_pod_name(reason: str, message: str) -> None:
            report_event(reason, message.replace(f'image "{name}"', f'pushed image "{image}"'))

        # The local name contains the digest, so a present image is always up to date.
        resolved = replace(container, image=name, image_pull_policy="IfNotPresent")
        anonymous = request._replace(logins=(), report_event=report_with_pod_name)
        try:
            return await self._from_registry(resolved, anonymous, before=())
        except ImageUnavailable as error:
            message = str(error).replace(name, f"pushed image {image}")
            for image_id in sorted(before, key=lambda each: self._pulled.at(each) or 0.0, reverse=True):
                if (found := await self._find_local(image_id)) is not None:
                    text = f'Cannot pull the newest push of "{image}": {message}'
                    report_event("Pulled", f"{text}. Using the image that the container ran before")
                    return found
            raise ImageUnavailable(error.reason, message, retry_after=error.retry_after) from error.__cause__

    async def _use_local(
        self,
        container: core_v1.Container,
        logins: Sequence[PullLogin],
        *,
        report_event: Callable[[str, str], None],
        rules: UpdateRules,
    ) -> ImageInfo | None:
        """Return the imported or present image that a container may use, or None if it needs a pull."""
        image = container.image
        policy = pull_policy(container)
        if (found := await self._use_imported(image, report_event)) is not None:
            return found
        if (found := await self._present(container, logins, rules=rules)) is not None:
            report_event(
                "Pulled",
                f'Container image "{image}" already present on machine and can be accessed by the pod',
            )
            return found
        # An archive that was just copied into the folder must be found before the registry is contacted.
        await self.imported.scan()
        if (found := await self._use_imported(image, report_event)) is not None:
            return found
        if policy == "Never":
            message = f'Container image "{image}" is not present with pull policy of Never'
            if await self._find_local(image) is not None:
                message = (
                    f'Container image "{image}" is present with pull policy of Never but does not have '
                    "the proper credentials to access the image"
                )
            raise ImageUnavailable("ErrImageNeverPull", message, retry_after=10.0)
        return None

    async def _present(
        self, container: core_v1.Container, logins: Sequence[PullLogin], *, rules: UpdateRules
    ) -> ImageInfo | None:
        """Return the image that a container may use without contacting the registry, if there is one."""
        image = container.image
        policy = pull_policy(container)
        pin = rules.pin
        fixed = self._pulled.ids_of(image, pin.digest) if pin and pin.digest else [rules.handed_over]
        for image_id in filter(None, fixed):
            if await self._pulled.may_use(image, image_id, logins) and (
                found := await self._find_local(image_id)
            ):
                return found
        if policy == "Always":
            return None
        found = await self._usable(image, logins)
        if found is None or pin is None or policy == "Never" or not self._pulled.digests_of(image, found.id):
            return found
        # The tag may have moved since it was pulled, and the first download sets the digest for all nodes.
        return None if pin.digest or rules.is_download else found

    async def _use_imported(self, image: str, report_event: Callable[[str, str], None]) -> ImageInfo | None:
        try:
            found = await self.imported.find(image)
        except ImageNotFound as error:
            message = (
                "the container runtime has lost the imported image and cannot load its archive. "
                "Import it again."
            )
            raise ImageUnavailable("ErrImagePull", message, retry_after=self._backoff.next(image)) from error
        if found is not None:
            report_event(
                "Pulled", f'Container image "{image}" was imported on this node, so it is not pulled'
            )
        return found

    async def _wait_for_import(self, image: str, report_event: Callable[[str, str], None]) -> ImageInfo:
        while True:
            await self.imported.wait_for(image)
            if (found := await self._use_imported(image, report_event)) is not None:
                return found

    async def _from_registry(
        self, container: core_v1.Container, request: _PullRequest, *, before: Collection[str]
    ) -> ImageInfo:
        image = container.image
        policy = pull_policy(container)
        logins, report_event, namespace, rules = request
        clock = asyncio.get_running_loop().time
        queued_at = clock()

        def on_fallback(cause: str) -> None:
            text = f'The node needs whole layers of the image "{image}", because it cannot use a delta'
            report_event("DeltaNotUsed", f"{text}: {cause}")

        async with (
            self._namespace_pulls.slot(namespace),
            self._repository_pulls.slot(parse_reference(image).repository),
        ):
            if policy != "Always" and (found := await self._usable(image, logins)) is not None:
                return found
            started_at = clock()
            report_event("Pulling", f'Pulling image "{image}"')
            public = await self._usable(image, ())
            try:
                info = await self._pull(image, request, public=public, on_fallback=on_fallback)
            except ImageUnavailable as error:
                found = (
                    await self._find_local(image)
                    if isinstance(error.__cause__, RegistryUnavailable)
                    else None
                )
                if found is None:
                    raise
                is_prepared = not rules.is_download and self._pulled.is_prepared(found.id, namespace)
                if found.id not in before and not (is_prepared and await self._usable(image, logins)):
                    raise
                origin = "the container ran before" if found.id in before else "was downloaded for an update"
                report_event(
                    "Pulled",
                    (
                        f'Cannot check the registry for container image "{image}": {error}; using '
                        f"the image that {origin}"
                    ),
                )
                return found
            finally:
                self._pulled.end(image)
        pull_seconds = clock() - started_at
        total_seconds = clock() - queued_at
        durations = f"in {format_duration(pull_seconds)} ({format_duration(total_seconds)} including waiting)"
        report_event(
            "Pulled", f'Successfully pulled image "{image}" {durations}. Image size: {info.size} bytes.'
        )
        return info

    def defer_large_pulls(self, reason: str) -> None:
        """Postpone large image pulls for the given reason. Pass "" to allow them again."""
        self._deferral_reason = reason
        self._too_large.clear()

    @property
    def defers_large_pulls(self) -> bool:
        """Whether new pulls of large images are postponed."""
        return bool(self._deferral_reason)

    @contextmanager
    def retries(self) -> Iterator[asyncio.Event]:
        """Provide an event that each call of `retry_downloads` sets."""
        event = asyncio.Event()
        self._retries.add(event)
        try:
            yield event
        finally:
            self._retries.remove(event)

    def retry_downloads(self) -> None:
        """Retry the failed downloads of updates and standbys, because the cause may be gone."""
        for event in self._retries:
            event.set()

    def forget(self, images: Iterable[str]) -> None:
        """Discard the retry delays of a deleted pod's images, and what was inspected in advance."""
        for image in images:
            self._backoff.forget(image)
            self._prefetched.pop(image, None)

    async def warm(self, container: core_v1.Container) -> None:
        """Inspect a container's image in advance, so that the pod starts sooner.

        Errors are ignored here, because the image is checked again before the container is created.
        """
        if invalid_reference_reason(container.image):
            return
        with contextlib.suppress(ContainerRuntimeError):
            if name := self.imported.name_for(container.image):
                # The runtime caches the result.
                await self._images.inspect(self.imported.ids[name])
            elif pull_policy(container) != "Always":
                info = await self._images.inspect(container.image)
                self._prefetched[container.image] = (asyncio.get_running_loop().time(), info)

    async def _usable(self, image: str, logins: Sequence[PullLogin]) -> ImageInfo | None:
        """Return the local image if it is public or these credentials grant access, otherwise None."""
        found = await self._find_local(image)
        if found is None or self._pulled.is_unrecorded_pull(found):
            return None
        return found if await self._pulled.may_use(image, found.id, logins) else None

    async def _find_local(self, image: str) -> ImageInfo | None:
        """Return an image that is stored on this node, or None if it is missing.

        If the image was recently inspected in advance of a pod's start, that result is reused.
        """
        inspected_at, prefetched = self._prefetched.pop(image, (0.0, None))
        if prefetched is not None and asyncio.get_running_loop().time() - inspected_at < PREFETCH_TTL_SECONDS:
            return prefetched
        try:
            return await self._images.inspect(image)
        except ImageNotFound:
            return None

    async def _pull(
        self,
        image: str,
        request: _PullRequest,
        *,
        public: ImageInfo | None,
        on_fallback: Callable[[str], None],
    ) -> ImageInfo:
        logins, _, namespace, rules = request
        try:
            await self._pulled.begin(image, public=public)
        except OSError as error:
            message = f"cannot record the access rights for image {image}: {error.strerror}"
            raise ImageUnavailable("ErrImagePull", message, retry_after=self._backoff.next(image)) from error
        failures: list[ImagePullError] = []
        is_unavailable = False
        for login in (*logins, None):
            if login is None and is_unavailable:
                break  # An anonymous request would only add to the load of a busy registry.
            pull = partial(
                self._pull_within_budget, image, login, on_fallback=on_fallback, is_urgent=rules.is_recovery
            )
            try:
                # The pulls of a namespace run one at a time, so it exceeds its share by at most one image.
                require_memory_share(namespace, await self._images.list(), self._pulled)
                identity = await self._guard(image, pull)
            except (NoRoomForImage, NoMemoryForImage) as error:
                raise ImageUnavailable(
                    "ErrImagePull", str(error), retry_after=self._backoff.next(image)
                ) from error
            except PullTooLarge as error:
                self._too_large.add(image)
                message = (
                    f"pulls of over {SMALL_PULL_BYTES // 10**6} MB are deferred: {self._deferral_reason}"
                )
                raise ImageUnavailable(
                    "ErrImagePull",
                    message,
                    retry_after=DEFERRED_RETRY_SECONDS if self._deferral_reason else 1.0,
                ) from error
            except ImagePullError as error:
                failures.append(error.with_traceback(None))
                is_unavailable = is_unavailable or isinstance(error, RegistryUnavailable)
            else:
                info = await self._images.inspect(identity)
                await self._pulled.add(
                    image, identity, login, digests=info.digests, names=info.names, namespace=namespace
                )
                self._backoff.forget(image)
                return info
        error_type = RegistryUnavailable if is_unavailable else ImagePullError
        cause = combine_attempts(failures, error_type, least_relevant=("ImageAccessDenied",))
        raise ImageUnavailable("ErrImagePull", str(cause), retry_after=self._backoff.next(image)) from cause

    async def _pull_within_budget(
        self, image: str, login: PullLogin | None, *, on_fallback: Callable[[str], None], is_urgent: bool
    ) -> str:
        credentials = login.credentials if login else None
        if is_urgent or not self._deferral_reason:
            return await self._images.pull(image, credentials, on_fallback=on_fallback)
        if image in self._too_large:
            raise PullTooLarge(image)
        return await self._images.pull(
            image, credentials, max_bytes=SMALL_PULL_BYTES, on_fallback=on_fallback
        )


def _reserved_name_reason(image: str) -> str:
    """Refuse the local name of a pushed image, because it could belong to another namespace."""
    if parse_reference(image).host.lower() != PUSHED_HOST:
        return ""
    return f"{PUSHED_HOST} is reserved. Use the name under which the image was pushed"


def logins_for(image: str, secrets: Iterable[core_v1.Secret]) -> list[PullLogin]:
    """Return the credentials in image pull Secrets that match the image, most specific first."""
    reference = parse_reference(image)
    found = [
        (entry, secret.metadata.uid)
        for secret in secrets
        for entry in matching_entries(_auths(secret), host=reference.host, path=reference.path)
    ]
    found.sort(key=lambda pair: pair[0].specificity, reverse=True)
    return list(dict.fromkeys(PullLogin(entry.credentials, uid) for entry, uid in found))[:MAX_LOGINS]


def _auths(secret: core_v1.Secret) -> object:
    data = secret_data(secret)
    try:
        if ".dockerconfigjson" in data:
            return decode_json(data[".dockerconfigjson"]).get("auths")
        return decode_json(data.get(".dockercfg", b"{}"))
    except (MalformedData, AttributeError):
        return None
