"""Formats the statistics of containers that cAdvisor reports and the kubelet's summary API lacks."""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from edgekube.agent.kubelet.pod.runtime_settings import (
    CPU_PERIOD_MICROSECONDS,
    MIN_QUOTA_MICROSECONDS,
    MIN_SHARES,
    SHARES_PER_CPU,
)
from edgekube.api import quantity
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerStats, DiskIo
from edgekube.lib.json_types import JsonObject

BLOCK_DEVICES = Path("/sys/dev/block")


class DiskNames:
    """Converts the device numbers in a cgroup's I/O statistics to paths such as /dev/sda.

    The kernel counts I/O for whole disks, but the usual dashboards select only the partitions of an SD card
    (`mmcblk.p.+`). The disk that holds the data directory is therefore named after that directory's
    partition.

    Args:
        data_device: The number of the device that holds the data directory, as in `os.stat_result.st_dev`.
        block_devices: The directory with a link for each block device, named by its number.
    """

    def __init__(self, data_device: int, block_devices: Path = BLOCK_DEVICES) -> None:
        self._block_devices = block_devices
        self._data_disk: dict[str, str] = {}
        number = f"{os.major(data_device)}:{os.minor(data_device)}"
        # File systems such as Btrfs and tmpfs have a number that belongs to no block device.
        with suppress(OSError):
            device = (block_devices / number).resolve(strict=True)
            disk = device.parent if (device / "partition").exists() else device
            self._data_disk[(disk / "dev").read_text().strip()] = f"/dev/{device.name}"

    def by_path(self, disks: Mapping[str, DiskIo]) -> dict[str, DiskIo]:
        """Key a container's I/O by device path. The data directory's disk is included even without I/O."""
        return {
            self._data_disk.get(number) or f"/dev/{(self._block_devices / number).resolve().name}": io
            for number, io in (dict.fromkeys(self._data_disk, DiskIo()) | dict(disks)).items()
        }


def memory_details(usage: ContainerStats) -> JsonObject:
    """Return the fields of the summary API's MemoryStats that the periodic summary omits."""
    return {
        "rssBytes": usage.rss_bytes,
        "pageFaults": usage.page_faults,
        "majorPageFaults": usage.major_page_faults,
    }


def cadvisor_details(usage: ContainerStats, resources: core_v1.ResourceRequirements | None) -> JsonObject:
    """Return a container's other statistics, and the settings of its cgroup.

    As in cAdvisor, a container without a CPU limit has no quota and no throttling counters.
    """
    limits = resources.limits if resources else {}
    requests = resources.requests if resources else {}
    details = {
        "cacheBytes": usage.cache_bytes,
        "swapBytes": usage.swap_bytes,
        "threads": usage.pids,
        "memoryLimitBytes": quantity.value(limits.get("memory", "0")),
        "cpuShares": max(quantity.milli(requests.get("cpu", "0")) * SHARES_PER_CPU // 1000, MIN_SHARES),
        "cpuPeriodMicroseconds": CPU_PERIOD_MICROSECONDS,
    }
    if milli := quantity.milli(limits.get("cpu", "0")):
        details |= {
            "cpuQuotaMicroseconds": max(milli * CPU_PERIOD_MICROSECONDS // 1000, MIN_QUOTA_MICROSECONDS),
            "periods": usage.cpu_periods,
            "throttledPeriods": usage.throttled_periods,
            "throttledNanoSeconds": usage.throttled_ns,
        }
    return details


def disk_details(disks: Mapping[str, DiskIo]) -> list[JsonObject]:
    """Return a container's I/O counters. `disks` is keyed by device path."""
    return [
        {
            "device": path,
            "reads": io.reads,
            "writes": io.writes,
            "readBytes": io.read_bytes,
            "writtenBytes": io.written_bytes,
        }
        for path, io in disks.items()
    ]
