"""Docker's Engine API, 1.41 and later. Paths name no version: Docker 20.10 and 29 have none in common."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

import msgspec

from edgekube.lib.json_types import JsonObject
from edgekube.runtime.base import ContainerNotFound, InvalidContainerSpec
from edgekube.runtime.engine.connection import EngineApiError, EngineSocket


class DockerSocket(EngineSocket):
    """dockerd's socket."""

    name = "docker"
    _settings: JsonObject | None = None

    async def settings(self) -> JsonObject:
        """Return `docker info`, asked once: Docker starts several programs for it."""
        self._settings = found = self._settings or await self.request("GET", "/info")
        return found

    def forget_settings(self) -> None:
        """Ask again next time: dockerd has ended."""
        self._settings = None

    async def inspect(self, container: str) -> JsonObject:
        """Return a container by id or name; raises ContainerNotFound."""
        found: JsonObject = await self._about(container, "GET", verb="json")
        return found

    async def post(self, container: str, verb: str, *, body: object = None) -> Any:
        """Do something to a container; raises ContainerNotFound, InvalidContainerSpec."""
        return await self._about(container, "POST", verb=verb, body=body)

    async def remove(self, container: str) -> None:
        """Kill and remove a container with its anonymous volumes; no-op when it is gone."""
        try:
            try:
                await self.request("DELETE", f"/containers/{container}?force=1&v=1")
            except EngineApiError as error:
                if "already in progress" not in str(error):
                    raise
                await self.request("POST", f"/containers/{container}/wait?condition=removed")
        except EngineApiError as error:
            if error.status != 404:
                raise

    async def _about(self, container: str, method: str, *, verb: str, body: object = None) -> Any:
        try:
            return await self.request(method, f"/containers/{container}/{verb}", body=body)
        except EngineApiError as error:
            if error.status == 404:
                raise ContainerNotFound(f"no container {container}") from error
            if error.status == 400:
                raise InvalidContainerSpec(str(error)) from error
            raise


async def json_lines(pieces: AsyncGenerator[bytes]) -> AsyncGenerator[JsonObject]:
    """Yield the objects of a streamed answer; raises EngineApiError for one that reports an error."""
    rest = b""
    async with aclosing(pieces):
        async for piece in pieces:
            *lines, rest = (rest + piece).split(b"\n")
            for item in map(msgspec.json.decode, filter(bytes.strip, lines)):
                if "errorDetail" in item:
                    raise EngineApiError(500, item["errorDetail"]["message"], "")
                yield item
