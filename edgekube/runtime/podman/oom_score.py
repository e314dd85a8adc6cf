"""Scores of containers for the kernel's out-of-memory killer (oom_score_adj, proc(5)), as low as we may set them."""

from dataclasses import replace
from pathlib import Path

from edgekube.runtime.spec import ContainerSpec

CAP_SYS_RESOURCE = 24


def clamp_oom_score(spec: ContainerSpec, floor: int) -> ContainerSpec:
    """Raise an OOM score that is below what we may set."""
    desired = spec.limits.oom_score_adj
    if desired is None or desired >= floor:
        return spec
    return replace(spec, limits=replace(spec.limits, oom_score_adj=floor))


def oom_score_floor() -> int:
    """Return the lowest OOM score we may set: without CAP_SYS_RESOURCE our own (proc(5))."""
    status = Path("/proc/self/status").read_text()
    capabilities = int(status.partition("CapEff:")[2].split()[0], 16)
    if capabilities >> CAP_SYS_RESOURCE & 1:
        return -1000
    return int(Path("/proc/self/oom_score_adj").read_text())
