"""A client for the Docker Engine API, version 1.41 and later.

Request paths contain no API version, because Docker 20.10 and Docker 29 support no common version.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

import msgspec

from edgekube.host.runtime.base import ContainerNotFound, InvalidContainerSpec
from edgekube.host.runtime.engine.connection import EngineApiError, EngineSocket
from edgekube.lib.json_types import JsonObject


class DockerSocket(EngineSocket):
    """A client for the Unix socket of dockerd."""

    name = "docker"
    _settings: JsonObject | None = None

    async def settings(self) -> JsonObject:
        """Return the result of `docker info`.

        The result is cached, because Docker runs several programs to compute it.
        """
        self._settings = found = self._settings or await self.request("GET", "/info")
        return found

    def clear_cached_settings(self) -> None:
        """Clear the cached result of `docker info`. Call this when dockerd has exited."""
        self._settings = None

    async def inspect(self, container: str) -> JsonObject:
        """Inspect a container by ID or name. Raise ContainerNotFound if it does not exist."""
        found: JsonObject = await self._container_request(container, "GET", action="json")
        return found

    async def post(self, container: str, action: str, *, body: object = None) -> Any:
        """Send a POST request for an action on a container, and return the decoded response.

        Args:
            container: The container ID or name.
            action: The last part of the request path, such as "start". It may include a query string.
            body: The request body, which is sent as JSON.

        Raises:
            ContainerNotFound: The container does not exist.
            InvalidContainerSpec: Docker rejected the request as invalid.
        """
        return await self._container_request(container, "POST", action=action, body=body)

    async def remove(self, container: str) -> None:
        """Kill and remove a container and its anonymous volumes. Do nothing if it does not exist."""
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

    async def _container_request(
        self, container: str, method: str, *, action: str, body: object = None
    ) -> Any:
        try:
            return await self.request(method, f"/containers/{container}/{action}", body=body)
        except EngineApiError as error:
            if error.status == 404:
                raise ContainerNotFound(f"no container {container}") from error
            if error.status == 400:
                raise InvalidContainerSpec(str(error)) from error
            raise


async def json_lines(chunks: AsyncGenerator[bytes]) -> AsyncGenerator[JsonObject]:
    """Yield the JSON objects of a streamed response. Raise EngineApiError if one reports an error."""
    rest = b""
    async with aclosing(chunks):
        async for chunk in chunks:
            *lines, rest = (rest + chunk).split(b"\n")
            for item in map(msgspec.json.decode, filter(bytes.strip, lines)):
                if "errorDetail" in item:
                    raise EngineApiError(500, item["errorDetail"]["message"], "")
                yield item
