"""Read hardware and operating system facts from /proc, /sys and /etc, and derive node labels."""

import re
from collections.abc import Mapping
from pathlib import Path

from edgekube.api.edge.labels import BOARD_MODEL
from edgekube.host.board.base import BoardFacts
from edgekube.host.board.system_files import SystemFiles, read
from edgekube.lib.architecture import userland_architecture

GPUS: Mapping[str, str] = {
    "v3d": "v3d",
    "vc4": "vc4",
    "nvidia": "nvidia",
    "tegra": "nvidia",
    "panfrost": "mali",
    "panthor": "mali",
    "lima": "mali",
    "mali": "mali",
    "i915": "intel",
    "xe": "intel",
    "amdgpu": "amd",
}
"""Maps the first word of a kernel driver's name to a label value.

Earlier entries take priority, because a Raspberry Pi has both v3d and vc4.
"""
LABEL_VALUE_LENGTH = 63


def read_facts(files: SystemFiles, *, machine: str, pointer_bits: int) -> BoardFacts:
    """Read a machine's hardware and operating system properties.

    Args:
        machine: The output of `uname -m`.
        pointer_bits: The pointer size of userland programs, 32 or 64.
    """
    model = board_model(files)
    system = files.fields("/etc/os-release", "=") or files.fields("/usr/lib/os-release", "=")
    machine_id = files.text("/etc/machine-id")
    serial = files.first("/sys/class/dmi/id/product_uuid", "/proc/device-tree/serial-number")
    return BoardFacts(
        hostname=files.text("/proc/sys/kernel/hostname"),
        architecture=userland_architecture(machine, pointer_bits),
        operating_system="linux",
        os_image=system.get("PRETTY_NAME", "Linux"),
        kernel_version=files.text("/proc/sys/kernel/osrelease"),
        machine_id=machine_id,
        boot_id=files.text("/proc/sys/kernel/random/boot_id"),
        system_uuid=serial or machine_id,
        model=model,
        cpus=count_cpus(files.text("/sys/devices/system/cpu/online")),
        memory=memory(files, "MemTotal")[0],
        labels=labels(files, model),
    )


def board_model(files: SystemFiles) -> str:
    """Return the model name from the device tree or DMI, or "" if there is none."""
    board = files.first("/proc/device-tree/model", "/sys/firmware/devicetree/base/model")
    if board:
        return board
    names = (files.text("/sys/class/dmi/id/sys_vendor"), files.text("/sys/class/dmi/id/product_name"))
    return " ".join(name for name in names if name)


def serial_number(files: SystemFiles) -> str:
    """Return the board's serial number, or "" if the firmware reports none or only zeros."""
    text = files.first("/proc/device-tree/serial-number", "/sys/firmware/devicetree/base/serial-number")
    return re.sub(r"[^A-Za-z0-9.:-]", "", text)[:64] if text.strip("0") else ""


def count_cpus(online: str) -> int:
    """Count the CPUs in a list such as "0-3,6"."""
    ranges = (part.partition("-") for part in online.split(",") if part)
    return sum(int(last or first) - int(first) + 1 for first, _, last in ranges) or 1


def memory(files: SystemFiles, *names: str) -> list[int]:
    """Return the values of the named /proc/meminfo fields, in bytes."""
    found = files.fields("/proc/meminfo", ":")
    return [int(found.get(name, "0 kB").split()[0]) * 1024 for name in names]


def labels(files: SystemFiles, model: str) -> Mapping[str, str]:
    """Return the node labels that only a reboot can change, omitting unknown values."""
    found = {
        BOARD_MODEL: label_value(model),
        "edgekube.io/storage": storage(files),
    }
    return {key: value for key, value in found.items() if value}


def label_value(text: str) -> str:
    """Convert text to a valid Kubernetes label value of at most 63 characters."""
    return re.sub(r"[^a-z0-9._]+", "-", text.lower())[:LABEL_VALUE_LENGTH].strip("-._")


def storage(files: SystemFiles) -> str:
    """Return the type of the root disk (sd, emmc, nvme, ssd or hdd), or "" if unknown."""
    disk = root_disk(files)
    return disk_kind(disk) if disk else ""


def disk_kind(disk: Path) -> str:
    """Return a disk's type (sd, emmc, nvme, ssd or hdd) from its sysfs directory, or "" if unknown."""
    if disk.name.startswith("nvme"):
        return "nvme"
    if disk.name.startswith("mmcblk"):
        return "sd" if read(disk / "device" / "type") == "SD" else "emmc"
    if disk.name.startswith("vd"):
        return ""  # A virtual disk's rotational flag is meaningless.
    rotational = read(disk / "queue" / "rotational")
    return {"0": "ssd", "1": "hdd"}.get(rotational, "")


def root_disk(files: SystemFiles) -> Path | None:
    """Return the sysfs directory of the whole disk that holds "/", or None if there is none."""
    mounts = [line.split() for line in files.text("/proc/self/mountinfo").splitlines()]
    numbers = [fields[2] for fields in mounts if len(fields) > 4 and fields[4] == "/"]
    if not numbers:
        return None
    link = files.path(f"/sys/dev/block/{numbers[-1]}")
    if not link.exists():
        return None
    device = link.resolve()
    return device.parent if (device / "partition").exists() else device


def gpu(files: SystemFiles) -> str:
    """Return the value of the node's GPU label, or "" if the machine has no known GPU.

    If there are several GPUs, the first match in `GPUS` is used.
    """
    drivers = {
        line.removeprefix("DRIVER=").replace("-", "_").split("_")[0]
        for file in files.glob("/sys/class/drm/card*/device/uevent")
        for line in read(file).splitlines()
        if line.startswith("DRIVER=")
    }
    if files.exists("/proc/driver/nvidia/version") or files.exists("/dev/nvhost-gpu"):
        drivers.add("nvidia")
    if files.exists("/dev/mali0"):
        drivers.add("mali")
    return next((label for driver, label in GPUS.items() if driver in drivers), "")
