"""The list of preflight checks, which detect problems that keep a machine from working as a node.

The commands `up`, `agent`, `install`, `status` and `doctor` all use it.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum

from edgekube.api.edge.node_conditions import CLOCK_UNSYNCHRONIZED, MEMORY_CGROUP_MISSING
from edgekube.host.board.base import PreflightFailure
from edgekube.host.board.checks import cgroups, kernel, network, programs, system
from edgekube.host.board.checks.inputs import CheckInputs

EARLIEST_CLOCK = 1_767_225_600.0
"""2026-01-01 in Unix seconds.

An earlier time must be wrong. A board without a real-time clock boots with the date of its OS image.
"""


class Depth(IntEnum):
    """The thoroughness of a run of the preflight checks.

    Each level includes the checks of the lower levels.
    """

    CONDITIONS = 1
    """A few reads from /sys, which run with every node status update."""
    START = 2
    """The checks for `edgekube up` and `edgekube agent`."""
    MACHINE = 3
    """The checks for `edgekube install`."""
    CLUSTER = 4
    """The checks for `edgekube status`, which may wait for the network."""
    ALL = 5
    """The checks for `edgekube doctor` and `edgekube board check`."""


@dataclass(frozen=True, slots=True)
class Check:
    """A preflight check, and the lowest level of thoroughness (`depth`) that includes it."""

    name: str
    run: Callable[[CheckInputs], Iterable[PreflightFailure]]
    depth: Depth
    condition: str = ""
    """The node condition that is true while the check fails."""
    for_pods: bool = False
    """Whether the check matters only for running pods. A server without an agent skips it."""


CHECKS = (
    Check("root", system.rights, Depth.START),
    Check("memory cgroup", cgroups.memory, Depth.CONDITIONS, MEMORY_CGROUP_MISSING, for_pods=True),
    Check("other cgroups", cgroups.cpu_and_pids, Depth.START, for_pods=True),
    Check("programs", programs.installed, Depth.START),
    Check("podman version", programs.podman_version, Depth.START, for_pods=True),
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
    """Run the preflight checks and return the failed checks.

    `depth` selects how thorough the run is. Checks that belong to a more thorough level are skipped.
    """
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
        # An error such as a damaged boot partition must not hide other results or block the node status.
        return [
            PreflightFailure(
                f"cannot check {check.name}: {error}",
                "inspect the file that the error names, and the output of `dmesg`",
                reason="CheckFailed",
            )
        ]
