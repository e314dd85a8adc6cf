"""
The way into a pod's network namespace: Docker joins none by its path, only that of another container's process.

So a helper container enters it by the machine's own nsenter(1), for as long as the start takes.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path

from edgekube.lib.json_types import JsonObject
from edgekube.runtime.base import ContainerRuntimeError
from edgekube.runtime.docker.connection import DockerSocket, json_lines
from edgekube.runtime.docker.translate import HOSTNAME, NETNS, bind_mount, helper_name
from edgekube.runtime.engine.connection import EngineApiError
from edgekube.runtime.engine.session import EngineSession
from edgekube.runtime.spec import Mount

IMAGE = "localhost/edgekube-empty:1"
PROGRAM_FOLDERS = ("/usr", "/bin", "/lib", "/lib64")
LIFE_SECONDS = 120
"""A helper whose agent was killed ends, and is removed, by itself."""
ENTERED = "entered"


class NetnsHelpers:
    """Runs helper containers."""

    def __init__(self, docker: DockerSocket) -> None:
        self._docker = docker
        self._importing = asyncio.Lock()

    @asynccontextmanager
    async def running_for(self, container: JsonObject) -> AsyncIterator[None]:
        """Run the helper of an inspected container, if it needs one; raises ContainerRuntimeError."""
        if not container["Config"]["Labels"].get(NETNS):
            yield
            return
        name = helper_name(container["Name"])
        await self._docker.remove(name)
        await self._import_image()
        await self._docker.request("POST", "/containers/create", params={"name": name}, body=_body(container))
        try:
            await self._enter(name)
            yield
        finally:
            with suppress(ContainerRuntimeError):
                await self._docker.remove(name)

    async def _enter(self, name: str) -> None:
        target = f"/containers/{name}"
        connection = await self._docker.upgrade(f"{target}/attach?stream=1&stdout=1&stderr=1")
        session = EngineSession(self._docker, connection, target=target, tty=False, close_stdin=False)
        said = ""
        try:
            await self._docker.post(name, "start")
            while piece := await session.read():
                if (said := said + piece[1].decode(errors="replace")).strip() == ENTERED:
                    return
        finally:
            await session.close()
        raise ContainerRuntimeError(f"cannot enter the pod's network namespace: {said.strip()}")

    async def _import_image(self) -> None:
        """Make the image if it is missing: `docker image prune --all` removes it."""

        async def empty_archive() -> AsyncIterator[bytes]:
            yield bytes(1024)

        async with self._importing:
            try:
                await self._docker.request("GET", f"/images/{IMAGE}/json")
            except EngineApiError:
                answer = self._docker.stream(
                    "POST", "/images/create", params={"fromSrc": "-", "repo": IMAGE}, body=empty_archive()
                )
                async with aclosing(json_lines(answer)) as reports:
                    async for _ in reports:
                        pass


def _body(container: JsonObject) -> JsonObject:
    labels = container["Config"]["Labels"]
    sources = {folder: folder for folder in PROGRAM_FOLDERS if Path(folder).exists()} | {
        "/netns": labels[NETNS]
    }
    return {
        "Image": IMAGE,
        "Entrypoint": ["nsenter", "--net=/netns", "sh", "-c", f"echo {ENTERED}; exec sleep {LIFE_SECONDS}"],
        # Who joins a container's network gets its host name, too.
        "Hostname": labels[HOSTNAME],
        "HostConfig": {
            "Mounts": [
                bind_mount(Mount(source=source, target=target, read_only=True))
                for target, source in sources.items()
            ],
            "NetworkMode": "none",
            "CapDrop": ["ALL"],
            "CapAdd": ["SYS_ADMIN"],
            "AutoRemove": True,
            "Init": False,
            "UsernsMode": "host",
            "LogConfig": {"Type": "none"},
            **{key: container["HostConfig"][key] for key in ("CgroupParent", "OomScoreAdj")},
        },
    }
