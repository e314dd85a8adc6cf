"""The container runtime port over dockerd."""

import secrets
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from edgekube.lib.filesystem.files import write_atomic
from edgekube.runtime.base import RuntimeInfo
from edgekube.runtime.cgroups import Cgroups
from edgekube.runtime.docker.connection import DockerSocket
from edgekube.runtime.docker.containers import DockerContainers
from edgekube.runtime.docker.images import DockerImages
from edgekube.runtime.docker.logs import LogCopiers
from edgekube.runtime.docker.sessions import DockerSessions

SOCKET = "/run/docker.sock"
DATA_ROOT = "/var/lib/docker"
CHANGE_SECONDS = 60.0
IMAGE_SECONDS = 600.0


class DockerRuntime:
    """A client of the dockerd at `socket`; the folder `state` tells which containers and images are this node's."""

    def __init__(self, socket: Path, *, state: Path) -> None:
        self._docker = DockerSocket(socket, timeout=CHANGE_SECONDS)
        self._logs = LogCopiers(self._docker)
        if not (owner := state / "owner").exists():
            write_atomic(owner, secrets.token_hex(16).encode())
        self.containers = DockerContainers(self._docker, self._logs, owner=owner.read_text())
        self.sessions = DockerSessions(self._docker, self._logs)
        self.images = DockerImages(DockerSocket(socket, timeout=IMAGE_SECONDS), state / "images")

    async def info(self) -> RuntimeInfo:
        """Return Docker's version."""
        await self._docker.ping()
        return RuntimeInfo("docker", (await self._docker.settings())["ServerVersion"], Cgroups().version)

    async def close(self) -> None:
        """Stop copying logs; the next client goes on where this one ends."""
        await self._logs.close()


def open_runtime(url: str, *, state: Path) -> DockerRuntime:
    """Open `docker://[/path/to/docker.sock][?data-root=/var/lib/docker]`."""
    return DockerRuntime(Path(urlsplit(url).path or SOCKET), state=state)


def data_root(url: str) -> Path:
    """Return the folder of Docker's images, whose disk the node watches."""
    return Path(parse_qs(urlsplit(url).query).get("data-root", [DATA_ROOT])[0])
