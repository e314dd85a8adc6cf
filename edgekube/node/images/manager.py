"""Provides the images that pods need: imported images, pull policies, pulls with back-off, and credentials."""

import asyncio
import base64
import contextlib
from collections.abc import Callable, Container, Iterable, Sequence

from edgekube.api.helpers.pull_policy import default_pull_policy
from edgekube.api.types import core_v1
from edgekube.lib.aio import race
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.formats.duration import format_duration
from edgekube.node.env.environment import secret_data
from edgekube.node.images.imported import ImportedImages
from edgekube.node.images.pull_queue import PullTurns
from edgekube.node.images.pulled import PulledImages, PullLogin
from edgekube.node.images.reference import invalid_reference_reason
from edgekube.runtime.base import (
    ContainerRuntimeError,
    ImageInfo,
    ImageManager,
    ImageNotFound,
    ImagePullError,
    PullTooLarge,
    RegistryCredentials,
    RegistryUnavailable,
)
from edgekube.runtime.registry.reference import names_registry, parse_reference

INVALID_RETRY = 60.0
WARM = 2.0
"""Seconds for which a look at an image is good enough."""
MAX_LOGINS = 16
"""Tried for one image; each costs a slow hash and a pull."""
SMALL_PULL_BYTES = 5_000_000
DEFERRED_RETRY = 3600.0
"""What a pull may take while large ones wait, and the seconds until such a one is looked at again."""
DOCKER_HUB = "https://index.docker.io/v1/"


class ImageUnavailable(EdgekubeError):
    """The image is not available now; `reason` is ErrImagePull, ErrImageNeverPull or InvalidImageName."""

    def __init__(self, reason: str, message: str, *, retry_after: float) -> None:
        super().__init__(message)
        self.reason = reason
        self.retry_after = retry_after


def pull_policy(container: core_v1.Container) -> str:
    """Return Always, IfNotPresent or Never; without one, :latest means Always."""
    return container.image_pull_policy or default_pull_policy(container.image)


class NodeImages:
    """Provides images to the pod workers."""

    def __init__(self, images: ImageManager, pulled: PulledImages, *, imported: ImportedImages) -> None:
        self._images = images
        self._pulled = pulled
        self.imported = imported
        self._turns = PullTurns()
        self._pulls_wait = ""
        self._too_large: set[str] = set()
        self._seen: dict[str, tuple[float, ImageInfo]] = {}
        self._backoff = Backoff[str](first=10.0, limit=300.0)

    async def ensure(
        self,
        container: core_v1.Container,
        logins: Sequence[PullLogin],
        report_event: Callable[[str, str], None],
        *,
        before: Container[str] = (),
        namespace: str = "",
    ) -> ImageInfo:
        """
        Return the container's image, and pull it first if necessary.

        An imported image is used whatever the pull policy is. Any other image is pulled if the policy requires it, if it
        is missing, or if another pod pulled it with credentials that this pod does not have.

        Args:
            container: Its `image` and `image_pull_policy` are used.
            logins: The pod's credentials for the image's registry.
            report_event: Reports an event with a reason and a message.
            before: The IDs of the images that this container has already run on this node. They are accepted while
                the registry is unreachable, so that a node that boots offline gets its pods back.
            namespace: The pod's namespace. Namespaces take turns at pulling.

        Raises:
            ImageUnavailable: The image cannot be provided now.
            RuntimeUnavailable: The container runtime does not respond.
        """
        image = container.image
        policy = pull_policy(container)
        if wrong := invalid_reference_reason(image):
            message = (
                f'Failed to apply default image tag "{image}": couldn\'t parse image name "{image}": {wrong}'
            )
            raise ImageUnavailable("InvalidImageName", message, retry_after=INVALID_RETRY)
        if (found := await self._use_imported(image, report_event)) is not None:
            return found
        if policy != "Always" and (found := await self._usable(image, logins)) is not None:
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
            if await self._look(image) is not None:
                message = (
                    f'Container image "{image}" is present with pull policy of Never but does not have the proper '
                    "credentials to access the image"
                )
            raise ImageUnavailable("ErrImageNeverPull", message, retry_after=10.0)
        # A pull from an unreachable registry can take minutes to fail, so an import cancels it.
        return await race(
            self._from_registry(
                container, logins, report_event=report_event, before=before, namespace=namespace
            ),
            self._wait_for_import(image, report_event),
        )

    async def _use_imported(self, image: str, report_event: Callable[[str, str], None]) -> ImageInfo | None:
        try:
            found = await self.imported.find(image)
        except ImageNotFound as error:
            message = "the container runtime has lost the imported image and cannot load its archive. Import it again."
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
        self,
        container: core_v1.Container,
        logins: Sequence[PullLogin],
        *,
        report_event: Callable[[str, str], None],
        before: Container[str],
        namespace: str,
    ) -> ImageInfo:
        image = container.image
        policy = pull_policy(container)
        clock = asyncio.get_running_loop().time
        asked = clock()
        async with self._turns.turn(namespace, parse_reference(image).repository):
            if policy != "Always" and (found := await self._usable(image, logins)) is not None:
                return found
            begun = clock()
            report_event("Pulling", f'Pulling image "{image}"')
            try:
                await self._pull(image, logins)
            except ImageUnavailable as error:
                found = await self._look(image) if isinstance(error.__cause__, RegistryUnavailable) else None
                if found is None or found.id not in before:
                    raise
                report_event(
                    "Pulled",
                    f'Container image "{image}" cannot be looked for: {error}; using the one it ran on before',
                )
                return found
        info = await self._images.inspect(image)
        took = clock() - begun
        all_in_all = clock() - asked
        spent = f"in {format_duration(took)} ({format_duration(all_in_all)} including waiting)"
        report_event("Pulled", f'Successfully pulled image "{image}" {spent}. Image size: {info.size} bytes.')
        return info

    def defer_large_pulls(self, why: str) -> None:
        """Have large pulls wait for that reason; "": no more."""
        self._pulls_wait = why
        self._too_large.clear()

    async def warm(self, container: core_v1.Container) -> None:
        """Inspect an image ahead of `ensure` to shorten the pod's start. Errors are left for `ensure` to report."""
        if invalid_reference_reason(container.image):
            return
        with contextlib.suppress(ContainerRuntimeError):
            if name := self.imported.name_for(container.image):
                # The runtime caches the result.
                await self._images.inspect(self.imported.ids[name])
            elif pull_policy(container) != "Always":
                info = await self._images.inspect(container.image)
                self._seen[container.image] = (asyncio.get_running_loop().time(), info)

    async def _usable(self, image: str, logins: Sequence[PullLogin]) -> ImageInfo | None:
        """Return the image if it is there and was pulled by whoever has one of these logins, or by anybody."""
        found = await self._look(image)
        if found is None:
            return None
        return found if await self._pulled.may_use(image, found.id, logins) else None

    async def _look(self, image: str) -> ImageInfo | None:
        at, seen = self._seen.pop(image, (0.0, None))
        if seen is not None and asyncio.get_running_loop().time() - at < WARM:
            return seen
        try:
            return await self._images.inspect(image)
        except ImageNotFound:
            return None

    async def _pull(self, image: str, logins: Sequence[PullLogin]) -> None:
        public = await self._usable(image, ())
        try:
            await self._pulled.begin(image, public=public)
        except OSError as error:
            message = f"{image}: it cannot be noted who may use it: {error.strerror}"
            raise ImageUnavailable("ErrImagePull", message, retry_after=self._backoff.next(image)) from error
        failure: ImagePullError | None = None
        for login in (*logins, None):
            try:
                identity = await self._pull_within_budget(image, login)
            except PullTooLarge as error:
                self._too_large.add(image)
                message = f"pulls of over {SMALL_PULL_BYTES // 10**6} MB wait: {self._pulls_wait}"
                raise ImageUnavailable(
                    "ErrImagePull", message, retry_after=DEFERRED_RETRY if self._pulls_wait else 1.0
                ) from error
            except ImagePullError as error:
                failure = error
            else:
                await self._pulled.add(image, identity, login)
                self._backoff.forget(image)
                return
        assert failure is not None
        raise ImageUnavailable(
            "ErrImagePull", str(failure), retry_after=self._backoff.next(image)
        ) from failure

    async def _pull_within_budget(self, image: str, login: PullLogin | None) -> str:
        credentials = login.credentials if login else None
        if not self._pulls_wait:
            return await self._images.pull(image, credentials)
        if image in self._too_large:
            raise PullTooLarge(image)
        return await self._images.pull(image, credentials, max_bytes=SMALL_PULL_BYTES)


def logins_for(image: str, secrets: Iterable[core_v1.Secret]) -> list[PullLogin]:
    """Return the logins that image pull secrets hold for the image's registry, the most specific first."""
    found: list[tuple[int, PullLogin]] = []
    for secret in secrets:
        for registry, login in _registries(secret).items():
            host = registry.removeprefix("https://").removeprefix("http://").rstrip("/")
            if _matches(image, host, registry) and (credentials := _credentials(login)) is not None:
                found.append((len(host), PullLogin(credentials, secret.metadata.uid)))
    return [login for _, login in sorted(found, key=lambda pair: -pair[0])][:MAX_LOGINS]


def _matches(image: str, host: str, registry: str) -> bool:
    if not names_registry(image):
        return registry.rstrip("/") == DOCKER_HUB.rstrip("/") or host in ("docker.io", "index.docker.io")
    return image == host or image.startswith(host + "/")


def _registries(secret: core_v1.Secret) -> dict[str, dict[str, object]]:
    data = secret_data(secret)
    try:
        if ".dockerconfigjson" in data:
            tree = decode_json(data[".dockerconfigjson"]).get("auths", {})
        else:
            tree = decode_json(data.get(".dockercfg", b"{}"))
    except (MalformedData, AttributeError):
        return {}
    if not isinstance(tree, dict):
        return {}
    return {str(name): login for name, login in tree.items() if isinstance(login, dict)}


def _credentials(login: dict[str, object]) -> RegistryCredentials | None:
    if login.get("username"):
        return RegistryCredentials(str(login["username"]), str(login.get("password", "")))
    try:
        user, colon, password = base64.b64decode(str(login.get("auth", ""))).decode().partition(":")
    except ValueError:
        return None
    return RegistryCredentials(user, password) if colon else None
