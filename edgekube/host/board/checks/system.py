"""Check the clock, certificates, swap, the disk, the watchdog and other container platforms."""

import os
import time
from collections.abc import Iterator
from pathlib import PurePath

from edgekube.host.board.checks.inputs import CheckInputs
from edgekube.lib.problems import Problem

SERVER_TIME_MARKER = "/run/edgekube-node/time-synchronized"
"""A file that exists while the agent sets the clock from a server whose own clock is synchronized."""
FIRST_SYNC_SECONDS = 600.0
"""The time that NTP may take after a boot before a warning is reported.

Routers are also slow to start after a power cut.
"""
EXPIRY_WARNING_SECONDS = 14 * 86400.0
MIN_FREE_BYTES = 1 << 30
OTHER_PLATFORMS = (
    ("k3s", "/usr/local/bin/k3s-uninstall.sh", "sudo /usr/local/bin/k3s-uninstall.sh"),
    ("k3s", "/usr/local/bin/k3s-agent-uninstall.sh", "sudo /usr/local/bin/k3s-agent-uninstall.sh"),
    ("MicroK8s", "/snap/microk8s", "sudo snap remove microk8s"),
    ("Another kubelet", "/etc/kubernetes/kubelet.conf", "sudo kubeadm reset"),
)
"""The name of each other platform, a file that indicates it, and the command that removes it."""
OTHER_INTERFACES = ("cni0", "flannel.1")


def clock(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that the clock is plausible and synchronized.

    A failure is never fatal. After a power cut, pods must be able to start before the clock is synchronized.
    """
    files = inputs.files
    if inputs.now < inputs.not_before:
        problem = (
            f"The clock shows {_day(inputs.now)}, but the real date is {_day(inputs.not_before)} "
            "or later. Pods will reject certificates as invalid."
        )
        yield Problem(reason="ClockUnsynchronized", message=problem)
        return
    is_synchronized = inputs.is_clock_synchronized or inputs.is_container or files.exists(SERVER_TIME_MARKER)
    if not is_synchronized and float(files.text("/proc/uptime").partition(" ")[0] or 0) > FIRST_SYNC_SECONDS:
        yield Problem(reason="ClockUnsynchronized", message="No time server has synchronized the clock.")


def certificates(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that certificates are valid and not about to expire."""
    for name, (begin, end) in inputs.certificates.items():
        if not begin <= inputs.now <= end - EXPIRY_WARNING_SECONDS:
            message = f"{name} is valid from {_day(begin)} until {_day(end)}."
            yield Problem(reason="CertificateExpiring", message=message)


def swap(inputs: CheckInputs) -> Iterator[Problem]:
    """Warn about swap on an SD card or eMMC. Swap on zram or an SSD is harmless."""
    for line in () if inputs.is_container else inputs.files.text("/proc/swaps").splitlines()[1:]:
        name, kind = line.split()[:2]
        if (name if kind == "partition" else _mount_of(inputs, name)[0]).startswith("/dev/mmcblk"):
            yield Problem(
                reason="SwapOnFlash",
                variant="SwapService" if inputs.files.exists("/etc/dphys-swapfile") else "",
                message=f"Swap in {name} wears out the SD card.",
                values={"path": name},
            )


def write_cache(inputs: CheckInputs) -> Iterator[Problem]:
    """Warn if unwritten data for an SD card may fill a share of the memory, which is the kernel's default."""
    is_on_card = not inputs.is_container and _mount_of(inputs, inputs.data_dir)[0].startswith("/dev/mmcblk")
    if is_on_card and inputs.files.text("/proc/sys/vm/dirty_bytes") == "0":
        message = "vm.dirty_bytes is not set, so an image pull can delay an app's writes for many seconds."
        yield Problem(reason="WriteCacheTooLarge", message=message)


def file_system(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that the data directory's file system is persistent and can hold containers."""
    _, _, kind, options = _mount_of(inputs, inputs.data_dir)
    if "noexec" in options.split(",") or kind in {"vfat", "exfat", "tmpfs", "overlay", "nfs", "nfs4"}:
        message = f"{inputs.data_dir} is on {kind} ({options.partition(',relatime')[0]})."
        yield Problem(reason="UnsuitableFileSystem", message=message)


def disk(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that the data directory's file system is writable and healthy."""
    folder = inputs.data_dir
    device, point, _, options = _mount_of(inputs, folder)
    if not point:
        return
    if {"ro", "emergency_ro"} & set(options.split(",")):
        message = f"{folder} is on a read-only file system ({device})."
        yield Problem(reason="ReadonlyFilesystem", variant="Local", message=message)
    if int(errors := inputs.files.text(f"/sys/fs/ext4/{PurePath(device).name}/errors_count") or "0"):
        message = f"The file system on {device} has had {errors} errors."
        yield Problem(reason="DiskErrors", variant="Local", message=message)


def free_space(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that the data directory's file system is not almost full."""
    if point := _mount_of(inputs, inputs.data_dir)[1]:
        space = os.statvfs(inputs.files.path(point))
        if space.f_bavail * space.f_frsize < MIN_FREE_BYTES:
            message = f"Less than {MIN_FREE_BYTES >> 30} GiB is free on {point}."
            yield Problem(reason="DiskAlmostFull", message=message, values={"path": point})


def watchdog(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that the hardware watchdog is in use. The device is not opened, because that would arm it."""
    if not inputs.is_container and inputs.files.text("/sys/class/watchdog/watchdog0/state") == "inactive":
        message = "The hardware watchdog is off. A Raspberry Pi accepts a timeout of at most 15 s."
        yield Problem(reason="WatchdogInactive", message=message)


def leftovers(inputs: CheckInputs) -> Iterator[Problem]:
    """Warn if another container platform is installed or was not fully removed."""
    # A sandbox shares the files of its host, but not the network.
    for name, file, command in () if inputs.is_container else OTHER_PLATFORMS:
        if inputs.files.exists(file):
            yield Problem(
                reason="OtherPlatform", message=f"{name} is installed.", values={"command": command}
            )
    for name in OTHER_INTERFACES:
        if inputs.files.exists(f"/proc/sys/net/ipv4/conf/{name}"):
            message = f"The interface {name} is left over from another cluster."
            yield Problem(
                reason="OtherPlatform", message=message, values={"command": f"sudo ip link delete {name}"}
            )


def _mount_of(inputs: CheckInputs, path: str) -> list[str]:
    """Return the device, mount point, type and options of the file system that contains `path`.

    The fields are those of fstab(5). All four are "" if the file system is unknown.
    """
    rows = [line.split()[:4] for line in inputs.files.text("/proc/mounts").splitlines()]
    above = [row for row in reversed(rows) if PurePath(path).is_relative_to(row[1])]
    return max(above, key=lambda row: len(row[1]), default=[""] * 4)


def _day(timestamp: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(timestamp))
