"""Sets the CPU weight and the limits on the cgroups of pods, of QoS classes and of all pods together.

As in the kubelet's cm package, a Guaranteed pod uses `<root>/pod<uid>`. Other pods use
`<root>/burstable/pod<uid>` or `<root>/besteffort/pod<uid>`.
"""

import logging
import math
from dataclasses import dataclass, replace
from decimal import Decimal
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.common.durations import BUCKETS, timed
from edgekube.agent.kubelet.common.pod_spec import qos_class
from edgekube.agent.kubelet.pod.runtime_settings import (
    CPU_PERIOD_MICROSECONDS,
    MIN_QUOTA_MICROSECONDS,
    MIN_SHARES,
    SHARES_PER_CPU,
)
from edgekube.api import quantity
from edgekube.api.helpers.pod_resources import of_pod
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.cgroups import MAX_DESCENDANTS
from edgekube.lib.metrics import Histogram

log = logging.getLogger(__name__)
MAX_SHARES = 262_144
MAX_DEPTH = 14
"""The maximum nesting of cgroups under a pod's cgroup. Deeper paths could be too long to remove."""
V2 = "cgroup.controllers"


@dataclass(frozen=True, slots=True)
class CgroupResources:
    """The resource settings of a cgroup.

    `shares` is the CPU shares, `quota` is the CPU time in microseconds per 100 ms, and `memory` is in bytes.
    `pids` is the number of processes and threads. None means no limit.
    """

    shares: int
    quota: int | None = None
    memory: int | None = None
    pids: int | None = None

    def max_with(self, other: "CgroupResources") -> "CgroupResources":
        """Return cgroup settings in which each field is the larger of this value and `other`'s."""
        return CgroupResources(
            max(self.shares, other.shares),
            _larger_limit(self.quota, other.quota),
            _larger_limit(self.memory, other.memory),
            _larger_limit(self.pids, other.pids),
        )


def cgroup_resources(pod: core_v1.Pod) -> CgroupResources:
    """Return the settings for a pod's cgroup.

    The cgroup has limits only if the pod has pod-level limits (KEP-2837), to which the pod overhead is added.
    The sum of the container limits is not used as a limit. The runtime's monitor processes run in this cgroup
    too, and they would use up part of the containers' resources.
    """
    spec = msgspec.to_builtins(pod.spec)
    requests = of_pod(spec, "requests")
    own = pod.spec.resources
    limits = of_pod(spec, "limits") if own else {}
    limited = {name for name in own.limits if limits[name]} if own else set()
    quota = (
        max(int(limits["cpu"] * CPU_PERIOD_MICROSECONDS), MIN_QUOTA_MICROSECONDS)
        if "cpu" in limited
        else None
    )
    memory = math.ceil(limits["memory"]) if "memory" in limited else None
    return CgroupResources(_shares(int(requests.get("cpu", Decimal(0)) * 1000)), quota, memory)


def root_resources(config: KubeletConfig, *, cpus: int, max_pids: int) -> CgroupResources:
    """Return the settings for the cgroup that contains all pods, which exclude the node's reservations.

    The process limit keeps a fork bomb from using the process IDs that the agent needs. The kubelet limits
    memory here too. edgekube does not, so that pods are evicted in order before the kernel kills them.

    Args:
        max_pids: The kernel's limit on processes and threads, or 0 if it is unknown.
    """
    reserved = (config.kube_reserved, config.system_reserved)
    milli = 1000 * cpus - sum(quantity.milli(amounts.get("cpu", "0")) for amounts in reserved)
    pids = max_pids - sum(quantity.value(amounts.get("pid", "0")) for amounts in reserved)
    return CgroupResources(_shares(milli), pids=pids if pids > 0 else None)


def _shares(milli: int) -> int:
    return min(max(milli * SHARES_PER_CPU // 1000, MIN_SHARES), MAX_SHARES)


def _larger_limit(one: int | None, other: int | None) -> int | None:
    return None if one is None or other is None else max(one, other)


class PodCgroups:
    """Writes the cgroup settings of pods and QoS classes.

    Every call writes them again. Another program can remove a cgroup while no container runs in it, and the
    runtime would then create it without limits.
    """

    def __init__(self, config: KubeletConfig, *, cpus: int, max_pids: int) -> None:
        self._root_resources = root_resources(config, cpus=cpus, max_pids=max_pids)
        self._pod_pids = config.pod_max_pids if config.pod_max_pids > 0 else None
        self._root = config.cgroup_root
        self._mount = config.cgroup_mount
        self._burstable: dict[str, int] = {}
        self.write_durations = Histogram(BUCKETS)

    def apply(self, pod: core_v1.Pod, path: str, resources: CgroupResources) -> str:
        """Apply resource settings to a pod's cgroup, and update the cgroup of its QoS class.

        Args:
            path: The pod's cgroup, which is created if it does not exist. If it is "", nothing is written.

        Returns:
            Why the kernel rejected a setting of the pod's cgroup, or "" if it rejected none.
        """
        if not path:
            return ""
        qos = qos_class(pod)
        self._set(self._root, self._root_resources)
        error = self._set(path, replace(resources, pids=self._pod_pids))
        if qos == "Burstable":
            self._burstable[pod.metadata.uid] = resources.shares
            self._set(
                f"{self._root}/burstable", CgroupResources(min(sum(self._burstable.values()), MAX_SHARES))
            )
        elif qos == "BestEffort":
            self._set(f"{self._root}/besteffort", CgroupResources(MIN_SHARES))
        return error

    def drop(self, uid: str) -> None:
        """Forget a deleted pod, and subtract its CPU shares from the Burstable cgroup."""
        if self._burstable.pop(uid, None) is not None:
            rest = max(sum(self._burstable.values()), MIN_SHARES)
            self._set(f"{self._root}/burstable", CgroupResources(min(rest, MAX_SHARES)))

    def _set(self, path: str, resources: CgroupResources) -> str:
        try:
            with timed(self.write_durations):
                errors = write_cgroup(self._mount, path, resources=resources)
        except OSError as error:
            rejection = f"cannot create the cgroup {path}: {error}"
        else:
            # A file is missing if the kernel lacks its controller. Another attempt would not help.
            rejection = "; ".join(
                f"cannot write {file}: {why}" for file, why in errors.items() if file.exists()
            )
        if rejection:
            log.warning("%s", rejection)
        return rejection


def write_cgroup(mount: Path, path: str, *, resources: CgroupResources) -> dict[Path, str]:
    """Create a cgroup or raise OSError. Write its settings, and return the error of each rejected file."""
    write = _write_v2 if (mount / V2).exists() else _write_v1
    return write(mount, path.strip("/"), resources)


def _write_v1(mount: Path, relative: str, resources: CgroupResources) -> dict[Path, str]:
    """Write the settings of a cgroup v1, and return the error of each file that could not be written."""
    values = {
        "cpu": {
            "cpu.shares": str(resources.shares),
            "cpu.cfs_period_us": str(CPU_PERIOD_MICROSECONDS),
            "cpu.cfs_quota_us": str(-1 if resources.quota is None else resources.quota),
        },
        "memory": {"memory.limit_in_bytes": str(-1 if resources.memory is None else resources.memory)},
        "pids": {"pids.max": str(resources.pids or "max")},
    }
    errors: dict[Path, str] = {}
    for controller, files in values.items():
        if not (mount / controller).is_dir():
            continue
        folder = mount / controller / relative
        folder.mkdir(parents=True, exist_ok=True)
        errors |= _write_all(folder, files)
    return errors


def _write_v2(mount: Path, relative: str, resources: CgroupResources) -> dict[Path, str]:
    """Write the settings of a cgroup v2, and return the errors of the weight and the limits, by file."""
    folder = mount / relative
    folder.mkdir(parents=True, exist_ok=True)
    ancestors = [parent for parent in reversed(folder.parents) if parent.is_relative_to(mount)]
    for parent in ancestors:
        for controller in ("io", "cpu", "memory", "pids"):
            _write(parent / "cgroup.subtree_control", f"+{controller}")
    if folder.name.startswith("pod"):
        _write(folder / "cgroup.max.depth", str(MAX_DEPTH))
        _write(folder / "cgroup.max.descendants", str(MAX_DESCENDANTS))
    files = {
        "cpu.weight": str(weight(resources.shares)),
        "cpu.max": f"{'max' if resources.quota is None else resources.quota} {CPU_PERIOD_MICROSECONDS}",
        "memory.max": "max" if resources.memory is None else str(resources.memory),
        "pids.max": str(resources.pids or "max"),
    }
    return _write_all(folder, files)


def weight(shares: int) -> int:
    """Convert cgroup v1 CPU shares (2 to 262144) to a v2 weight (1 to 10000), as the kubelet does."""
    return 1 + (shares - MIN_SHARES) * 9999 // (MAX_SHARES - MIN_SHARES)


def _write_all(folder: Path, files: dict[str, str]) -> dict[Path, str]:
    return {folder / name: error for name, value in files.items() if (error := _write(folder / name, value))}


def _write(path: Path, value: str) -> str:
    """Write a cgroup file, and return the error, or "" if there was none.

    The error is not raised, because a missing or busy controller must not stop a pod.
    """
    try:
        with path.open("w") as file:
            file.write(value)
    except OSError as error:
        log.debug("%s: %s", path, error)
        return error.strerror or str(error)
    return ""
