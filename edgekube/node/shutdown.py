"""
The machine is being shut down: end the pods in order, the critical ones last (KEP-2000).

Only a shutdown of the machine ends pods; an agent that is merely stopped leaves them running. Which
of the two a SIGTERM means, systemd knows: while shutdown.target is about to be reached,
`systemctl is-system-running` says "stopping" (systemctl(1)), for reboot, poweroff, halt and kexec
alike. Other init systems say it by a file, `shutdown` in the agent's run directory. The agent's
service needs no inhibitor lock, but time to end: TimeoutStopSec= beyond the grace period, and an
order After=network.target, so that it is stopped while the network is there to report.

The kubelet fails every pod, and leaves it to controllers to make new ones. A board may boot without its
server, so by default pods are suspended instead: their containers stop in the same order, and start again.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Generic, TypeVar

from edgekube.api.edge.node_conditions import SHUTTING_DOWN
from edgekube.api.types import core_v1
from edgekube.lib.process.programs import run_program
from edgekube.node.common.pod_priority import is_critical
from edgekube.node.common.pod_spec import grace_of
from edgekube.node.eviction.manager import EvictablePod
from edgekube.node.pod.state import TerminationReason
from edgekube.node.pod.worker import PodWorker

log = logging.getLogger(__name__)

TERMINATED = "Terminated"
MESSAGE = "Pod was terminated in response to imminent node shutdown."
REFUSED = TerminationReason(
    reason="NodeShutdown", message="Pod was rejected: Pod was rejected as the node is shutting down."
)
READY = SHUTTING_DOWN
"""What the Ready condition says meanwhile."""
MARKER = "shutdown"
ASK = 2.0
"""Seconds systemd has to answer."""
POLL = 0.1
SLACK = 3.0
"""Seconds beyond their grace that containers may take to be cleared away."""
Pod = TypeVar("Pod", bound=EvictablePod)


@dataclass(frozen=True, slots=True)
class ShutdownGroup(Generic[Pod]):
    """Pods that are terminated together, and the seconds they have."""

    pods: tuple[Pod, ...]
    seconds: float


def shutdown_groups(pods: Iterable[Pod], *, grace: float, critical: float) -> tuple[ShutdownGroup[Pod], ...]:
    """Return the groups in order: critical pods get `critical` seconds at the end, others the rest of `grace`."""
    active = [pod for pod in pods if pod.active]
    groups = (
        ShutdownGroup(tuple(pod for pod in active if not is_critical(pod.pod)), max(grace - critical, 0.0)),
        ShutdownGroup(tuple(pod for pod in active if is_critical(pod.pod)), critical),
    )
    return tuple(wave for wave in groups if wave.pods)


async def wait_for_workers(made: asyncio.Event, *, grace: float) -> float:
    """Wait until an agent that is still starting has found its pods, for half of `grace` at most; return the seconds left."""
    if made.is_set():
        return grace
    now = asyncio.get_running_loop().time
    deadline = now() + grace
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(grace / 2):
            await made.wait()
    return max(deadline - now(), 0.0)


async def shut_down_pods(pods: Sequence[EvictablePod], *, grace: float, critical: float) -> None:
    """Terminate all pods; returns when they have terminated, at the latest some seconds after `grace`."""
    for wave in shutdown_groups(pods, grace=grace, critical=critical):
        log.warning(
            "the machine is shutting down: terminating %d pods within %.0f s", len(wave.pods), wave.seconds
        )
        for pod in wave.pods:
            pod.terminate(termination_reason(pod.pod, wave.seconds))
        for _ in range(int((wave.seconds + SLACK) / POLL)):
            if not any(pod.active for pod in wave.pods):
                break
            await asyncio.sleep(POLL)


async def suspend_pods(workers: Sequence[PodWorker], *, grace: float) -> None:
    """Stop all containers within about `grace` seconds, of which the last third is for critical pods, if there are any."""
    critical = grace / 3 if any(worker.active and is_critical(worker.pod) for worker in workers) else 0.0
    for wave in shutdown_groups(workers, grace=grace, critical=critical):
        log.info("the machine is shutting down: stopping %d pods within %.0f s", len(wave.pods), wave.seconds)
        for worker in wave.pods:
            if worker.pod.spec.restart_policy in {"Never", "OnFailure"} and worker.running:
                # A Job's program that exits with 0 on SIGTERM has not done its work.
                worker.terminate(termination_reason(worker.pod, wave.seconds))
            else:
                worker.suspend(wave.seconds)
        for _ in range(int((wave.seconds + SLACK) / POLL)):
            await asyncio.sleep(POLL)
            if not any(
                worker.running or (worker.active and worker.memory.termination) for worker in wave.pods
            ):
                break


def termination_reason(pod: core_v1.Pod, seconds: float) -> TerminationReason:
    """Return the termination of a pod, with its own grace period but no more than `seconds`."""
    return TerminationReason(
        reason=TERMINATED, message=MESSAGE, grace=min(grace_of(pod), seconds), disrupted=True
    )


async def is_machine_shutting_down(
    run_dir: Path, *, command: Sequence[str] = ("systemctl", "is-system-running")
) -> bool:
    """Tell whether the machine is shutting down, rather than just the agent stopping."""
    if await asyncio.to_thread((run_dir / MARKER).exists):
        return True
    try:
        async with asyncio.timeout(ASK):
            result = await run_program(*command)
    except (OSError, TimeoutError):
        return False
    return result.stdout.strip() == b"stopping"
