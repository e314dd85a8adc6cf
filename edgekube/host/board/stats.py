"""Collect a machine's resource statistics.

Most values come from psutil. Inode counts are read from the kernel directly.
"""

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import psutil

from edgekube.host.board.base import BoardStats
from edgekube.host.board.system_files import SystemFiles, read

VIRTUAL_INTERFACES = ("lo", "veth", "vxlan", "tap", "ifb", "dummy", "docker", "podman", "cni")
DEFAULT_ROUTES = {
    "/proc/net/route": r"^(?P<name>\S+)\t0{8}(\t\w+){4}\t(?P<metric>\d+)\t0{8}",
    "/proc/net/ipv6_route": r"^0{32} 00( \w+){3} (?P<metric>\w+)( \w+){3} +(?!lo$)(?P<name>\S+)$",
}
NS_PER_SECOND = 1_000_000_000


def read_stats(files: SystemFiles, *, disk: Path, images: Path | None = None) -> BoardStats:
    """Return the usage of memory, disk space, inodes and processes. The other counters are zero.

    Args:
        disk: A path on the file system to report.
        images: A path on the file system that stores images.
    """
    with _procfs(files):
        memory = psutil.virtual_memory()
    space = os.statvfs(disk)
    image_space = _image_filesystem_stats(images, disk)
    return BoardStats(
        cpu_ns=0,
        memory_used=memory.total - memory.free,
        memory_working_set=memory.total - memory.available,
        memory_available=memory.available,
        disk_capacity=space.f_blocks * space.f_frsize,
        disk_available=space.f_bavail * space.f_frsize,
        inodes=space.f_files,
        inodes_free=space.f_ffree,
        image_disk_capacity=image_space.f_blocks * image_space.f_frsize if image_space else 0,
        image_disk_available=image_space.f_bavail * image_space.f_frsize if image_space else 0,
        image_inodes=image_space.f_files if image_space else 0,
        image_inodes_free=image_space.f_ffree if image_space else 0,
        processes=processes(files),
        processes_limit=min(_number(files, "pid_max"), _number(files, "threads-max")),
        received_bytes=0,
        sent_bytes=0,
    )


def with_sensors(stats: BoardStats, files: SystemFiles, *, disk: Path) -> BoardStats:
    """Return `stats` with CPU, network and disk counters and the temperature added.

    Args:
        disk: A path on the disk whose written bytes are counted.
    """
    with _procfs(files):
        cpu_ns = _cpu_ns()
        counters = psutil.net_io_counters(pernic=True, nowrap=False)
    external = _external_interfaces(files, counters.keys())
    routed = _default_interfaces(files) & counters.keys()
    return replace(
        stats,
        cpu_ns=cpu_ns,
        received_bytes=sum(counters[name].bytes_recv for name in external),
        sent_bytes=sum(counters[name].bytes_sent for name in external),
        link_bytes={
            name: counters[name].bytes_recv + counters[name].bytes_sent for name in (*external, *routed)
        },
        uplinks=tuple(routed or external),
        disk_written_bytes=written_bytes(files, disk),
        temperature=temperature(files),
    )


def _image_filesystem_stats(images: Path | None, disk: Path) -> os.statvfs_result | None:
    """Return the usage of the file system that stores container images.

    Return None if `images` is None, cannot be read, or is on the same file system as `disk`.
    """
    try:
        if images is None or images.stat().st_dev == disk.stat().st_dev:
            return None
        return os.statvfs(images)
    except OSError:
        return None


def processes(files: SystemFiles) -> int:
    """Return the number of processes and threads, from /proc/loadavg (proc(5))."""
    fields = files.text("/proc/loadavg").split()
    count = fields[3].partition("/")[2] if len(fields) > 3 else ""
    return int(count) if count.isdecimal() else 0


def _number(files: SystemFiles, name: str) -> int:
    text = files.text(f"/proc/sys/kernel/{name}").strip()
    return int(text) if text.isdecimal() else 0


@contextmanager
def _procfs(files: SystemFiles) -> Iterator[None]:
    """Temporarily make psutil read `<files.root>/proc` instead of `/proc`."""
    before = psutil.PROCFS_PATH
    psutil.PROCFS_PATH = str(files.path("/proc"))
    try:
        yield
    finally:
        psutil.PROCFS_PATH = before


def _cpu_ns() -> int:
    """Return the total busy time of all CPUs since boot, in nanoseconds."""
    cpu = psutil.cpu_times()
    return round((cpu.user + cpu.nice + cpu.system + cpu.irq + cpu.softirq + cpu.steal) * NS_PER_SECOND)


def _external_interfaces(files: SystemFiles, names: Iterable[str]) -> list[str]:
    """Return the names of the network interfaces that are not known virtual interfaces.

    If some of them belong to a hardware device, return only those.
    """
    likely = [name for name in names if not name.startswith(VIRTUAL_INTERFACES)]
    return [name for name in likely if files.exists(f"/sys/class/net/{name}/device")] or likely


def _default_interfaces(files: SystemFiles) -> set[str]:
    """Return a set with the network interface of the default route that has the lowest metric.

    IPv6 routes are used only if there is no IPv4 default route. The set is empty if there is no default route
    at all. See proc_net(5).
    """
    for name, pattern in DEFAULT_ROUTES.items():
        if routes := list(re.finditer(pattern, files.text(name), re.MULTILINE)):
            return {min(routes, key=lambda route: int(route["metric"], 16))["name"]}
    return set()


def written_bytes(files: SystemFiles, disk: Path) -> int:
    """Return the bytes written to the block device that holds the path `disk`.

    Return 0 if the path is not on a block device. See block/stat.rst in the kernel documentation.
    """
    device = disk.stat().st_dev
    fields = files.text(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").split()
    return int(fields[6]) * 512 if len(fields) > 6 else 0


def temperature(files: SystemFiles) -> float | None:
    """Return the CPU temperature in °C, or None if there is no sensor."""
    # Boards label their CPU's thermal zone, so one read is enough. psutil would query every sensor, including
    # those of sleeping disks.
    for zone in files.glob("/sys/class/thermal/thermal_zone*"):
        if _is_cpu_sensor(read(zone / "type")) and (text := read(zone / "temp")).lstrip("-").isdigit():
            return int(text) / 1000
    # psutil can read only the local machine's /sys.
    chips = psutil.sensors_temperatures() if files.root == Path("/") else {}
    return chips[max(chips, key=_is_cpu_sensor)][0].current if chips else None


def _is_cpu_sensor(name: str) -> bool:
    return any(word in name.lower() for word in ("cpu", "soc", "coretemp", "k10temp"))
