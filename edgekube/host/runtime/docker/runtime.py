"""Implements the container runtime interface with dockerd."""

import secrets
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from edgekube.host.runtime.base import HandlerInfo, RuntimeHandlerNotFound, RuntimeInfo
from edgekube.host.runtime.docker.connection import DockerSocket
from edgekube.host.runtime.docker.containers import DockerContainers
from edgekube.host.runtime.docker.images import DockerImages
from edgekube.host.runtime.docker.logs import LogCopiers
from edgekube.host.runtime.docker.sessions import DockerSessions
from edgekube.lib.filesystem.checked import StateFile

SOCKET = "/run/docker.sock"
DATA_ROOT = "/var/lib/docker"
REQUEST_TIMEOUT_SECONDS = 60.0
IMAGE_TIMEOUT_SECONDS = 600.0


class DockerRuntime:
    """A container runtime that uses the dockerd listening at `socket`.

    The `state` directory records which containers and images belong to this node.
    """

    def __init__(self, socket: Path, *, state: Path) -> None:
        self._docker = DockerSocket(socket, timeout=REQUEST_TIMEOUT_SECONDS)
        self._logs = LogCopiers(self._docker)
        owner_file = StateFile(state / "owner", str, is_mirrored=True)
        if (owner := owner_file.load()) is None:
            owner = secrets.token_hex(16)
            owner_file.save(owner)
        self.containers = DockerContainers(self._docker, self._logs, owner=owner)
        self.sessions = DockerSessions(self._docker, self._logs)
        self.images = DockerImages(DockerSocket(socket, timeout=IMAGE_TIMEOUT_SECONDS), state / "images")

    async def inspect_handler(self, handler: str) -> HandlerInfo:
        """Return the OCI runtime of a handler, or raise InvalidContainerSpec."""
        found = (await self._docker.settings())["Runtimes"].get(handler)
        if found is None:
            raise RuntimeHandlerNotFound(handler)
        return HandlerInfo(is_gvisor="runsc" in (found.get("path") or found.get("runtimeType") or ""))

    async def info(self) -> RuntimeInfo:
        """Return Docker's version, and the runtimes in its configuration."""
        await self._docker.ping()
        settings = await self._docker.settings()
        return RuntimeInfo("docker", settings["ServerVersion"], tuple(sorted(settings["Runtimes"])))

    async def close(self) -> None:
        """Stop copying container logs. The next DockerRuntime resumes where this one stopped."""
        await self._logs.close()


def open_runtime(url: str, *, state: Path) -> DockerRuntime:
    """Open the runtime for a URL like `docker://[/path/to/docker.sock][?data-root=/var/lib/docker]`."""
    return DockerRuntime(Path(urlsplit(url).path or SOCKET), state=state)


def data_root(url: str) -> Path:
    """Return the directory in which Docker stores images, so that the node can monitor its disk."""
    return Path(parse_qs(urlsplit(url).query).get("data-root", [DATA_ROOT])[0])
