"""Copy the parts of the device tree that hardware libraries read, so that containers can get only those.

Kubernetes hides /sys/firmware from containers. The device tree in it contains the board's serial number, the
kernel's command line, the bootloader's configuration and any key that an overlay adds. However, libraries
such as rpi-lgpio, Blinka and libcamera read the tree to identify the board and its devices.
"""

from collections.abc import Iterator
from pathlib import Path

from edgekube.host.board.system_files import SystemFiles
from edgekube.lib.filesystem.files import write_changed

FIRMWARE = "/sys/firmware"
TREE = f"{FIRMWARE}/devicetree/base"
"""The root of the device tree. The kernel's link /proc/device-tree points here."""
BOARD_PROPERTIES = (
    "model",
    "system/linux,revision",
    "aliases/gpio",
    "soc/ranges",
    "hat/product",
    "hat/product_id",
    "hat/product_ver",
    "hat/vendor",
)
DEVICES = ("/sys/bus/gpio/devices/*", "/sys/class/video4linux/*")
"""The devices whose `of_node` links libraries follow.

rpi-lgpio finds the GPIO controller of the pin header in this way, and libcamera derives a camera's ID.
"""
NODE_PROPERTIES = ("compatible", "reg", "ranges", "#address-cells", "#size-cells")
"""The type and the registers of a device. gpiozero reads them for the GPIO controller and its parents."""


def copy_device_tree(files: SystemFiles, folder: Path) -> bool:
    """Make `folder` a replacement for /sys/firmware that every user can read.

    Existing files are kept, because running containers use the same folder.

    Returns:
        False if the machine has no device tree.

    Raises:
        OSError: The copy cannot be written.
    """
    tree = files.path(TREE).resolve()
    if not tree.is_dir():
        return False
    nodes = {Path(), *_device_nodes(files, tree)}
    names = {*map(Path, BOARD_PROPERTIES), *(node / name for node in nodes for name in NODE_PROPERTIES)}
    present = {name for name in names if (tree / name).is_file()}
    base = Path(TREE).relative_to(FIRMWARE)
    for directory in sorted({parent for name in present for parent in (base / name).parents}):
        (folder / directory).mkdir(parents=True, exist_ok=True)
        (folder / directory).chmod(0o755)
    for name in present:
        write_changed(folder / base / name, (tree / name).read_bytes(), mode=0o444)
    return bool(present)


def _device_nodes(files: SystemFiles, tree: Path) -> Iterator[Path]:
    """Yield the nodes of DEVICES and of their buses, and the parents of these nodes, relative to `tree`."""
    devices = {each.resolve() for pattern in DEVICES for each in files.glob(pattern)}
    for link in {each / "of_node" for device in devices for each in (device, *device.parents)}:
        if link.is_symlink() and (node := link.resolve()).is_relative_to(tree):
            yield node.relative_to(tree)
            yield from node.relative_to(tree).parents
