"""Lists the images in podman's storage, and removes those that podman has stored but cannot read.

Podman stores a configuration before it parses all of it. The agent does not predict the result, but lets
podman inspect each new image. The list does not depend on that check, so an image that is left unchecked by a
power cut affects no other image. Such an image is checked when it is pulled, loaded or removed.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from urllib.parse import quote

import msgspec

from edgekube.host.runtime.base import ContainerRuntimeError, InvalidImage
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.podman.client import ApiRequest, PodmanClientPool
from edgekube.host.runtime.podman.private_files.image_list import find_image, read_image_list
from edgekube.host.runtime.podman.private_files.keeper import ImageKeeper
from edgekube.lib.json_types import JsonObject

MAX_CAUSE_LENGTH = 400
MAX_INSPECTIONS = 5


class ImageInventory:
    """Lists and checks podman's images. `keeper` is None for a podman that the agent does not run itself."""

    def __init__(self, podman: PodmanClientPool, keeper: ImageKeeper | None) -> None:
        self._podman = podman
        self._keeper = keeper

    async def items(self) -> Sequence[JsonObject]:
        """Return all images in the form of GET /images/json."""
        if self._keeper is not None:
            with suppress(OSError):
                return await asyncio.to_thread(read_image_list, self._keeper.paths)
        return await self._podman.call(lambda client: [found.attrs for found in client.images.list()])

    async def require_readable(self, image: str) -> None:
        """Remove the image with this ID or full name and raise InvalidImage, if podman cannot read it."""
        try:
            cause = await self._remove_if_unreadable(image)
        except OSError as error:
            raise ContainerRuntimeError(f"cannot check the image {image}: {error}") from error
        if cause:
            raise InvalidImage(f"podman cannot read the image {image}: {cause[:MAX_CAUSE_LENGTH]}")

    async def _remove_if_unreadable(self, image: str) -> str:
        path = f"/images/{quote(image, safe='')}"
        if self._keeper is None:
            if cause := await self._inspection_error(path, image_id=image):
                with suppress(EngineApiError):
                    await self._podman.request(ApiRequest("DELETE", path, {"force": "false"}))
            return cause
        image_id, has_invalid_time = await asyncio.to_thread(find_image, self._keeper.paths, image)
        if has_invalid_time:
            cause = "its creation time has an invalid time zone"
        else:
            cause = await self._own_error(path, self._keeper, image_id=image_id or image)
        if cause and image_id:
            await self._keeper.discard(image_id)
        return cause

    async def _own_error(self, path: str, keeper: ImageKeeper, *, image_id: str) -> str:
        """Return an error of the inspection only if no unfinished image can have caused it.

        Podman also reads the other images with the same layers, to find an image's parent.
        """
        for _ in range(MAX_INSPECTIONS):
            version = keeper.version()
            cause = await self._inspection_error(path, image_id=image_id)
            if not cause:
                return ""
            await keeper.remove_unfinished()
            if keeper.version() == version:
                return cause
        raise ContainerRuntimeError(f"cannot check the image {image_id} while other images keep changing")

    async def _inspection_error(self, path: str, *, image_id: str) -> str:
        """Return why podman cannot inspect an image, or "" if it can or if the image does not exist."""
        try:
            # Podman has already sent status 200 when it fails to encode a value.
            msgspec.json.decode(await self._podman.send(ApiRequest("GET", f"{path}/json")), type=msgspec.Raw)
        except msgspec.DecodeError:
            return "its configuration has a value, such as a time, that podman cannot encode"
        except EngineApiError as error:
            return "" if error.status == 404 else await self._list_error(image_id) or str(error)
        return ""

    async def _list_error(self, image_id: str) -> str:
        """Return the error from listing one image. It names the cause if podman 4's inspection panics."""
        query = {"all": "true", "filters": msgspec.json.encode({"id": [image_id]}).decode()}
        try:
            await self._podman.send(ApiRequest("GET", "/images/json", query))
        except EngineApiError as error:
            return error.cause
        return ""
