"""Make the board's peripherals available to containers.

A container gets the device files, a stable path under /dev/edgekube, and the groups that may open the files.
It also gets the descriptions of the hardware that the libraries for these devices read.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.devices.manager import DeviceAllocation, DeviceError, DeviceManager, DeviceOffer
from edgekube.api.edge.devices import SHARED_KINDS, resource_name
from edgekube.host.board.device_tree import FIRMWARE, copy_device_tree
from edgekube.host.board.peripherals import Peripheral
from edgekube.host.board.system_files import SystemFiles
from edgekube.host.runtime.spec import Device, Mount

SHARES = 100
"""The number of containers that can use one shared device. The device IDs are `<name>/<number>`."""
STABLE_FOLDER = "/dev/edgekube"
INPUT_FOLDER = "/dev/input"
INPUT_MAJOR = 13
UDEV_DATA = "/run/udev/data"
"""The udev database. Its parent directory is not mounted because it contains udev's control socket."""
UDEV_KINDS = frozenset({"camera", "display", "input", "sound"})
"""libcamera, libinput, compositors and sound servers ignore a device that is not in the udev database."""
DEVICE_TREE_KINDS = frozenset({"gpio", "i2c", "spi", "serial", "camera"})
"""Blinka identifies the board before it opens any of its buses, and libcamera identifies each camera."""


class BoardDevices:
    """Advertises the board's hardware peripherals as extended resources.

    It also prepares the peripherals that pods request through ResourceClaims.

    Args:
        firmware: A directory in memory, for the containers' copy of the device tree.
    """

    def __init__(self, files: SystemFiles, firmware: Path) -> None:
        self._files = files
        self._firmware = firmware
        self._present: Mapping[str, Peripheral] = {}

    def offer(self, peripherals: Sequence[Peripheral], manager: DeviceManager) -> None:
        """Replace the list of connected peripherals, and advertise them to `manager`."""
        before = self._present
        self._present = {each.name: each for each in peripherals}
        for kind in {each.kind for each in (*before.values(), *peripherals)}:
            ids = [each.name for each in peripherals if each.kind == kind]
            if kind in SHARED_KINDS:
                ids = [f"{name}/{share}" for name in ids for share in range(SHARES)]
            manager.offer(
                resource_name(kind), DeviceOffer(healthy=tuple(ids), allocate=partial(self._allocate, kind))
            )

    def prepare(self, names: Mapping[str, str]) -> DeviceAllocation:
        """Return the device files, mounts and groups that a container needs to use some peripherals.

        Args:
            names: Maps each file name to create under /dev/edgekube in the container to the name of a
                peripheral.

        Raises:
            DeviceError: A peripheral is not connected, or the device tree cannot be copied.
        """
        devices = []
        mounts = list[Mount]()
        groups = set()
        for stable, name in names.items():
            try:
                nodes = self._present[name].nodes
                groups |= {self._files.path(node).stat().st_gid for node in nodes}
            except (KeyError, OSError) as error:
                message = f"device {name} is not connected; waiting for it"
                raise DeviceError(message, problem_reason="DeviceDisconnected") from error
            if name == "input":
                # Mount the directory, so that a keyboard can be connected later. A read-only mount still
                # permits writing to the devices, but not changing their owners or modes.
                source = str(self._files.path(INPUT_FOLDER))
                mounts += [
                    Mount(source=source, target=target, read_only=True, device_major=INPUT_MAJOR)
                    for target in (INPUT_FOLDER, f"{STABLE_FOLDER}/{stable}")
                ]
                continue
            # Also expose each device under its host path, because libraries find that name in /sys.
            targets = {**{node: node for node in nodes}, f"{STABLE_FOLDER}/{stable}": nodes[0]}
            devices += [self._device(node, target) for target, node in targets.items()]
        mounts += self._descriptions({self._present[name].kind for name in names.values()})
        # Leave out the root group, which would grant access to much more than the device.
        return DeviceAllocation(
            devices=tuple(devices), mounts=tuple(mounts), groups=tuple(sorted(groups - {0}))
        )

    def _device(self, node: str, target: str) -> Device:
        # On a Raspberry Pi 5, gpiozero and older libraries open the link gpiochip4 to reach the pin header.
        links = tuple(
            each.name
            for each in self._files.glob("/dev/gpiochip*")
            if each.is_symlink() and f"/dev/{each.readlink().name}" == target
        )
        return Device(source=str(self._files.path(node)), target=target, permissions="rw", links=links)

    def _descriptions(self, kinds: Collection[str]) -> Iterator[Mount]:
        if not UDEV_KINDS.isdisjoint(kinds) and self._files.exists(UDEV_DATA):
            yield Mount(source=str(self._files.path(UDEV_DATA)), target=UDEV_DATA, read_only=True)
        try:
            has_tree = not DEVICE_TREE_KINDS.isdisjoint(kinds) and copy_device_tree(
                self._files, self._firmware
            )
        except OSError as error:
            raise DeviceError(f"cannot copy the device tree: {error}") from error
        if has_tree:
            yield Mount(source=str(self._firmware), target=FIRMWARE, read_only=True, replaces_mask=True)

    async def _allocate(self, kind: str, ids: Sequence[str]) -> DeviceAllocation:
        names = dict.fromkeys(each.partition("/")[0] for each in ids)
        return self.prepare({f"{kind}{number}": name for number, name in enumerate(names)})
