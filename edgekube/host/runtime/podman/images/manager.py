"""Pulls, loads, lists and removes images with podman."""

import asyncio
import re
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from edgekube.host.runtime.base import (
    ContainerRuntimeError,
    ImageInfo,
    ImageNotFound,
    ImagePullError,
    InvalidImage,
    RegistryCredentials,
    RegistryUnavailable,
)
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.podman.client import ApiRequest, PodmanClientPool
from edgekube.host.runtime.podman.images.inventory import ImageInventory
from edgekube.host.runtime.podman.images.mounts import ImageMounts
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.private_files.image_list import needs_cleanup
from edgekube.host.runtime.podman.private_files.keeper import ImageKeeper
from edgekube.host.runtime.podman.translate import image as image_info
from edgekube.lib.oci.reference import DIGEST_TAG_PREFIX, is_temporary_name, local_names, parse_reference

if TYPE_CHECKING:
    from edgekube.host.runtime.podman.images.pull import ImagePuller

LOAD_TIMEOUT_SECONDS = 600.0
MAX_INSPECTED = 64
IMAGE_ID = re.compile(r"(sha256:)?[0-9a-f]{64}")


class PodmanImages:
    """Pulls, lists and removes podman's images.

    `keeper` makes each change durable, and the results of `inspect` and `list` are cached until its version
    changes. It is None for a podman service that the agent does not run itself.
    """

    def __init__(
        self,
        podman: PodmanClientPool,
        mounts: ImageMounts,
        *,
        pulls: PullOptions,
        keeper: ImageKeeper | None = None,
    ) -> None:
        self._keeper = keeper
        self._pull_options = pulls
        self._inspected: dict[str, tuple[tuple[int, ...], ImageInfo]] = {}
        """A cache of inspect results by image reference.

        Each entry has the index version from before the request.
        """
        self._listed: tuple[tuple[int, ...], Sequence[ImageInfo]] = ((), ())
        self._podman = podman
        self._mounts = mounts
        self._inventory = ImageInventory(podman, keeper)

    async def inspect(self, image: str) -> ImageInfo:
        """Return an image by name or ID."""
        version = self._keeper.version() if self._keeper else ()
        if version and (cached := self._inspected.get(image)) and cached[0] == version:
            return cached[1]
        with self._keeper.watching() if self._keeper else nullcontext():
            info = await self._inspect(image)
        if len(self._inspected) >= MAX_INSPECTED:
            self._inspected.clear()
        self._inspected[image] = (version, info)
        return info

    async def _inspect(self, image: str) -> ImageInfo:
        # Podman gets only full names. It would match `app` with `ghcr.io/someone/app`.
        *preferred, last = (image,) if IMAGE_ID.fullmatch(image) else local_names(image)
        if "@" in image:
            # Podman does not know the registry's digest of a pulled image.
            preferred.append(parse_reference(image).as_tag.exact)
        for name in preferred:
            with suppress(ImageNotFound):
                return await self._inspect_exactly(name)
        return await self._inspect_exactly(last)

    async def _inspect_exactly(self, image: str) -> ImageInfo:
        try:
            item = await self._podman.call(lambda client: client.images.get(image).attrs)
        except EngineApiError as error:
            if error.status == 404:
                raise ImageNotFound(str(error)) from error
            raise
        if (names := item.get("RepoTags")) and all(map(is_temporary_name, names)):
            raise ImageNotFound(f"{image}: the pull of this image is not complete")
        if "@" in image and image not in (item.get("RepoDigests") or ()):
            raise ImageNotFound(f"{image}: only an image of another repository has this digest")
        return image_info(item)

    async def pull(
        self,
        image: str,
        credentials: RegistryCredentials | None = None,
        *,
        max_bytes: int | None = None,
        on_fallback: Callable[[str], None] = lambda _: None,
    ) -> str:
        """Pull an image and return its ID.

        Args:
            image: The image reference.
            credentials: The registry credentials, or None to use none.
            max_bytes: The maximum total size of the layers to download, or None for no limit.
            on_fallback: Receives the reason whenever a pushed image needs a whole layer instead of a delta.

        Raises:
            ImagePullError: The pull failed.
        """
        puller = await asyncio.to_thread(lambda: self._puller)
        with suppress(OSError):
            if self._keeper is not None and await asyncio.to_thread(needs_cleanup, self._keeper.paths):
                # The layers of failed pulls belong to no image, so garbage collection would not find them.
                # Downloaded blobs stay, because they cost no memory and other pulls resume from them.
                await puller.remove_staged_images()
                await self._keeper.remove_unused_layers()
        async with self._changing(ImagePullError):
            local = None
            # If podman cannot read the image, a complete pull may repair it.
            with suppress(ImageNotFound, EngineApiError):
                local = await self._inspect_exactly(parse_reference(image).as_tag.exact)
            pull = partial(puller.pull, image, credentials, max_bytes=max_bytes, on_fallback=on_fallback)
            try:
                return await pull(local=local)
            except (RegistryUnavailable, InvalidImage):
                raise
            except ImagePullError as error:
                if self._keeper is None or not await self._keeper.repair_after(error):
                    raise
            return await pull(local=None)

    def _changing(
        self, error_type: type[ContainerRuntimeError] = ContainerRuntimeError
    ) -> AbstractAsyncContextManager[None]:
        return self._keeper.adding(error_type) if self._keeper else nullcontext()

    async def _make_room(self) -> None:
        if self._keeper is not None:
            await self._keeper.make_room()

    async def list(self) -> Sequence[ImageInfo]:
        """Return all images on the node."""
        await self._make_room()
        version = self._keeper.version() if self._keeper else ()
        if version and self._listed[0] == version:
            return list(self._listed[1])
        with self._keeper.watching() if self._keeper else nullcontext():
            items = await self._inventory.items()
        self._listed = (version, [image_info(item) for item in items])
        return list(self._listed[1])

    async def remove(self, image: str) -> None:
        """Remove an image. Podman refuses if a container uses it."""
        await self._make_room()
        try:
            image_id = (await self.inspect(image)).id
        except ImageNotFound:
            return
        except ContainerRuntimeError:
            try:
                await self._inventory.require_readable(image.removeprefix("sha256:"))
            except InvalidImage:
                return
            raise
        async with self._keeper.removing(image_id) if self._keeper else nullcontext():
            try:
                await self._remove(image, image_id)
            except EngineApiError as error:
                if error.status != 404:
                    raise ContainerRuntimeError(str(error)) from error
        await self._mounts.forget_removed()

    async def _remove(self, image: str, image_id: str) -> None:
        """Remove one of several names, or else the image with all of its names."""
        tags = (await self._podman.request(ApiRequest("GET", f"/images/{image_id}/json")))["RepoTags"] or ()
        names = [name for name in tags if f":{DIGEST_TAG_PREFIX}" not in name]
        if len(names) > 1 and not IMAGE_ID.fullmatch(image):
            tags = [image]
        try:
            # Podman refuses the ID of an image that has several names.
            for name in tags or (image_id,):
                await self._podman.request(
                    ApiRequest("DELETE", f"/images/{quote(name, safe='')}", {"force": "false"})
                )
        except EngineApiError:
            # Podman checks for containers only at the last name.
            for name in tags[:-1]:
                await self._change_name("tag", image_id, name=name)
            raise

    async def untag(self, name: str) -> None:
        """Remove the tag `name` from an image without deleting the image."""
        try:
            async with self._changing():
                await self._change_name("untag", name, name=name)
        except EngineApiError as error:
            if error.status != 404:
                raise ContainerRuntimeError(str(error)) from error

    async def _change_name(self, action: str, image: str, *, name: str) -> None:
        reference = parse_reference(name)
        query = {"repo": reference.repository, "tag": reference.tag}
        await self._podman.request(ApiRequest("POST", f"/images/{quote(image, safe='')}/{action}", query))

    async def remove_partial_downloads(self) -> None:
        """Delete the partial blobs and the finished layers of interrupted pulls."""
        puller = await asyncio.to_thread(lambda: self._puller)
        await puller.remove_partial_downloads()
        if self._keeper is not None:
            await self._keeper.remove_unused_layers()

    @cached_property
    def _puller(self) -> "ImagePuller":
        """The image puller, which is imported on first use because many nodes never pull.

        Access this property in a thread, because the import blocks.
        """
        from edgekube.host.runtime.podman.images.pull import ImagePuller  # noqa: PLC0415

        storage = self._keeper.paths if self._keeper else None
        return ImagePuller(self._podman, self._pull_options, storage=storage, inventory=self._inventory)

    async def load(self, archive: Path) -> Sequence[str]:
        """Stream an archive to podman and return the names of its images.

        The load method of podman-py is not used, because it reads the whole file into memory.
        """
        from edgekube.host.runtime.podman.images.worker import run_in_worker  # noqa: PLC0415 - rarely needed
        from edgekube.lib.oci.saved_images import read_decompressed  # noqa: PLC0415 - rarely needed

        def send(client: Any) -> Any:
            response = client.api.post(
                "/images/load",
                data=read_decompressed(archive),
                headers={"Content-Type": "application/x-tar"},
                timeout=LOAD_TIMEOUT_SECONDS,
            )
            response.raise_for_status()
            return response.json()

        if not archive.is_file():  # noqa: ASYNC240 - one stat on a local disk
            raise ContainerRuntimeError(f"cannot load the image archive {archive}: no such file")
        try:
            async with self._changing():
                if service := self._pull_options.service:
                    result = await run_in_worker(service, lambda podman: podman.call(send))
                else:
                    result = await self._podman.call(send)
                await self._require_all_readable(result["Names"] or ())
                # For an image without a name, podman returns the ID.
                names = [name for name in result["Names"] or () if not name.startswith("sha256:")]
                return await self._restore_docker_hub_names(archive, names)
        except (EngineApiError, ValueError) as error:
            raise ContainerRuntimeError(f"{archive}: {error}") from error

    async def _require_all_readable(self, loaded: Sequence[str]) -> None:
        """Remove all of these images that podman cannot read, and raise InvalidImage for the first one."""
        refusals = []
        for name in loaded:
            try:
                await self._inventory.require_readable(name.removeprefix("sha256:"))
            except InvalidImage as error:
                refusals.append(error)
        if refusals:
            raise refusals[0]

    async def _restore_docker_hub_names(self, archive: Path, loaded: Sequence[str]) -> tuple[str, ...]:
        """Restore the Docker Hub names of images that podman loaded as `localhost/NAME`.

        Podman adds `localhost/` because `docker save` omits the `docker.io` prefix.
        """
        if not any(name.startswith("localhost/") for name in loaded):
            return tuple(loaded)
        from edgekube.lib.oci.saved_images import read_image_names  # noqa: PLC0415 - rarely needed

        saved = map(local_names, await asyncio.to_thread(read_image_names, archive))
        renamed = {names[1]: names[0] for names in saved if len(names) > 1 and names[1] in loaded}
        for wrong, right in renamed.items():
            await self._change_name("tag", wrong, name=right)
            await self.untag(wrong)
        return tuple(renamed.get(name, name) for name in loaded)
