"""The list of preflight checks, which detect problems that keep a machine from working as a node.

The agent, the server and the commands `up`, `install` and `status` each run a part of the list.
"""

from collections.abc import Callable, Iterable, Sequence

from edgekube.host.board.checks import cgroups, kernel, network, programs, system
from edgekube.host.board.checks.inputs import CheckInputs
from edgekube.lib.problems import Problem

EARLIEST_CLOCK = 1_767_225_600.0
"""2026-01-01 in Unix seconds.

An earlier time must be wrong. A board without a real-time clock boots with the date of its OS image.
"""

CheckFunction = Callable[[CheckInputs], Iterable[Problem]]

CONDITIONS: Sequence[CheckFunction] = (cgroups.memory, system.clock)
"""A few reads from /sys, which run with every node status update. Each reason is a Node condition."""
_KERNEL: Sequence[CheckFunction] = (cgroups.cpu_and_pids, kernel.features, kernel.page_size)
IN_CONTAINER: Sequence[CheckFunction] = (programs.installed, network.packet_filters, system.leftovers)
"""The checks of an agent in a sandbox or a container, whose kernel and disks belong to the host."""
BY_AGENT: Sequence[CheckFunction] = (
    *IN_CONTAINER,
    *_KERNEL,
    system.file_system,
    system.free_space,
    system.swap,
    system.write_cache,
    network.wifi,
)
"""The checks that the agent repeats. They send no traffic, and no Node condition covers them."""
BY_SERVER: Sequence[CheckFunction] = (*BY_AGENT, system.clock, system.disk, system.watchdog)
"""The checks that a server repeats if its machine has no agent."""
BEFORE_UP: Sequence[CheckFunction] = (
    *CONDITIONS,
    programs.installed,
    programs.podman_version,
    *_KERNEL,
    network.wifi,
)
BEFORE_INSTALL: Sequence[CheckFunction] = (
    *CONDITIONS,
    *BY_AGENT,
    programs.podman_version,
    network.ports,
    system.disk,
    system.watchdog,
)
ALL: Sequence[CheckFunction] = (*BEFORE_INSTALL, system.certificates, network.broker, network.dns)
"""The checks of `edgekube status`, which may wait for the network."""
_ONLY_FOR_PODS = (cgroups.memory, *_KERNEL, programs.podman_version, network.packet_filters, network.dns)


def run(inputs: CheckInputs, checks: Sequence[CheckFunction]) -> list[Problem]:
    """Run those of the checks that apply to the machine's services, and return their problems."""
    found: list[Problem] = []
    for check in checks:
        try:
            if inputs.agent or check not in _ONLY_FOR_PODS:
                found += check(inputs)
        except (OSError, ValueError) as error:
            # A damaged boot partition, for example, must not hide other results or block the node status.
            found.append(Problem(reason="CheckFailed", message=f"The check {check.__name__} failed: {error}"))
    return found
