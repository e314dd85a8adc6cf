"""Discover CSI drivers, DRA drivers and device plugins at the kubelet's standard paths."""

import asyncio
import contextlib
import importlib
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.devices.manager import DeviceError, DeviceManager
from edgekube.agent.kubelet.plugins.dra_manager import DraManager
from edgekube.api.helpers.csi import DRIVERS_ANNOTATION, NODE_ID_ANNOTATION, RegisteredDriver
from edgekube.config.kubelet import KubeletConfig
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import StateFile
from edgekube.lib.filesystem.mounts import is_shared, make_rshared
from edgekube.lib.net.servers import start_unix_server
from edgekube.lib.problems import retry_in
from edgekube.lib.supervisor import Component, LoopGroup, Restart

log = logging.getLogger(__name__)

REGISTRY = "plugins_registry"
DEVICE_PLUGINS = "device-plugins"
POLL_SECONDS = 3.0
MAX_PLUGINS = 256


class PluginManager:
    """Tracks the CSI drivers, DRA drivers and device plugins of this node.

    It calls `changed` when the set of drivers changes.
    """

    def __init__(self, config: KubeletConfig, devices: DeviceManager, *, changed: Callable[[], None]) -> None:
        self._root = config.root_dir
        self._devices = devices
        self._changed = changed
        self._file = StateFile(config.data_dir / "csi-drivers.json", dict[str, RegisteredDriver])
        self.drivers = self._file.load() or {}
        """The CSI drivers by name.

        They are stored on disk, so that the Node keeps their labels across an agent restart. A driver that is
        no longer running has no endpoint.
        """
        self.dra = DraManager(config.data_dir / "dra-claims.json", changed)
        self._followers: dict[str, asyncio.Task[None]] = {}
        self._group = LoopGroup()

    def labels(self) -> dict[str, str]:
        """Return the topology labels that the CSI drivers add to the Node."""
        return {key: value for driver in self.drivers.values() for key, value in driver.topology.items()}

    def annotations(self) -> dict[str, str]:
        """Return the Node annotations that describe the CSI drivers and list missing DRA drivers.

        The CSINode object is built from these annotations.
        """
        running = {
            name: msgspec.structs.replace(d, endpoint="", socket="")
            for name, d in self.drivers.items()
            if d.endpoint
        }
        values = {
            DRIVERS_ANNOTATION: running,
            NODE_ID_ANNOTATION: {name: d.node_id for name, d in running.items()},
        }
        return self.dra.annotations() | {
            key: msgspec.json.encode(value, order="sorted").decode()
            for key, value in values.items()
            if self.drivers
        }

    async def run(self) -> None:
        """Accept plugin registrations until the task is canceled. The kubelet must have a root directory."""
        assert self._root is not None
        while True:
            try:
                await self._serve(self._root)
            except* OSError as errors:
                log.warning("cannot accept plugins in %s, retrying: %s", self._root, errors.exceptions[0])
            await asyncio.sleep(POLL_SECONDS)

    async def _serve(self, root: Path) -> None:
        _prepare(root)
        self._followers.clear()
        async with LoopGroup() as self._group:
            server = await start_unix_server(self._connected, root / DEVICE_PLUGINS / "kubelet.sock")
            with contextlib.closing(server):
                await self._watch(root / REGISTRY)

    async def _watch(self, folder: Path) -> None:
        seen: dict[tuple[Path, int], asyncio.Task[None]] = {}
        while True:
            sockets = _sockets(folder)
            for gone in seen.keys() - sockets:
                self._group.cancel(seen.pop(gone))
            for name, driver in self.drivers.items():
                if driver.endpoint and Path(driver.socket) not in dict(sockets):
                    self._set_driver(name, msgspec.structs.replace(driver, endpoint=""))
            self.dra.keep_only(dict(sockets))
            for new in sockets - seen.keys():
                register = partial(self._register, new[0])
                seen[new] = self._group.start(Component(new[0].name, register, restart=Restart.ON_FAILURE))
            await asyncio.sleep(POLL_SECONDS)

    async def _register(self, socket: Path) -> None:
        await _load()
        from edgekube.agent.kubelet.plugins.registration import register  # noqa: PLC0415 - see _load

        pause = POLL_SECONDS
        while True:
            try:
                return await register(
                    socket, add_driver=self._set_driver, add_devices=self._follow, dra=self.dra
                )
            except EdgekubeError as error:
                log.warning("cannot register the plugin at %s: %s", socket, error, extra=retry_in(2 * pause))
            await asyncio.sleep(pause := min(2 * pause, 600))

    def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def serve() -> None:
            await _load()
            from edgekube.agent.kubelet.plugins.device_plugin import serve_registration  # noqa: PLC0415 - see _load

            await serve_registration(reader, writer, registered=self._follow)

        self._group.create_task(serve())

    def _follow(self, resource: str, endpoint: str) -> None:
        from edgekube.agent.kubelet.plugins.device_plugin import follow_devices  # noqa: PLC0415 - see _load

        assert self._root is not None
        if former := self._followers.pop(resource, None):
            self._group.cancel(former)
        if len(self._followers) >= MAX_PLUGINS:
            raise DeviceError(f"device plugins can register at most {MAX_PLUGINS} resources on a node")
        log.info("device plugin %s registered", resource)
        socket = self._root / DEVICE_PLUGINS / endpoint
        follow = partial(follow_devices, socket, resource, devices=self._devices)
        self._followers[resource] = self._group.start(Component(resource, follow, restart=Restart.ON_FAILURE))

    def _set_driver(self, name: str, driver: RegisteredDriver) -> None:
        log.info("CSI driver %s %s", name, "registered" if driver.endpoint else "unregistered")
        self.drivers[name] = driver
        try:
            self._file.save(self.drivers)
        except OSError as error:
            log.warning("cannot save the registration of CSI driver %s to disk: %s", name, error)
        self._changed()


async def _load() -> None:
    """Import the gRPC modules in a thread.

    They are imported on demand, because few nodes need them and the import takes a second.
    """
    await asyncio.to_thread(importlib.import_module, "edgekube.agent.kubelet.plugins.registration")


def _prepare(root: Path) -> None:
    for name in (REGISTRY, DEVICE_PLUGINS, "plugins", "pods"):
        (root / name).mkdir(parents=True, exist_ok=True, mode=0o750)
    # Without systemd, no mount is shared by default. Pods would then see an empty directory instead of the
    # volume that a driver mounts inside its container.
    if not is_shared(root):
        make_rshared(root)
    # A device plugin registers again when its socket is deleted.
    for socket, _ in _sockets(root / DEVICE_PLUGINS):
        socket.unlink(missing_ok=True)


def _sockets(folder: Path) -> set[tuple[Path, int]]:
    """Return the path and modification time of each socket in a directory."""
    sockets: set[tuple[Path, int]] = set()
    for path in folder.iterdir():
        with contextlib.suppress(OSError):
            if path.is_socket() and not path.name.startswith(".") and len(sockets) < MAX_PLUGINS:
                sockets.add((path, path.stat().st_mtime_ns))
    return sockets
