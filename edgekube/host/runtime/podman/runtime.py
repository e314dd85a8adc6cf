"""Implements the container runtime interface with a podman service."""

from collections.abc import Callable
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from edgekube.host.runtime.base import ClusterServers, ContainerManager, RuntimeInfo
from edgekube.host.runtime.cgroups import Cgroups
from edgekube.host.runtime.podman.client import PodmanClientPool
from edgekube.host.runtime.podman.connection import PodmanSocket
from edgekube.host.runtime.podman.containers import PodmanContainers
from edgekube.host.runtime.podman.events import EventLog
from edgekube.host.runtime.podman.exec.oci_exec import OciExecutor
from edgekube.host.runtime.podman.exec.sessions import PodmanSessions
from edgekube.host.runtime.podman.images.manager import PodmanImages, PullOptions
from edgekube.host.runtime.podman.images.mounts import ImageMounts
from edgekube.host.runtime.podman.oci_runtime import StartRecords
from edgekube.host.runtime.podman.oom import OomWatcher
from edgekube.host.runtime.podman.service import IDLE_SECONDS
from edgekube.host.runtime.podman.storage.container_records import RecordedContainers
from edgekube.host.runtime.podman.storage.keeper import ImageKeeper
from edgekube.host.runtime.podman.storage.paths import StoragePaths
from edgekube.host.runtime.registry.lan import Lan
from edgekube.lib.problems import Problems


class PodmanRuntime:
    """A container runtime that uses the podman service listening at `socket`.

    Args:
        socket: The path of podman's API socket.
        state: A tmpfs directory in which OOM kills are recorded.
        timeout: The time to wait for each response, in seconds.
        pulls: The settings for pulling images.
        storage: Podman's root directory.
        data: The directory on the disk to which `PodmanService` has linked `storage`. If it is set, images
            are saved and repaired, and containers are remembered across reboots.
        problems: Receives the repairs of images, and the errors that prevent them.
        oci_runtime: The command line of podman's crun or runc. If this and `storage` are set, probes, exec
            and resizes bypass podman.
        is_idle: Returns whether podman's service has exited normally because it had no clients.
    """

    def __init__(
        self,
        socket: Path,
        *,
        state: Path | None = None,
        timeout: float = 30.0,
        pulls: PullOptions | None = None,
        storage: Path | None = None,
        data: Path | None = None,
        problems: Problems | None = None,
        oci_runtime: tuple[str, ...] = (),
        is_idle: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_idle = is_idle
        self._version = ""
        idle_seconds = IDLE_SECONDS if data else 0
        self._podman = PodmanClientPool(socket, timeout=timeout, idle_seconds=idle_seconds)
        self._cgroups = Cgroups()
        self._ooms = OomWatcher(state or socket.parent / "oom", self._cgroups)
        mounts = ImageMounts(self._podman, socket.parent / "image-files")
        starts = StartRecords(socket.parent)
        executor = OciExecutor(oci_runtime, storage) if oci_runtime and storage else None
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
        self.images = PodmanImages(
            self._podman, mounts, pulls=pulls or PullOptions(), storage=storage, keeper=self.keeper
        )

    async def maintain(self) -> None:
        """Save, verify and repair the images in the background, until canceled."""
        if self.keeper is not None:
            await self.keeper.run()

    async def info(self) -> RuntimeInfo:
        """Return podman's version, taken from the response headers of its `/_ping` endpoint.

        Podman's version endpoint is not used, because it queries the installed packages and is slow on an SD
        card. A service that has exited normally counts as healthy, and is not started again for this call.
        """
        if not (self._version and self._is_idle()):
            headers = await self._podman.call(lambda client: client.api.get("/_ping").headers)
            self._version = headers["Libpod-Api-Version"]
        return RuntimeInfo("podman", self._version, self._cgroups.version)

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
    registries: Path | None = None,
    lan: Lan | None = None,
    servers: ClusterServers | None = None,
    localhost_fallback: str = "",
    problems: Problems | None = None,
    is_idle: Callable[[], bool] = lambda: False,
) -> PodmanRuntime:
    """Open the podman runtime that a URL describes.

    Args:
        url: `podman:///path/to/podman.sock`, with the optional query parameters `state`, `downloads`,
            `storage` and `data` (directories), `timeout` (seconds), `insecure` (`host:port`) and
            `oci-runtime` (such as `crun`).
        registries: The registries.yaml file, which configures mirrors and credentials.
        lan: The nodes on the same LAN with which image layers are shared.
        servers: The servers that store pushed images.
        localhost_fallback: An IP address to try when a registry on localhost refuses the connection.
        problems: Receives the repairs of images, and the errors that prevent them.
        is_idle: Returns whether podman's service has exited normally because it had no clients.
    """
    parts = urlsplit(url)
    query = parse_qs(parts.query)
    state = query.get("state")
    downloads = query.get("downloads")
    storage = query.get("storage")
    data = query.get("data")
    pulls = PullOptions(
        insecure=tuple(query.get("insecure", ())),
        downloads=Path(downloads[0]) if downloads else None,
        registries=registries,
        localhost_fallback=localhost_fallback,
        lan=lan,
        servers=servers,
    )
    return PodmanRuntime(
        Path(parts.path),
        state=Path(state[0]) if state else None,
        timeout=float(query.get("timeout", ["30"])[0]),
        pulls=pulls,
        storage=Path(storage[0]) if storage else None,
        data=Path(data[0]) if data else None,
        problems=problems,
        oci_runtime=tuple(query.get("oci-runtime", ())),
        is_idle=is_idle,
    )
