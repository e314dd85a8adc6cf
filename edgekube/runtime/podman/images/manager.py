"""Images of podman."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from edgekube.runtime.base import ContainerRuntimeError, ImageInfo, ImageNotFound, RegistryCredentials
from edgekube.runtime.engine.connection import EngineApiError
from edgekube.runtime.podman.client import ApiRequest, PodmanClientPool
from edgekube.runtime.podman.images.mounts import ImageMounts
from edgekube.runtime.podman.translate import image as image_info
from edgekube.runtime.registry.lan import Lan
from edgekube.runtime.registry.reference import local_names, parse_reference
from edgekube.runtime.saved_images import read_image_names, unpacked

if TYPE_CHECKING:
    from edgekube.runtime.podman.images.pull import ImagePuller

LOAD_TIMEOUT = 600.0
IMAGE_INDEX = Path("overlay-images", "images.json")
"""Below podman's storage: all images with their names. Whoever changes one replaces this file."""
MAX_INSPECTED = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class PullOptions:
    """Settings for pulling images."""

    insecure: Sequence[str] = ()
    """Registries (`host[:port]`) whose TLS certificates are not verified."""
    downloads: Path | None = None
    """The folder for partially downloaded blobs."""
    registries: Path | None = None
    """The registries.yaml file, which configures mirrors and credentials."""
    localhost_fallback: str = ""
    """An IP address to try when a registry on localhost refuses the connection."""
    lan: Lan | None = None
    """The nodes on the same LAN with which layers are shared."""


class PodmanImages:
    """
    Pulls, lists and removes podman's images.

    `storage` is podman's storage folder. Its index shows whether an image must be inspected again.
    """

    def __init__(
        self,
        podman: PodmanClientPool,
        mounts: ImageMounts,
        *,
        pulls: PullOptions,
        storage: Path | None = None,
    ) -> None:
        self._pull_options = pulls
        self._storage = storage
        self._inspected: dict[str, tuple[tuple[int, ...], ImageInfo]] = {}
        """By what was asked for: the index's version before the question, and the answer."""
        self._podman = podman
        self._mounts = mounts

    async def inspect(self, image: str) -> ImageInfo:
        """Return one by name or id."""
        version = self._index_version()
        if version and (known := self._inspected.get(image)) and known[0] == version:
            return known[1]
        info = await self._inspect(image)
        if len(self._inspected) >= MAX_INSPECTED:
            self._inspected.clear()
        self._inspected[image] = (version, info)
        return info

    def _index_version(self) -> tuple[int, ...]:
        """Return what differs after each change of images; () if that cannot be known."""
        if self._storage is None:
            return ()
        try:
            about = (self._storage / IMAGE_INDEX).stat()
        except OSError:
            return ()
        return about.st_ino, about.st_ctime_ns, about.st_size

    async def _inspect(self, image: str) -> ImageInfo:
        try:
            return image_info(await self._podman.call(lambda client: client.images.get(image).attrs))
        except EngineApiError as error:
            if error.status == 404:
                raise ImageNotFound(str(error)) from error
            raise

    async def pull(
        self, image: str, credentials: RegistryCredentials | None = None, *, max_bytes: int | None = None
    ) -> str:
        """Pull; raises ImagePullError."""
        puller = await asyncio.to_thread(lambda: self._puller)
        return await puller.pull(image, credentials, max_bytes=max_bytes)

    async def list(self) -> Sequence[ImageInfo]:
        """Return all."""
        items = await self._podman.call(lambda client: [found.attrs for found in client.images.list()])
        return [image_info(item) for item in items]

    async def remove(self, image: str) -> None:
        """Remove; podman refuses one in use."""
        try:
            params = {"force": "false"}
            await self._podman.request(ApiRequest("DELETE", f"/images/{quote(image, safe='')}", params))
        except EngineApiError as error:
            if error.status != 404:
                raise ContainerRuntimeError(str(error)) from error
        await self._mounts.unmount_removed()

    async def untag(self, name: str) -> None:
        """Remove a name and keep the image."""
        try:
            await self._change_name("untag", name, name=name)
        except EngineApiError as error:
            if error.status != 404:
                raise ContainerRuntimeError(str(error)) from error

    async def _change_name(self, action: str, image: str, *, name: str) -> None:
        reference = parse_reference(name)
        query = {"repo": reference.repository, "tag": reference.tag}
        await self._podman.request(ApiRequest("POST", f"/images/{quote(image, safe='')}/{action}", query))

    async def remove_partial_downloads(self) -> None:
        """Delete the partial blobs of interrupted pulls."""
        puller = await asyncio.to_thread(lambda: self._puller)
        await puller.remove_partial_downloads()

    @cached_property
    def _puller(self) -> "ImagePuller":
        """Asked for in a thread: its modules are loaded by the first pull, and many a node never pulls."""
        from edgekube.runtime.podman.images.pull import ImagePuller  # noqa: PLC0415

        return ImagePuller(
            self._podman,
            insecure=self._pull_options.insecure,
            downloads=self._pull_options.downloads,
            registries=self._pull_options.registries,
            lan=self._pull_options.lan,
            localhost_fallback=self._pull_options.localhost_fallback,
        )

    async def load(self, archive: Path) -> Sequence[str]:
        """Stream an archive to podman. The method of podman-py is not used because it reads the file into memory."""

        def send(client: Any) -> Any:
            response = client.api.post(
                "/images/load",
                data=unpacked(archive),
                headers={"Content-Type": "application/x-tar"},
                timeout=LOAD_TIMEOUT,
            )
            response.raise_for_status()
            return response.json()

        if not archive.is_file():  # noqa: ASYNC240 - one look at a local disk
            raise ContainerRuntimeError(f"{archive}: no such file")
        try:
            answer = await self._podman.call(send)
            # For an image without a name, podman returns the ID.
            names = [name for name in answer["Names"] or () if not name.startswith("sha256:")]
            return await self._restore_docker_hub_names(archive, names)
        except (EngineApiError, ValueError) as error:
            raise ContainerRuntimeError(f"{archive}: {error}") from error

    async def _restore_docker_hub_names(self, archive: Path, loaded: Sequence[str]) -> tuple[str, ...]:
        """Rename the images that podman loaded as `localhost/NAME` because `docker save` leaves out `docker.io`."""
        if not any(name.startswith("localhost/") for name in loaded):
            return tuple(loaded)
        saved = map(local_names, await asyncio.to_thread(read_image_names, archive))
        renamed = {names[1]: names[0] for names in saved if len(names) > 1 and names[1] in loaded}
        for wrong, right in renamed.items():
            await self._change_name("tag", wrong, name=right)
            await self.untag(wrong)
        return tuple(renamed.get(name, name) for name in loaded)
