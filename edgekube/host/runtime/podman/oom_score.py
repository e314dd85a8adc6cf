"""Limits a container's oom_score_adj (see proc(5)) to the range that the agent is allowed to set."""

from dataclasses import replace
from pathlib import Path

from edgekube.host.runtime.spec import ContainerSpec

CAP_SYS_RESOURCE = 24


def clamp_oom_score(spec: ContainerSpec, floor: int) -> ContainerSpec:
    """Return the container spec with its OOM score raised to at least `floor`."""
    desired = spec.limits.oom_score_adj
    if desired is None or desired >= floor:
        return spec
    return replace(spec, limits=replace(spec.limits, oom_score_adj=floor))


def oom_score_floor() -> int:
    """Return the lowest OOM score that this process may set.

    Without CAP_SYS_RESOURCE, that is the process's own score (see proc(5)).
    """
    status = Path("/proc/self/status").read_text()
    capabilities = int(status.partition("CapEff:")[2].split()[0], 16)
    if capabilities >> CAP_SYS_RESOURCE & 1:
        return -1000
    return int(Path("/proc/self/oom_score_adj").read_text())
