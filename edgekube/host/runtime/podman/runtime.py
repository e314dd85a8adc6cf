"""Implements the container runtime interface with a podman service."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from edgekube.host.runtime.base import (
    ContainerManager,
    ContainerRuntimeError,
    HandlerInfo,
    RuntimeInfo,
)
from edgekube.host.runtime.cgroups import Cgroups
from edgekube.host.runtime.podman.client import PodmanClientPool
from edgekube.host.runtime.podman.connection import PodmanSocket
from edgekube.host.runtime.podman.container_records import RecordedContainers
from edgekube.host.runtime.podman.containers import PodmanContainers
from edgekube.host.runtime.podman.exec.oci_exec import OciExecutor
from edgekube.host.runtime.podman.exec.sessions import PodmanSessions
from edgekube.host.runtime.podman.images.manager import PodmanImages
from edgekube.host.runtime.podman.images.mounts import ImageMounts
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.oom import OomWatcher
from edgekube.host.runtime.podman.private_files.event_log import EventLog
from edgekube.host.runtime.podman.private_files.handlers import RuntimeHandlers
from edgekube.host.runtime.podman.private_files.keeper import ImageKeeper
from edgekube.host.runtime.podman.private_files.oci_runtime import StartRecords
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.host.runtime.podman.service import IDLE_SECONDS
from edgekube.lib.aio import Loop
from edgekube.lib.problems import Problem, Problems

PROFILE_UNLOADED = Problem(
    reason="AppArmorProfileUnloaded",
    message="Another program has unloaded the AppArmor profile of running containers.",
)


class PodmanRuntime:
    """A container runtime that uses the podman service listening at `socket`.

    Args:
        socket: The path of podman's API socket.
        timeout: The time to wait for each response, in seconds.
        pulls: The settings for pulling images.
        storage: Podman's root directory.
        data: The directory on the disk to which `PodmanService` has linked `storage`. If it is set, images
            are saved and repaired, and containers are remembered across reboots.
        problems: Receives the repairs of images, and the errors that prevent them.
        oci_runtime: The command line of podman's crun or runc. If this and `storage` are set, probes, exec
            and resizes bypass podman.
        handlers: The OCI runtime of each RuntimeClass handler. It works only with `PodmanService`.
        is_idle: Returns whether podman's service has exited normally because it had no clients.
    """

    def __init__(
        self,
        socket: Path,
        *,
        timeout: float = 30.0,
        pulls: PullOptions | None = None,
        storage: Path | None = None,
        data: Path | None = None,
        problems: Problems | None = None,
        oci_runtime: tuple[str, ...] = (),
        handlers: Mapping[str, str] | None = None,
        is_idle: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_idle = is_idle
        self._version = ""
        idle_seconds = IDLE_SECONDS if data else 0
        self._podman = PodmanClientPool(socket, timeout=timeout, idle_seconds=idle_seconds)
        self._cgroups = Cgroups()
        self._ooms = OomWatcher(socket.parent / "oom", self._cgroups)
        mounts = ImageMounts(self._podman, socket.parent / "image-files")
        starts = StartRecords(socket.parent)
        executor = None
        if oci_runtime and storage:
            *enter, default = oci_runtime
            runtimes = RuntimeHandlers(default, handlers or {}, run=socket.parent)
            executor = OciExecutor(runtimes, storage, enter=enter)
        containers = PodmanContainers(
            self._podman,
            self._cgroups,
            self._ooms,
            mounts,
            starts,
            storage=storage,
            executor=executor,
            event_log=EventLog(socket) if data else None,
        )
        self.containers: ContainerManager = containers
        self._find_unconfined = containers.find_unconfined
        self._handlers = containers.handlers
        self._inspect_handler = containers.inspect_handler
        self.sessions = PodmanSessions(
            PodmanSocket(socket, timeout=timeout, idle_seconds=idle_seconds), executor
        )
        self.keeper: ImageKeeper | None = None
        if storage and data:
            paths = StoragePaths(storage, data)
            problems = problems or Problems()
            self.keeper = ImageKeeper(
                paths,
                problems=problems,
                remove_container=self.containers.remove,
                on_discarded=mounts.forget_removed,
            )
            self.containers = RecordedContainers(
                containers, paths.container_records, keeper=self.keeper, problems=problems
            )
        self.images = PodmanImages(self._podman, mounts, pulls=pulls or PullOptions(), keeper=self.keeper)

    async def maintain(self, wait_for_apps: Loop) -> None:
        """Save, verify and repair the images in the background, until canceled. See `ImageKeeper.run`."""
        if self.keeper is not None:
            await self.keeper.run(wait_for_apps)

    async def find_problems(self) -> list[Problem]:
        """Return a problem if running containers have lost their AppArmor profile."""
        with suppress(ContainerRuntimeError):  # Other checks report a runtime that fails.
            if await self._find_unconfined():
                return [PROFILE_UNLOADED]
        return []

    async def inspect_handler(self, handler: str) -> HandlerInfo:
        """Return the OCI runtime of a handler, or raise InvalidContainerSpec."""
        return await self._inspect_handler(handler)

    async def info(self) -> RuntimeInfo:
        """Return podman's version, taken from the response headers of its `/_ping` endpoint.

        Podman's version endpoint is not used, because it queries the installed packages and is slow on an SD
        card. A service that has exited normally counts as healthy, and is not started again for this call.
        """
        if not (self._version and self._is_idle()):
            headers = await self._podman.call(lambda client: client.api.get("/_ping").headers)
            self._version = headers["Libpod-Api-Version"]
        return RuntimeInfo("podman", self._version, await self._handlers())

    async def close(self) -> None:
        """Close the runtime's file descriptors and its connections to podman."""
        if isinstance(self.containers, RecordedContainers):
            await self.containers.flush()
        self.sessions.close()
        self._ooms.close()
        self._podman.close()


def open_runtime(
    url: str,
    *,
    handlers: Mapping[str, str] | None = None,
    pulls: PullOptions | None = None,
    problems: Problems | None = None,
    is_idle: Callable[[], bool] = lambda: False,
) -> PodmanRuntime:
    """Open the podman runtime that a URL describes.

    Args:
        url: `podman:///path/to/podman.sock`, with the optional query parameters `downloads`,
            `storage` and `data` (directories), `timeout` (seconds), `insecure` (`host:port`) and
            `oci-runtime` (such as `crun`).
        handlers: The OCI runtime of each RuntimeClass handler.
        pulls: The settings for pulling images that the URL does not contain.
        problems: Receives the repairs of images, and the errors that prevent them.
        is_idle: Returns whether podman's service has exited normally because it had no clients.
    """
    parts = urlsplit(url)
    query = parse_qs(parts.query)
    folders = {name: Path(query[name][0]) for name in query.keys() & {"downloads", "storage", "data"}}
    insecure = tuple(query.get("insecure", ()))
    pulls = pulls or PullOptions()
    return PodmanRuntime(
        Path(parts.path),
        timeout=float(query.get("timeout", ["30"])[0]),
        pulls=replace(pulls, insecure=insecure, downloads=folders.get("downloads", pulls.downloads)),
        storage=folders.get("storage"),
        data=folders.get("data"),
        problems=problems,
        oci_runtime=tuple(query.get("oci-runtime", ())),
        handlers=handlers,
        is_idle=is_idle,
    )
