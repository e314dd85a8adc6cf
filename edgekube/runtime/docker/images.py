"""Images of Docker."""

import asyncio
import base64
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from urllib.parse import quote

import msgspec

from edgekube.lib.filesystem.files import write_changed
from edgekube.runtime.base import (
    ContainerRuntimeError,
    ImageInfo,
    ImageNotFound,
    ImagePullError,
    PullTooLarge,
    RegistryCredentials,
    RegistryUnavailable,
)
from edgekube.runtime.docker.connection import DockerSocket, json_lines
from edgekube.runtime.docker.translate import image_info
from edgekube.runtime.engine.connection import EngineApiError
from edgekube.runtime.registry.reference import parse_reference
from edgekube.runtime.saved_images import unpacked

STALL_SECONDS = 600.0
UNREACHABLE = ("dial tcp", "Timeout exceeded", "timeout", "connection reset", "unexpected EOF")
LOADED = "Loaded image: "


class DockerImages:
    """Pulls, lists and removes images; `records` has a file for each that came through this node."""

    def __init__(self, docker: DockerSocket, records: Path) -> None:
        self._docker = docker
        self._records = records

    async def inspect(self, image: str) -> ImageInfo:
        """Return one by name or id."""
        try:
            return image_info(await self._docker.request("GET", f"/images/{quote(image, safe='')}/json"))
        except EngineApiError as error:
            if error.status in {400, 404}:
                raise ImageNotFound(str(error)) from error
            raise

    async def pull(
        self, image: str, credentials: RegistryCredentials | None = None, *, max_bytes: int | None = None
    ) -> str:
        """Pull with Docker's own mirrors and certificates; raises ImagePullError."""
        name = parse_reference(image).exact
        if max_bytes is not None:
            raise PullTooLarge(f"{name}: its size is not known")
        login = base64.urlsafe_b64encode(msgspec.json.encode(credentials or {})).decode()
        answer = self._docker.stream(
            "POST", "/images/create", params={"fromImage": name}, headers={"X-Registry-Auth": login}
        )
        try:
            async with aclosing(json_lines(answer)) as reports, asyncio.timeout(STALL_SECONDS) as stall:
                async for _ in reports:
                    stall.reschedule(asyncio.get_running_loop().time() + STALL_SECONDS)
        except TimeoutError as error:
            raise RegistryUnavailable(f"{name}: no progress for {STALL_SECONDS:.0f} s") from error
        except EngineApiError as error:
            kind = (
                RegistryUnavailable if any(words in str(error) for words in UNREACHABLE) else ImagePullError
            )
            raise kind(f"{name}: {error}") from error
        return await self._record(name)

    async def list(self) -> Sequence[ImageInfo]:
        """Return those pulled or loaded here: garbage collection must not take what somebody built on the machine."""
        images = map(image_info, await self._docker.request("GET", "/images/json"))
        return [image for image in images if (self._records / image.id).exists()]

    async def remove(self, image: str) -> None:
        """Remove an image. Docker refuses if a container uses it."""
        await self._delete(image, force=False)

    async def untag(self, name: str) -> None:
        """Remove a name. Docker also deletes the image if it has no other name and no container runs it."""
        await self._delete(name, force=True)

    async def _delete(self, image: str, *, force: bool) -> None:
        with suppress(ImageNotFound):
            found = await self.inspect(image)
            done = await self._docker.request(
                "DELETE", f"/images/{quote(image, safe='')}", params={"force": int(force)}
            )
            if any("Deleted" in step for step in done):
                (self._records / found.id).unlink(missing_ok=True)

    async def load(self, archive: Path) -> Sequence[str]:
        """Load an archive, sent piece by piece; one in OCI's layout needs Docker 25."""

        async def content() -> AsyncIterator[bytes]:
            pieces = unpacked(archive)
            try:
                while piece := await asyncio.to_thread(next, pieces, b""):
                    yield piece
            except (OSError, ValueError) as error:
                raise ContainerRuntimeError(str(error)) from error

        answer = self._docker.stream("POST", "/images/load", params={"quiet": 1}, body=content())
        try:
            lines = [report.get("stream", "").strip() async for report in json_lines(answer)]
        except EngineApiError as error:
            raise ContainerRuntimeError(f"{archive}: {error}") from error
        names = tuple(
            parse_reference(line.removeprefix(LOADED)).exact for line in lines if line.startswith(LOADED)
        )
        for name in names:
            await self._record(name)
        return names

    async def remove_partial_downloads(self) -> None:
        """Do nothing: Docker keeps none."""

    async def _record(self, name: str) -> str:
        identity = (await self.inspect(name)).id
        try:
            await asyncio.to_thread(write_changed, self._records / identity, name.encode())
        except OSError as error:
            raise ImagePullError(f"{name}: {error}") from error
        return identity
