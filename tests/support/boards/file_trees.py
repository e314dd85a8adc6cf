"""Builds directory trees that imitate the /proc, /sys and /boot files of Raspberry Pi boards."""

import gzip
import os
import struct
from collections.abc import Mapping
from pathlib import Path

PROGRAMS = (
    "usr/bin/podman",
    "usr/bin/conmon",
    "usr/bin/crun",
    "usr/lib/podman/netavark",
    "usr/sbin/mosquitto",
    "usr/sbin/ip",
    "usr/bin/setpriv",
    "usr/sbin/nft",
)
MODULES = ("fs/overlayfs/overlay", "net/netfilter/nf_tables", "net/netfilter/nft_masq", "drivers/net/veth")
MODULES += ("net/bridge/bridge", "drivers/net/vxlan/vxlan")
COMMON: Mapping[str, str] = {
    "etc/machine-id": "0123456789abcdef0123456789abcdef\n",
    "proc/sys/kernel/random/boot_id": "b1\n",
    "etc/os-release": 'NAME="Debian GNU/Linux"\nPRETTY_NAME="Debian GNU/Linux 12 (bookworm)"\n',
    "proc/meminfo": "MemTotal:        3885312 kB\nMemFree:  885312 kB\nMemAvailable:    2885312 kB\n"
    "Buffers: 1 kB\nCached: 1 kB\nActive: 1 kB\nInactive: 1 kB\nShmem: 1 kB\n",
    "proc/stat": "cpu  100 20 30 4000 50 6 7 8 9 0\ncpu0 1 2 3 4\n",
    "proc/loadavg": "0.50 0.40 0.30 1/100 4242\n",
    "proc/net/dev": (
        "Inter-|   Receive\n face |bytes packets\n"
        "    lo: 999 1 0 0 0 0 0 0 999 1 0 0 0 0 0 0\n"
        "  eth0: 1000 1 0 0 0 0 0 0 500 1 0 0 0 0 0 0\n"
        " veth1: 77 1 0 0 0 0 0 0 77 1 0 0 0 0 0 0\n"
    ),
    "sys/fs/cgroup/cgroup.controllers": "cpuset cpu io memory pids\n",
    "sys/devices/system/cpu/online": "0-3\n",
    "boot/firmware/start4.elf": "",
    "boot/firmware/kernel8.img": "",
    "boot/firmware/config.txt": "[all]\n",
    "boot/firmware/cmdline.txt": "console=tty1 root=PARTUUID=1 rootwait ds=nocloud;i=x\n",
}


def write(root: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def disk(root: Path, number: str, folder: str, files: Mapping[str, str]) -> None:
    """Make the root file system appear to be on a simulated disk.

    Args:
        number: The device number, as "major:minor".
        folder: The disk's directory, relative to /sys/devices.
        files: The contents of the files in that directory, by name.
    """
    write(root, {f"sys/devices/{folder}/{name}": text for name, text in files.items()})
    link = root / f"sys/dev/block/{number}"
    link.parent.mkdir(parents=True, exist_ok=True)
    (root / "sys/devices" / folder).mkdir(parents=True, exist_ok=True)
    link.symlink_to(f"../../devices/{folder}")
    write(root, {"proc/self/mountinfo": f"22 1 {number} / / rw - ext4 /dev/root rw\n"})


def kernel(root: Path, release: str) -> None:
    lines = "".join(f"kernel/{name}.ko.xz: kernel/other.ko.xz\n" for name in MODULES)
    write(root, {"proc/sys/kernel/osrelease": f"{release}\n", f"lib/modules/{release}/modules.dep": lines})


def config_gz(root: Path, *options: str) -> None:
    (root / "proc/config.gz").write_bytes(gzip.compress("".join(f"{o}\n" for o in options).encode()))


def pi4(root: Path) -> Path:
    write(root, COMMON | dict.fromkeys(PROGRAMS, ""))
    kernel(root, "6.12.25+rpt-rpi-v8")
    disk(root, "179:2", "mmc0/mmcblk0/mmcblk0p2", {"partition": "2\n"})
    write(
        root,
        {
            "sys/devices/mmc0/mmcblk0/device/type": "SD\n",
            "proc/sys/kernel/hostname": "pi4\n",
            "proc/device-tree/model": "Raspberry Pi 4 Model B Rev 1.5\0",
            "proc/device-tree/serial-number": "10000000deadbeef\0",
            "sys/class/drm/card0/device/uevent": "DRIVER=vc4-drm\n",
            "sys/class/drm/card1/device/uevent": "DRIVER=v3d\n",
            "sys/class/video4linux/video10/name": "bcm2835-codec-decode\n",
            "sys/class/video4linux/video0/name": "unicam-image\n",
            "sys/class/thermal/thermal_zone0/type": "cpu-thermal\n",
            "sys/class/thermal/thermal_zone0/temp": "48312\n",
            "sys/devices/platform/soc/soc:firmware/get_throttled": "50005\n",
            "sys/class/net/eth0/device/uevent": "",
        },
    )
    return root


def pi5(root: Path) -> Path:
    write(root, COMMON | dict.fromkeys(PROGRAMS, ""))
    kernel(root, "6.12.25+rpt-rpi-2712")
    disk(root, "259:2", "pcie/nvme0n1/nvme0n1p2", {"partition": "2\n"})
    write(
        root,
        {
            "proc/sys/kernel/hostname": "pi5\n",
            "proc/device-tree/model": "Raspberry Pi 5 Model B Rev 1.0\0",
            "sys/class/rtc/rtc0/name": "rpi-rtc\n",
            "sys/class/drm/card0/device/uevent": "DRIVER=v3d\n",
            "sys/class/video4linux/video19/name": "rpi-hevc-dec\n",
            "sys/class/thermal/thermal_zone0/type": "cpu-thermal\n",
            "sys/class/thermal/thermal_zone0/temp": "61000\n",
            "sys/class/hwmon/hwmon1/name": "rpi_volt\n",
            "sys/class/hwmon/hwmon1/in0_lcrit_alarm": "1\n",
        },
    )
    return root


def device_tree(root: Path) -> None:
    """Add the device tree of a Raspberry Pi 4 with a camera. Each private property contains "CANARY"."""

    def cells(*values: int) -> bytes:
        return struct.pack(f">{len(values)}I", *values)

    gpio = "soc/gpio@7e200000"
    sensor = "soc/i2c0mux/i2c@1/imx708@1a"
    private = ("serial-number", "chosen/bootargs", "chosen/rpi-duid", "hat/uuid", f"{gpio}/key", "wifi/reg")
    properties = {
        "model": b"Raspberry Pi 4 Model B Rev 1.5\0",
        "compatible": b"raspberrypi,4-model-b\0brcm,bcm2711\0",
        "#address-cells": cells(2),
        "#size-cells": cells(1),
        "system/linux,revision": cells(0xC03115),
        "aliases/gpio": f"/{gpio}\0".encode(),
        "soc/#address-cells": cells(1),
        "soc/#size-cells": cells(1),
        "soc/ranges": cells(0x7E000000, 0, 0xFE000000, 0x1800000),
        f"{gpio}/compatible": b"raspberrypi,bcm2711-gpio\0",
        f"{gpio}/reg": cells(0x7E200000, 0xB4),
        f"{sensor}/compatible": b"sony,imx708\0",
        "../../fdt": b"CANARY",
        **dict.fromkeys(private, b"CANARY"),
    }
    base = root / "sys/firmware/devicetree/base"
    for name, content in properties.items():
        (base / name).parent.mkdir(parents=True, exist_ok=True)
        (base / name).write_bytes(content)
    subdevice = root / "sys/devices/10-001a/video4linux/v4l-subdev0"
    subdevice.mkdir(parents=True)
    links = {
        "sys/bus/gpio/devices/gpiochip2/of_node": base / gpio,
        "sys/devices/10-001a/of_node": base / sensor,
        "sys/class/video4linux/v4l-subdev0": subdevice,
    }
    for name, target in links.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).symlink_to(os.path.relpath(target, (root / name).parent))


def pi_without_memory(root: Path) -> Path:
    """Build a Raspberry Pi 4 with default settings, where the memory cgroup controller is disabled."""
    pi4(root)
    write(root, {"sys/fs/cgroup/cgroup.controllers": "cpuset cpu io pids\n"})
    return root


def plug(
    root: Path, port: str, node: str, *, ids: str = "046d:0825", serial: str = "", index: int = 0
) -> None:
    """Simulate plugging in a USB camera or serial adapter.

    Args:
        port: The USB port, such as "1-1.2".
        node: The device node, "videoN" for a camera or "ttyUSBN" for a serial adapter.
        ids: The USB IDs, as "vendor:product".
    """
    usb = f"sys/devices/usb1/{port}"
    kind = "video4linux" if node.startswith("video") else "tty"
    folder = f"{usb}/{port}:1.0/{kind}/{node}"
    attributes = {"idVendor": ids[:4], "idProduct": ids[5:], "serial": serial, "product": "Gadget"}
    write(root, {f"{usb}/{name}": text for name, text in attributes.items()})
    write(root, {f"{folder}/index": str(index), f"{folder}/device/uevent": ""})
    (root / "sys/class" / kind).mkdir(parents=True, exist_ok=True)
    (root / "sys/class" / kind / node).symlink_to(root / folder)
    write(root, {f"dev/{node}": "", "sys/kernel/uevent_seqnum": f"add {port} {node}"})


def unplug(root: Path, node: str) -> None:
    for file in (root / "dev" / node, *root.glob(f"sys/class/*/{node}")):
        file.unlink()
    write(root, {"sys/kernel/uevent_seqnum": f"remove {node}"})
