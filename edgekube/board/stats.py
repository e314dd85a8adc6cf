"""Resource statistics of a machine, by psutil; what it lacks (inodes, the firmware) from /proc and /sys."""

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import psutil

from edgekube.board.base import BoardStats
from edgekube.board.system_files import SystemFiles, read

THROTTLED = (
    "/sys/devices/platform/soc/soc:firmware/get_throttled",
    "/sys/devices/platform/soc@107c000000/soc@107c000000:firmware/get_throttled",
    "/sys/devices/platform/firmware/get_throttled",
)
UNDERVOLTAGE_BIT = 0x1
THROTTLED_BITS = 0xE
"""Bits of the Pi firmware's word: frequency capped, throttled, soft temperature limit, now."""
VIRTUAL_INTERFACES = ("lo", "veth", "vxlan", "tap", "ifb", "dummy", "docker", "podman", "cni")
DEFAULT_ROUTES = {
    "/proc/net/route": r"^(?P<name>\S+)\t0{8}(\t\w+){4}\t(?P<metric>\d+)\t0{8}",
    "/proc/net/ipv6_route": r"^0{32} 00( \w+){3} (?P<metric>\w+)( \w+){3} +(?!lo$)(?P<name>\S+)$",
}
NS_PER_SECOND = 1_000_000_000


def read_stats(files: SystemFiles, *, disk: Path, now: float, images: Path | None = None) -> BoardStats:
    """Return what can run out; `disk` is a path on the file system to report, `images` one on theirs, `now` epoch seconds."""
    with _procfs(files):
        memory = psutil.virtual_memory()
    space = os.statvfs(disk)
    image_space = _other(images, disk)
    return BoardStats(
        time=now,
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
    """Return `stats` with the counters of CPU, network and disk, and with temperature and voltage."""
    with _procfs(files):
        cpu_ns = _cpu_ns()
        counters = psutil.net_io_counters(pernic=True, nowrap=False)
    outward = _outward(files, counters.keys())
    routed = _default_interfaces(files) & counters.keys()
    load = [float(word) for word in files.text("/proc/loadavg").split()[:3]] or [0.0, 0.0, 0.0]
    word = throttled_word(files)
    return replace(
        stats,
        cpu_ns=cpu_ns,
        received_bytes=sum(counters[name].bytes_recv for name in outward),
        sent_bytes=sum(counters[name].bytes_sent for name in outward),
        link_bytes={
            name: counters[name].bytes_recv + counters[name].bytes_sent for name in (*outward, *routed)
        },
        uplinks=tuple(routed or outward),
        disk_written_bytes=_written_bytes(files, disk),
        load=(load[0], load[1], load[2]),
        temperature=temperature(files),
        throttled=bool(word & THROTTLED_BITS),
        undervoltage=bool(word & UNDERVOLTAGE_BIT) or undervoltage_alarm(files),
    )


def _other(images: Path | None, disk: Path) -> os.statvfs_result | None:
    """Return the space of the images' file system if it is another one."""
    try:
        if images is None or images.stat().st_dev == disk.stat().st_dev:
            return None
        return os.statvfs(images)
    except OSError:
        return None


def processes(files: SystemFiles) -> int:
    """Return how many processes and threads there are (proc(5), loadavg's fourth column)."""
    words = files.text("/proc/loadavg").split()
    count = words[3].partition("/")[2] if len(words) > 3 else ""
    return int(count) if count.isdecimal() else 0


def _number(files: SystemFiles, name: str) -> int:
    text = files.text(f"/proc/sys/kernel/{name}").strip()
    return int(text) if text.isdecimal() else 0


@contextmanager
def _procfs(files: SystemFiles) -> Iterator[None]:
    """Have psutil read this machine's /proc; on the running one, that changes nothing."""
    before = psutil.PROCFS_PATH
    psutil.PROCFS_PATH = str(files.path("/proc"))
    try:
        yield
    finally:
        psutil.PROCFS_PATH = before


def _cpu_ns() -> int:
    """Return the time all CPUs worked since boot, in ns."""
    cpu = psutil.cpu_times()
    return round((cpu.user + cpu.nice + cpu.system + cpu.irq + cpu.softirq + cpu.steal) * NS_PER_SECOND)


def _outward(files: SystemFiles, names: Iterable[str]) -> list[str]:
    """Return the interfaces that lead out: those with hardware, else all not made up."""
    likely = [name for name in names if not name.startswith(VIRTUAL_INTERFACES)]
    return [name for name in likely if files.exists(f"/sys/class/net/{name}/device")] or likely


def _default_interfaces(files: SystemFiles) -> set[str]:
    """Return the interface of the best default route of IPv4, else of IPv6 (proc_net(5))."""
    for name, pattern in DEFAULT_ROUTES.items():
        if routes := list(re.finditer(pattern, files.text(name), re.MULTILINE)):
            return {min(routes, key=lambda route: int(route["metric"], 16))["name"]}
    return set()


def _written_bytes(files: SystemFiles, disk: Path) -> int:
    """Return what was written to the block device of a path (the kernel's block/stat.rst); 0 if it has none."""
    device = disk.stat().st_dev
    words = files.text(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").split()
    return int(words[6]) * 512 if len(words) > 6 else 0


def temperature(files: SystemFiles) -> float | None:
    """Return the CPU's temperature in °C; None where nothing measures it."""
    # Boards name their CPU's zone: one file, where psutil would ask every sensor, those of sleeping disks too.
    for zone in files.glob("/sys/class/thermal/thermal_zone*"):
        if _is_cpu_sensor(read(zone / "type")) and (text := read(zone / "temp")).lstrip("-").isdigit():
            return int(text) / 1000
    # psutil knows no /sys but the running machine's.
    chips = psutil.sensors_temperatures() if files.root == Path("/") else {}
    return chips[max(chips, key=_is_cpu_sensor)][0].current if chips else None


def _is_cpu_sensor(name: str) -> bool:
    return any(word in name.lower() for word in ("cpu", "soc", "coretemp", "k10temp"))


def throttled_word(files: SystemFiles) -> int:
    """Return the Pi firmware's word, 0 elsewhere."""
    text = files.first(*THROTTLED)
    try:
        return int(text, 16) if text else 0
    except ValueError:
        return 0


def undervoltage_alarm(files: SystemFiles) -> bool:
    """Tell whether the Pi's voltage sensor complains (hwmon driver rpi_volt)."""
    sensors = (name.parent for name in files.glob("/sys/class/hwmon/hwmon*/name") if read(name) == "rpi_volt")
    return any(read(sensor / "in0_lcrit_alarm") == "1" for sensor in sensors)
