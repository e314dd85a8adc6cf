"""Pulls, loads, lists and removes images with Docker."""

import asyncio
import base64
import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path
from urllib.parse import quote

import msgspec

from edgekube.api.edge.pushed_images import PUSHED_HOST
from edgekube.host.runtime.base import (
    ContainerRuntimeError,
    ImageInfo,
    ImageNotFound,
    ImagePullError,
    PullTooLarge,
    RegistryCredentials,
    RegistryUnavailable,
)
from edgekube.host.runtime.docker.connection import DockerSocket, json_lines
from edgekube.host.runtime.docker.translate import image_info
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.engine.messages import pull_error
from edgekube.lib.filesystem.files import sync_file_system, sync_folder, write_atomic, write_changed
from edgekube.lib.oci.reference import parse_reference
from edgekube.lib.oci.saved_images import read_decompressed, read_image_names
from edgekube.lib.tasks import time_limit

STALL_TIMEOUT_SECONDS = 600.0
LOADED_PREFIX = "Loaded image: "


class DockerImages:
    """Manages Docker images.

    The `records` directory has one file for each image that this node pulled or loaded.

    Docker does not sync the layers that it unpacks. Each pull or load is therefore recorded before it starts,
    and the record is deleted when the image has been synced. The next agent removes any image that still has
    such a record.
    """

    def __init__(self, docker: DockerSocket, records: Path) -> None:
        self._docker = docker
        self._records = records
        self._unfinished = records.with_name("unfinished-images")
        self._interrupted = set(self._unfinished.glob("[!.]*"))
        self._in_progress: set[Path] = set()
        self._cleaning = asyncio.Lock()

    async def inspect(self, image: str) -> ImageInfo:
        """Return an image by name or ID."""
        await self._remove_interrupted()
        return await self._inspect(image)

    async def _id_of(self, name: str) -> str:
        with suppress(ImageNotFound):
            return (await self._inspect(name)).id
        return ""

    async def _remove_interrupted(self) -> None:
        """Remove the images that an earlier agent was adding, because their files may be empty."""
        async with self._cleaning:
            for record in tuple(self._interrupted):
                with suppress(OSError, msgspec.DecodeError, EngineApiError):
                    for name, old_id in msgspec.json.decode(record.read_bytes(), type=dict[str, str]).items():
                        if await self._id_of(name) != old_id:
                            await self._delete(name, force=True)
                with suppress(OSError):
                    record.unlink()
                self._interrupted.discard(record)

    @asynccontextmanager
    async def _adding(self, names: Sequence[str]) -> AsyncIterator[None]:
        """Protect the pull or load of the images with these names, inside the `with` block."""
        await self._remove_interrupted()
        old_ids = {name: await self._id_of(name) for name in names}
        record = self._unfinished / secrets.token_hex(8)
        data_root = Path((await self._docker.settings())["DockerRootDir"])

        def finish() -> None:
            # A canceled or failed attempt can leave its record behind. That record would make the next agent
            # remove the image that a later attempt has added.
            abandoned = set(self._unfinished.glob("[!.]*")) - self._in_progress
            # Docker's directory is not visible if dockerd runs in another mount namespace.
            sync_file_system(data_root if data_root.is_dir() else self._unfinished)
            for each in (record, *abandoned):
                each.unlink(missing_ok=True)
            sync_folder(self._unfinished)

        self._in_progress.add(record)
        try:
            await asyncio.to_thread(write_atomic, record, msgspec.json.encode(old_ids))
            try:
                yield
            finally:
                await asyncio.to_thread(finish)
        except TimeoutError:
            raise  # This subclass of OSError comes from a stalled pull, and not from the disk.
        except OSError as error:
            raise ImagePullError(f"cannot save the image to the disk: {error}") from error
        finally:
            self._in_progress.discard(record)

    async def _inspect(self, image: str) -> ImageInfo:
        try:
            return image_info(await self._docker.request("GET", f"/images/{quote(image, safe='')}/json"))
        except EngineApiError as error:
            if error.status in {400, 404}:
                raise ImageNotFound(str(error)) from error
            raise

    async def pull(
        self,
        image: str,
        credentials: RegistryCredentials | None = None,
        *,
        max_bytes: int | None = None,
        on_fallback: Callable[[str], None] = lambda _: None,  # noqa: ARG002 - Docker uses no deltas
    ) -> str:
        """Pull an image with Docker's own mirror and certificate settings, and return its ID.

        Args:
            image: The image reference.
            credentials: The registry credentials, or None to use none.
            max_bytes: The download limit, or None for no limit. The image's size is not known in advance with
                Docker, so the pull always fails if a limit is set.
            on_fallback: Is never called.

        Raises:
            ImagePullError: The pull failed.
        """
        name = parse_reference(image).exact
        if parse_reference(image).host == PUSHED_HOST:
            raise ImagePullError(
                f"{name}: a node that uses Docker cannot pull pushed images. Use a registry instead"
            )
        if max_bytes is not None:
            raise PullTooLarge(
                f"cannot pull {name} now: a download limit applies, and the image's size is not known"
            )
        auth_header = base64.urlsafe_b64encode(msgspec.json.encode(credentials or {})).decode()
        response = self._docker.stream(
            "POST", "/images/create", params={"fromImage": name}, headers={"X-Registry-Auth": auth_header}
        )
        try:
            async with (
                self._adding((name,)),
                aclosing(json_lines(response)) as reports,
                time_limit(STALL_TIMEOUT_SECONDS) as stall,
            ):
                async for _ in reports:
                    stall.reschedule(asyncio.get_running_loop().time() + STALL_TIMEOUT_SECONDS)
        except TimeoutError as error:
            raise RegistryUnavailable(
                f"the pull of {name} made no progress for {STALL_TIMEOUT_SECONDS:.0f} s",
                problem_reason="RegistryUnreachable",
            ) from error
        except EngineApiError as error:
            raise pull_error(name, str(error)) from error
        return await self._record(name)

    async def list(self) -> Sequence[ImageInfo]:
        """Return the images that this node pulled or loaded.

        Other images are omitted so that garbage collection never deletes an image that a user built on the
        machine.
        """
        images = map(image_info, await self._docker.request("GET", "/images/json"))
        return [image for image in images if (self._records / image.id).exists()]

    async def remove(self, image: str) -> None:
        """Remove an image. Docker refuses if a container uses it."""
        await self._delete(image, force=False)

    async def untag(self, name: str) -> None:
        """Remove the tag `name` from an image.

        Docker also deletes the image if it has no other tag and no container runs it.
        """
        await self._delete(name, force=True)

    async def _delete(self, image: str, *, force: bool) -> None:
        with suppress(ImageNotFound):
            found = await self._inspect(image)
            steps = await self._docker.request(
                "DELETE", f"/images/{quote(image, safe='')}", params={"force": int(force)}
            )
            if any("Deleted" in step for step in steps):
                (self._records / found.id).unlink(missing_ok=True)

    async def load(self, archive: Path) -> Sequence[str]:
        """Stream an archive to Docker and return the image names. An OCI archive needs Docker 25."""

        async def content() -> AsyncIterator[bytes]:
            chunks = read_decompressed(archive)
            try:
                while chunk := await asyncio.to_thread(next, chunks, b""):
                    yield chunk
            except (OSError, ValueError) as error:
                raise ContainerRuntimeError(str(error)) from error

        response = self._docker.stream("POST", "/images/load", params={"quiet": 1}, body=content())
        try:
            async with self._adding(await asyncio.to_thread(read_image_names, archive)):
                lines = [report.get("stream", "").strip() async for report in json_lines(response)]
        except (EngineApiError, OSError, ValueError) as error:
            raise ContainerRuntimeError(f"{archive}: {error}") from error
        names = tuple(
            parse_reference(line.removeprefix(LOADED_PREFIX)).exact
            for line in lines
            if line.startswith(LOADED_PREFIX)
        )
        for name in names:
            await self._record(name)
        return names

    async def remove_partial_downloads(self) -> None:
        """Do nothing, because Docker keeps no partial downloads."""

    async def _record(self, name: str) -> str:
        """Record that this node pulled or loaded the image, and return the image ID."""
        image_id = (await self.inspect(name)).id
        try:
            await asyncio.to_thread(write_changed, self._records / image_id, name.encode())
        except OSError as error:
            raise ImagePullError(f"{name}: {error}") from error
        return image_id
