"""The table of checks: what keeps a machine from being a good node. It serves up, agent, install, status and doctor."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum

from edgekube.api.edge.node_conditions import CLOCK_UNSYNCHRONIZED, MEMORY_CGROUP_MISSING
from edgekube.board.base import PreflightFailure
from edgekube.board.checks import cgroups, kernel, network, programs, system
from edgekube.board.checks.inputs import CheckInputs

EARLIEST_CLOCK = 1_767_225_600.0
"""2026-01-01: an earlier time is wrong (a board without RTC starts at its image's date)."""


class Depth(IntEnum):
    """How far to check; each depth includes those before it."""

    CONDITIONS = 1
    """A few reads from /sys: with every node status."""
    START = 2
    """`up` and `agent`."""
    MACHINE = 3
    """`install`."""
    CLUSTER = 4
    """`status`; may wait for the network."""
    ALL = 5
    """`doctor` and `board check`."""


@dataclass(frozen=True, slots=True)
class Check:
    """One check; while it fails, the node has the `condition`. `for_pods`: a server without a node can do without."""

    name: str
    run: Callable[[CheckInputs], Iterable[PreflightFailure]]
    depth: Depth
    condition: str = ""
    for_pods: bool = False


CHECKS = (
    Check("root", system.rights, Depth.START),
    Check("memory cgroup", cgroups.memory, Depth.CONDITIONS, MEMORY_CGROUP_MISSING, for_pods=True),
    Check("other cgroups", cgroups.cpu_and_pids, Depth.START, for_pods=True),
    Check("programs", programs.installed, Depth.START),
    Check("kernel modules", kernel.features, Depth.START, for_pods=True),
    Check("clock", system.clock, Depth.CONDITIONS, CLOCK_UNSYNCHRONIZED),
    Check("page size", kernel.page_size, Depth.START, for_pods=True),
    Check("ports", network.ports, Depth.MACHINE),
    Check("disk", system.disk, Depth.MACHINE),
    Check("swap", system.swap, Depth.MACHINE),
    Check("watchdog", system.watchdog, Depth.MACHINE),
    Check("packet filters", network.packet_filters, Depth.MACHINE, for_pods=True),
    Check("other platforms", system.leftovers, Depth.MACHINE),
    Check("certificates", system.certificates, Depth.CLUSTER),
    Check("broker", network.broker, Depth.CLUSTER),
    Check("DNS", network.dns, Depth.ALL),
)


def preflight_failures(inputs: CheckInputs, depth: Depth) -> Sequence[PreflightFailure]:
    """Run the checks up to a depth; return what failed."""
    checks = (check for check in CHECKS if check.depth <= depth and (inputs.agent or not check.for_pods))
    return [
        replace(failure, check=check.name, condition=check.condition)
        for check in checks
        for failure in _run(check, inputs)
    ]


def _run(check: Check, inputs: CheckInputs) -> Sequence[PreflightFailure]:
    try:
        return list(check.run(inputs))
    except (OSError, ValueError) as error:
        # A damaged boot partition must neither hide the other results nor stop the node's status.
        return [
            PreflightFailure(
                f"cannot check {check.name}: {error}",
                "look at that file, and at `dmesg`",
                reason="CheckFailed",
            )
        ]
