"""Lets a Docker container join a pod's network and IPC namespaces.

Docker cannot join a namespace by its path. It can only join the namespace of another container's process. A
helper container therefore enters the namespace with the host's nsenter(1), and runs until the real container
has started.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path

from edgekube.host.runtime.base import ContainerRuntimeError
from edgekube.host.runtime.docker.connection import DockerSocket, json_lines
from edgekube.host.runtime.docker.translate import HOSTNAME, IPCNS, NETNS, bind_mount, helper_name
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.engine.session import EngineSession
from edgekube.host.runtime.spec import Mount
from edgekube.lib.json_types import JsonObject

IMAGE = "localhost/edgekube-empty:1"
PROGRAM_FOLDERS = ("/usr", "/bin", "/lib", "/lib64")
HELPER_LIFETIME_SECONDS = 120
"""After this time a helper exits and is removed automatically, in case its agent was killed."""
ENTERED = "entered"


class NetnsHelpers:
    """Runs the helper containers through which other containers join a pod's network namespace."""

    def __init__(self, docker: DockerSocket) -> None:
        self._docker = docker
        self._importing = asyncio.Lock()

    @asynccontextmanager
    async def running_for(self, container: JsonObject) -> AsyncIterator[None]:
        """Run a helper container in the pod's network namespace during the `with` block.

        Docker can only join the network namespace of another container. No helper runs if the container does
        not need it.

        Args:
            container: Docker's inspect response for the container that is about to start.

        Raises:
            ContainerRuntimeError: The helper container could not enter the network namespace.
        """
        if not _namespaces(container):
            yield
            return
        name = helper_name(container["Name"])
        await self._docker.remove(name)
        await self._import_image()
        await self._docker.request(
            "POST", "/containers/create", params={"name": name}, body=_helper_create_body(container)
        )
        try:
            await self._enter(name)
            yield
        finally:
            with suppress(ContainerRuntimeError):
                await self._docker.remove(name)

    async def _enter(self, name: str) -> None:
        """Start a helper container and wait until it has entered the pod's network namespace."""
        target = f"/containers/{name}"
        connection = await self._docker.upgrade(f"{target}/attach?stream=1&stdout=1&stderr=1")
        session = EngineSession(self._docker, connection, target=target, tty=False, close_stdin=False)
        output = ""
        try:
            await self._docker.post(name, "start")
            while chunk := await session.read():
                if (output := output + chunk[1].decode(errors="replace")).strip() == ENTERED:
                    return
        finally:
            await session.close()
        raise ContainerRuntimeError(f"cannot enter the pod's network namespace: {output.strip()}")

    async def _import_image(self) -> None:
        """Create the empty image that the network namespace helper containers use, if it is missing.

        For example, `docker image prune --all` removes the image.
        """

        async def empty_archive() -> AsyncIterator[bytes]:
            yield bytes(1024)

        async with self._importing:
            try:
                await self._docker.request("GET", f"/images/{IMAGE}/json")
            except EngineApiError:
                response = self._docker.stream(
                    "POST", "/images/create", params={"fromSrc": "-", "repo": IMAGE}, body=empty_archive()
                )
                async with aclosing(json_lines(response)) as reports:
                    async for _ in reports:
                        pass


def _namespaces(container: JsonObject) -> dict[str, str]:
    """Return the paths of the namespaces that a container joins, by the name of nsenter's option."""
    labels = container["Config"]["Labels"]
    return {kind: labels[label] for kind, label in (("net", NETNS), ("ipc", IPCNS)) if labels.get(label)}


def _helper_create_body(container: JsonObject) -> JsonObject:
    labels = container["Config"]["Labels"]
    namespaces = _namespaces(container)
    sources = {folder: folder for folder in PROGRAM_FOLDERS if Path(folder).exists()} | {
        f"/{kind}ns": path for kind, path in namespaces.items()
    }
    return {
        "Image": IMAGE,
        "Entrypoint": [
            "nsenter",
            *(f"--{kind}=/{kind}ns" for kind in namespaces),
            "sh",
            "-c",
            f"echo {ENTERED}; exec sleep {HELPER_LIFETIME_SECONDS}",
        ],
        # A container that joins another container's network also gets its hostname.
        "Hostname": labels[HOSTNAME],
        "HostConfig": {
            "Mounts": [
                bind_mount(Mount(source=source, target=target, read_only=True))
                for target, source in sources.items()
            ],
            "NetworkMode": "none",
            "IpcMode": "shareable",
            "CapDrop": ["ALL"],
            "CapAdd": ["SYS_ADMIN"],
            "AutoRemove": True,
            "Init": False,
            "UsernsMode": "host",
            "LogConfig": {"Type": "none"},
            **{key: container["HostConfig"][key] for key in ("CgroupParent", "OomScoreAdj")},
        },
    }
