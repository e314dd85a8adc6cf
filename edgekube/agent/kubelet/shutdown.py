"""Stops pods in order when the machine shuts down, with critical pods last (KEP-2000).

Pods are stopped only when the machine shuts down. If only the agent stops, they keep running. The agent
receives SIGTERM in both cases, so it queries systemd. During a reboot, poweroff, halt or kexec, `systemctl
is-system-running` prints "stopping" (systemctl(1)). Other init systems signal a shutdown by creating the file
`shutdown` in the agent's run directory.

The agent's service needs no inhibitor lock. It needs a TimeoutStopSec= that is longer than the grace period.
It also needs After=network.target, so that it can still report while it stops.

The Kubernetes kubelet marks every pod as failed and relies on controllers to replace it. An edgekube node may
boot without its server, so by default its pods are suspended instead. Their containers stop in the same
order, and start again after the boot.
"""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Generic, TypeVar

from edgekube.agent.kubelet.common.pod_priority import is_critical
from edgekube.agent.kubelet.common.pod_spec import grace_of
from edgekube.agent.kubelet.eviction.manager import EvictablePod
from edgekube.agent.kubelet.pod.state import TerminationReason
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.api.edge.node_conditions import SHUTTING_DOWN
from edgekube.api.types import core_v1
from edgekube.lib.aio import wait_for_event
from edgekube.lib.process.programs import run_program
from edgekube.lib.tasks import time_limit

log = logging.getLogger(__name__)

TERMINATED = "Terminated"
MESSAGE = "Pod was terminated in response to imminent node shutdown."
REFUSED = TerminationReason(
    reason="NodeShutdown", message="Pod was rejected: Pod was rejected as the node is shutting down."
)
NOT_READY_MESSAGE = SHUTTING_DOWN
"""The message of the node's Ready condition during a shutdown."""
MARKER = "shutdown"
SYSTEMD_TIMEOUT_SECONDS = 2.0
"""The timeout for querying systemd."""
POLL_SECONDS = 0.1
CLEANUP_SECONDS = 3.0
"""The extra time after the grace period that the cleanup of containers may take."""
Pod = TypeVar("Pod", bound=EvictablePod)


@dataclass(frozen=True, slots=True)
class ShutdownGroup(Generic[Pod]):
    """A group of pods that are terminated together, and their grace period in seconds."""

    pods: tuple[Pod, ...]
    seconds: float


def shutdown_groups(pods: Iterable[Pod], *, grace: float, critical: float) -> tuple[ShutdownGroup[Pod], ...]:
    """Split the active pods into groups in shutdown order: regular pods, then critical pods.

    Args:
        grace: The total time available, in seconds.
        critical: The part of `grace` that is reserved for critical pods, in seconds.
    """
    active = [pod for pod in pods if pod.active]
    groups = (
        ShutdownGroup(tuple(pod for pod in active if not is_critical(pod.pod)), max(grace - critical, 0.0)),
        ShutdownGroup(tuple(pod for pod in active if is_critical(pod.pod)), critical),
    )
    return tuple(group for group in groups if group.pods)


async def wait_for_workers(workers_created: asyncio.Event, *, grace: float) -> float:
    """Wait until a starting agent has created its pod workers, for at most half of `grace`.

    Returns:
        The remaining grace period, in seconds.
    """
    if workers_created.is_set():
        return grace
    now = asyncio.get_running_loop().time
    deadline = now() + grace
    await wait_for_event(workers_created, grace / 2)
    return max(deadline - now(), 0.0)


async def shut_down_pods(pods: Sequence[EvictablePod], *, grace: float, critical: float) -> None:
    """Terminate all pods and wait for them, until a few seconds after `grace` at the latest.

    Args:
        grace: The total time available, in seconds.
        critical: The final part of `grace` that is reserved for critical pods, in seconds.
    """
    for group in shutdown_groups(pods, grace=grace, critical=critical):
        log.warning(
            "the machine is shutting down: terminating %d pods within %.0f s", len(group.pods), group.seconds
        )
        for pod in group.pods:
            pod.terminate(termination_reason(pod.pod, group.seconds))
        for _ in range(int((group.seconds + CLEANUP_SECONDS) / POLL_SECONDS)):
            if not any(pod.active for pod in group.pods):
                break
            await asyncio.sleep(POLL_SECONDS)


async def suspend_pods(workers: Sequence[PodWorker], *, grace: float) -> None:
    """Stop all containers within about `grace` seconds, so that they restart after the boot.

    If there are critical pods, the last third of `grace` is reserved for them. Running pods with the restart
    policy Never or OnFailure do not restart. They are marked as failed.
    """
    critical = grace / 3 if any(worker.active and is_critical(worker.pod) for worker in workers) else 0.0
    for group in shutdown_groups(workers, grace=grace, critical=critical):
        log.info(
            "the machine is shutting down: stopping %d pods within %.0f s", len(group.pods), group.seconds
        )
        for worker in group.pods:
            if worker.pod.spec.restart_policy in {"Never", "OnFailure"} and worker.running:
                # A Job's container may exit with 0 on SIGTERM even though its work is unfinished.
                worker.terminate(termination_reason(worker.pod, group.seconds))
            else:
                worker.suspend(group.seconds)
        for _ in range(int((group.seconds + CLEANUP_SECONDS) / POLL_SECONDS)):
            await asyncio.sleep(POLL_SECONDS)
            if not any(
                worker.running or (worker.active and worker.state.termination) for worker in group.pods
            ):
                break


def termination_reason(pod: core_v1.Pod, seconds: float) -> TerminationReason:
    """Return the shutdown TerminationReason for a pod, with its grace period capped at `seconds`."""
    return TerminationReason(
        reason=TERMINATED, message=MESSAGE, grace=min(grace_of(pod), seconds), disrupted=True
    )


async def is_machine_shutting_down(
    run_dir: Path, *, command: Sequence[str] = ("systemctl", "is-system-running")
) -> bool:
    """Return whether the whole machine is shutting down, and not only the agent."""
    if await asyncio.to_thread((run_dir / MARKER).exists):
        return True
    try:
        async with time_limit(SYSTEMD_TIMEOUT_SECONDS):
            result = await run_program(*command)
    except (OSError, TimeoutError):
        return False
    return result.stdout.strip() == b"stopping"
