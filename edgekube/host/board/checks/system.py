"""Check privileges, the clock, certificates, swap, the disk, the watchdog and other container platforms."""

import os
import time
from collections.abc import Iterator
from pathlib import PurePath

from edgekube.host.board.base import PreflightFailure
from edgekube.host.board.checks.inputs import CheckInputs

SERVER_TIME_MARKER = "/run/edgekube-node/time-synchronized"
"""A file that exists while the agent sets the clock from a server whose own clock is synchronized."""
FIRST_SYNC_SECONDS = 600.0
"""The time that NTP may take after a boot before a warning is reported.

Routers are also slow to start after a power cut.
"""
EXPIRY_WARNING_SECONDS = 14 * 86400.0
MIN_FREE_BYTES = 1 << 30
SAVE_VOLUMES = "save its volumes in /var/lib/rancher/k3s/storage, which this deletes:"
LEFTOVERS = (
    (
        "/usr/local/bin/k3s-uninstall.sh",
        "k3s is installed",
        f"{SAVE_VOLUMES} sudo /usr/local/bin/k3s-uninstall.sh",
    ),
    (
        "/usr/local/bin/k3s-agent-uninstall.sh",
        "k3s is installed",
        f"{SAVE_VOLUMES} sudo /usr/local/bin/k3s-agent-uninstall.sh",
    ),
    ("/snap/microk8s", "MicroK8s is installed", "sudo snap remove microk8s"),
    (
        "/etc/kubernetes/kubelet.conf",
        "a kubelet from another Kubernetes installation is configured",
        "sudo kubeadm reset",
    ),
    (
        "/sys/class/net/cni0",
        "the interface cni0 is left over from another cluster",
        "sudo ip link delete cni0",
    ),
    (
        "/sys/class/net/flannel.1",
        "the interface flannel.1 is left over from another cluster",
        "sudo ip link delete flannel.1",
    ),
    (
        "/sys/class/net/docker0",
        "Docker has set up its network",
        "sudo systemctl disable docker.socket docker.service && sudo reboot",
    ),
)
"""For each other platform, a file that indicates it, a description and the command to remove it."""


def rights(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Check that the process runs as root."""
    if inputs.user != 0:
        yield PreflightFailure(
            "running containers requires root privileges",
            "run the command again with sudo",
            fatal=True,
            reason="NotRoot",
        )


def clock(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Check that the clock is plausible and synchronized.

    A failure is never fatal. After a power cut, pods must be able to start before the clock is synchronized.
    """
    files = inputs.files
    fix = (
        "sudo timedatectl set-ntp true; if `timedatectl timesync-status` shows no server, "
        "set NTP= in /etc/systemd/timesyncd.conf"
    )
    if inputs.now < inputs.not_before:
        problem = (
            f"the clock shows {_day(inputs.now)}, but the real date is {_day(inputs.not_before)} "
            "or later. Pods will reject certificates as invalid"
        )
        yield PreflightFailure(problem, fix, reason="ClockBehind")
        return
    is_synchronized = inputs.is_clock_synchronized or inputs.is_container or files.exists(SERVER_TIME_MARKER)
    if not is_synchronized and float(files.text("/proc/uptime").partition(" ")[0] or 0) > FIRST_SYNC_SECONDS:
        yield PreflightFailure("the clock is not synchronized with a time server", fix, reason="NoTimeSource")


def certificates(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Check that certificates are valid and not about to expire.

    Certificates with the same problem are reported together.
    """
    dates = inputs.certificates
    fix = (
        "check the clock with `date`. Running edgekube services renew their certificates "
        "automatically. A node renews its certificate as soon as it reaches its server"
    )
    if early := [name for name, (begin, _) in dates.items() if inputs.now < begin]:
        problem = f"{len(early)} certificate(s) not valid before {_day(dates[early[0]][0])}"
        yield PreflightFailure(problem, fix, reason="CertificateNotYetValid", file=early[0])
    if late := sorted(
        (end, name) for name, (_, end) in dates.items() if end - inputs.now < EXPIRY_WARNING_SECONDS
    ):
        end, name = late[0]
        is_expired = end < inputs.now
        problem = f"{len(late)} certificate(s) {'expired' if is_expired else 'expiring'} on {_day(end)}"
        yield PreflightFailure(
            problem, fix, reason="CertificateExpired" if is_expired else "CertificateExpiring", file=name
        )


def swap(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Warn about swap on an SD card or eMMC. Swap on zram or an SSD is harmless."""
    for line in () if inputs.is_container else inputs.files.text("/proc/swaps").splitlines()[1:]:
        name, kind = line.split()[:2]
        if (name if kind == "partition" else _mount_of(inputs, name)[0]).startswith("/dev/mmcblk"):
            file = "/etc/fstab"
            fix = f"sudo swapoff {name}, and remove its line from /etc/fstab"
            if inputs.files.exists("/etc/dphys-swapfile"):
                file = "/etc/dphys-swapfile"
                fix = "sudo systemctl disable --now dphys-swapfile"
            yield PreflightFailure(
                f"swap in {name} wears out the SD card", fix, reason="SwapOnFlash", file=file
            )


def disk(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Check that the data directory's file system is writable, persistent, healthy and not full."""
    folder = inputs.data_dir
    files = inputs.files
    device, point, kind, options = _mount_of(inputs, folder)
    if not point:
        return
    replace = (
        "inspect `dmesg`, check the file system with fsck, and replace the SD card if the problem "
        "happens again"
    )
    elsewhere = "put the data on another file system: sudo edgekube install --data-dir DIR"
    if {"ro", "emergency_ro"} & set(options.split(",")):
        yield PreflightFailure(
            f"{folder} is on a read-only file system ({device})",
            replace,
            fatal=True,
            reason="ReadOnlyFileSystem",
        )
    if "noexec" in options.split(",") or kind in {"vfat", "exfat", "tmpfs", "overlay", "nfs", "nfs4"}:
        problem = (
            f"{folder} is on {kind} ({options.partition(',relatime')[0]}), which cannot store "
            "containers and their data"
        )
        yield PreflightFailure(problem, elsewhere, reason="UnsuitableFileSystem")
    if int(errors := files.text(f"/sys/fs/ext4/{PurePath(device).name}/errors_count") or "0"):
        yield PreflightFailure(
            f"the file system on {device} has had {errors} errors", replace, reason="FileSystemErrors"
        )
    space = os.statvfs(files.path(point))
    if (free := space.f_bavail * space.f_frsize) < MIN_FREE_BYTES:
        fix = f"find what uses the space: sudo du -xhd2 {point} | sort -h | tail"
        yield PreflightFailure(f"only {free >> 20} MiB are free for {folder}", fix, reason="DiskAlmostFull")


def watchdog(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Check that the hardware watchdog is in use. The device is not opened, because that would arm it."""
    if not inputs.is_container and inputs.files.text("/sys/class/watchdog/watchdog0/state") == "inactive":
        problem = (
            "the hardware watchdog is off, so the board will not restart if it hangs. A "
            "Raspberry Pi accepts a watchdog timeout of at most 15 s"
        )
        fix = "sudo edgekube node prepare && sudo systemctl daemon-reexec"
        undo = "sudo edgekube node prepare --undo"
        yield PreflightFailure(problem, fix, reason="WatchdogInactive", undo=undo)


def leftovers(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Warn if another container platform is installed or was not fully removed."""
    for file, what, fix in LEFTOVERS:
        if inputs.files.exists(file):
            problem = f"{what}. Its ports, routes and firewall rules may interfere with pods"
            yield PreflightFailure(
                problem,
                f"if you no longer need the other container platform: {fix}",
                reason="OtherPlatform",
                file=file,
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
