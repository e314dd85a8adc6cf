"""Gives containers the board's own devices: their files, a stable name, and the group that may open them."""

from collections.abc import Mapping, Sequence
from functools import partial

from edgekube.api.edge.devices import SHARED_KINDS, resource_name
from edgekube.board.peripherals import CSI_CAMERA, Peripheral
from edgekube.board.system_files import SystemFiles
from edgekube.node.devices.manager import DeviceAllocation, DeviceError, DeviceManager, DeviceOffer
from edgekube.runtime.spec import Device, Mount

SHARES = 100
"""Containers that may have one shared device; its ids are `<name>/<number>`."""
STABLE_FOLDER = "/dev/edgekube"
UDEV_DATA = "/run/udev/data"
"""By which libcamera finds cameras; not the folder above, which has udev's control socket."""


class BoardDevices:
    """Offers peripherals as extended resources, and prepares those of claims."""

    def __init__(self, files: SystemFiles) -> None:
        self._files = files
        self._present: Mapping[str, Peripheral] = {}

    def offer(self, peripherals: Sequence[Peripheral], manager: DeviceManager) -> None:
        """Replace the board's devices, and offer them to `manager`."""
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
        """Return what a container gets; `names` are devices' by their stable names. Raises DeviceError."""
        devices = []
        groups = set()
        for stable, name in names.items():
            try:
                nodes = self._present[name].nodes
                groups |= {self._files.path(node).stat().st_gid for node in nodes}
            except (KeyError, OSError) as error:
                raise DeviceError(f"device {name} is not connected; waiting for it") from error
            # Under the host's names, too: libraries find them in /sys.
            targets = {**{node: node for node in nodes}, f"{STABLE_FOLDER}/{stable}": nodes[0]}
            devices += [
                Device(source=str(self._files.path(node)), target=target, permissions="rw")
                for target, node in targets.items()
            ]
        needs_udev = CSI_CAMERA in names.values() and self._files.exists(UDEV_DATA)
        mounts = (Mount(source=UDEV_DATA, target=UDEV_DATA, read_only=True),) if needs_udev else ()
        # Root's group would open much more than the device.
        return DeviceAllocation(devices=tuple(devices), mounts=mounts, groups=tuple(sorted(groups - {0})))

    async def _allocate(self, kind: str, ids: Sequence[str]) -> DeviceAllocation:
        names = dict.fromkeys(each.partition("/")[0] for each in ids)
        return self.prepare({f"{kind}{number}": name for number, name in enumerate(names)})
