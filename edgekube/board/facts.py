"""Hardware and operating system facts from /proc, /sys and /etc, and the node labels detected from them."""

import re
from collections.abc import Mapping
from pathlib import Path

from edgekube.api.edge.labels import BOARD_MODEL
from edgekube.board.base import BoardFacts
from edgekube.board.system_files import SystemFiles, read
from edgekube.lib.architecture import goarch

USERLAND_32_BIT = {"arm64": "arm", "amd64": "386"}
"""Architecture of a 32-bit userland on a 64-bit kernel (as Raspberry Pi OS has it)."""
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
"""Kernel driver (its first word) to label value, the preferred one first: a Pi has both v3d and vc4."""
LABEL_VALUE_LENGTH = 63


def read_facts(files: SystemFiles, *, machine: str, pointer_bits: int, page_size: int) -> BoardFacts:
    """Return the facts; `machine` is uname's, `pointer_bits` those of programs (32 or 64)."""
    model = board_model(files)
    system = files.fields("/etc/os-release", "=") or files.fields("/usr/lib/os-release", "=")
    machine_id = files.text("/etc/machine-id")
    serial = files.first("/sys/class/dmi/id/product_uuid", "/proc/device-tree/serial-number")
    return BoardFacts(
        hostname=files.text("/proc/sys/kernel/hostname"),
        architecture=architecture(machine, pointer_bits),
        operating_system="linux",
        os_image=system.get("PRETTY_NAME", "Linux"),
        kernel_version=files.text("/proc/sys/kernel/osrelease"),
        machine_id=machine_id,
        boot_id=files.text("/proc/sys/kernel/random/boot_id"),
        system_uuid=serial or machine_id,
        model=model,
        cpus=count_cpus(files.text("/sys/devices/system/cpu/online")),
        memory=memory(files, "MemTotal")[0],
        page_size=page_size,
        labels=labels(files, model),
    )


def architecture(machine: str, pointer_bits: int) -> str:
    """Return the GOARCH word that images must match: the userland's, not the kernel's."""
    word = goarch(machine)
    return USERLAND_32_BIT.get(word, word) if pointer_bits == 32 else word


def board_model(files: SystemFiles) -> str:
    """Return the device tree's or DMI's model, "" where there is none."""
    board = files.first("/proc/device-tree/model", "/sys/firmware/devicetree/base/model")
    if board:
        return board
    names = (files.text("/sys/class/dmi/id/sys_vendor"), files.text("/sys/class/dmi/id/product_name"))
    return " ".join(name for name in names if name)


def serial_number(files: SystemFiles) -> str:
    """Return the number that the board's maker gave it; "" where the firmware tells none, or zeros."""
    text = files.first("/proc/device-tree/serial-number", "/sys/firmware/devicetree/base/serial-number")
    return re.sub(r"[^A-Za-z0-9.:-]", "", text)[:64] if text.strip("0") else ""


def count_cpus(online: str) -> int:
    """Return how many CPUs a list such as "0-3,6" names."""
    ranges = (part.partition("-") for part in online.split(",") if part)
    return sum(int(last or first) - int(first) + 1 for first, _, last in ranges) or 1


def memory(files: SystemFiles, *names: str) -> list[int]:
    """Return entries of /proc/meminfo in bytes."""
    found = files.fields("/proc/meminfo", ":")
    return [int(found.get(name, "0 kB").split()[0]) * 1024 for name in names]


def labels(files: SystemFiles, model: str) -> Mapping[str, str]:
    """Return the detected node labels; what is unknown is left out."""
    found = {
        BOARD_MODEL: label_value(model),
        "edgekube.io/storage": storage(files),
        "edgekube.io/gpu": gpu(files),
        "edgekube.io/rtc": "true" if files.glob("/sys/class/rtc/rtc*") else "false",
    }
    return {key: value for key, value in found.items() if value}


def label_value(text: str) -> str:
    """Convert text to a label value: [A-Za-z0-9._-], at most 63, alphanumeric at both ends."""
    return re.sub(r"[^a-z0-9._]+", "-", text.lower())[:LABEL_VALUE_LENGTH].strip("-._")


def storage(files: SystemFiles) -> str:
    """Return sd, emmc, nvme, ssd or hdd for the disk "/" is on; "" if it cannot be told."""
    disk = root_disk(files)
    return disk_kind(disk) if disk else ""


def disk_kind(disk: Path) -> str:
    """Return sd, emmc, nvme, ssd or hdd for a disk's /sys folder; "" if it cannot be told."""
    if disk.name.startswith("nvme"):
        return "nvme"
    if disk.name.startswith("mmcblk"):
        return "sd" if read(disk / "device" / "type") == "SD" else "emmc"
    if disk.name.startswith("vd"):
        return ""  # a virtual disk's report means nothing
    rotational = read(disk / "queue" / "rotational")
    return {"0": "ssd", "1": "hdd"}.get(rotational, "")


def root_disk(files: SystemFiles) -> Path | None:
    """Return the /sys folder of the disk (not the partition) that "/" is on."""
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
    """Return the label value of the preferred GPU."""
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
