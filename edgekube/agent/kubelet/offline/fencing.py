"""Stops pods with `edgekube.io/when-offline: stop` when their lease expires.

A lease is a time-limited permission to run, which the agent renews with the server. Stopping the pods is
called self-fencing. The agent stops them gracefully. As a fallback, the separate `fence_guard` process kills
them, even if the agent has failed. Both use deadlines on the monotonic clock, which are stored in files that
disappear at a reboot.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.pod_spec import grace_of
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.pod.state import TerminationReason
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.api.edge.offline_pods import lease_seconds
from edgekube.api.edge.offline_policy import STOP, WHEN_OFFLINE
from edgekube.api.edge.pod_readiness import LEASE_EXPIRED
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.lib.aio import wait_for_event
from edgekube.lib.filesystem.files import write_unsynced
from edgekube.lib.process.restarts import ProgramSupervisor
from edgekube.lib.supervisor import Component, supervise
from edgekube.protocol.base import Disconnected

HOLDER = "fence"
WATCHDOG_SECONDS = 20.0
"""The time at the end of a lease that is reserved for the watchdogs.

At most a quarter of the lease is reserved.
"""
RETRY_SECONDS = 2.0
LEASE_EXPIRED_MESSAGE = (
    "The server has not renewed the lease of the pod. The pod must stop because it is marked "
    f"{WHEN_OFFLINE}: {STOP}"
)


class FenceDependencies(NamedTuple):
    """The callbacks that are needed to stop pods when their lease expires.

    A lease is the server's time-limited permission for a pod to run.
    """

    renew: Callable[[], Awaitable[Collection[str]]]
    """Renews the leases and returns the UIDs of the pods that may run. It raises Disconnected on failure."""
    start_guard: Callable[[Path], Awaitable[None]]
    """Ensures that a guard process watches the folder. It raises OSError on failure."""


class PodFence:
    """Stops the pods that must not run on an offline node when their lease expires.

    A lease is the server's time-limited permission for a pod to run, and this class also renews it. The
    deadline of each pod is stored as a file in `folder`.
    """

    def __init__(
        self,
        dependencies: FenceDependencies,
        *,
        folder: Path,
        containers: ContainerCache,
        events: EventRecorder,
        errors: ObjectErrors,
    ) -> None:
        self._dependencies = dependencies
        self._folder = folder
        self._containers = containers
        self._events = events
        self._errors = errors
        self._deadlines: dict[PodWorker, float] = {}
        """The monotonic time at which the guard kills each pod."""
        self._guard = ProgramSupervisor("fence_guard")
        self._added = asyncio.Event()
        self._renewed = asyncio.Event()
        self._now = asyncio.get_running_loop().time

    def add(self, worker: PodWorker) -> None:
        """Start enforcing a pod's lease, which is the server's time-limited permission to run.

        The pod stops if the server does not renew the lease. A lease that the previous agent process stored
        is restored. Call this method before the pod's worker runs.
        """
        try:
            self._deadlines[worker] = float(self._file(worker).read_text())
        except (OSError, ValueError):
            # The lease file is missing or damaged. A running pod gets time to renew its lease.
            self._deadlines[worker] = _deadline(worker, self._now()) if worker.running else -math.inf
        self._enforce(worker)
        self._added.set()
        self._renewed.set()

    async def run(self) -> None:
        """Renew this node's pod leases and stop pods whose lease expires, until canceled.

        A lease is the server's time-limited permission for a pod to keep running.
        """
        await supervise(Component("renew", self._keep_renewing), Component("enforce", self._keep_enforcing))

    async def _keep_renewing(self) -> None:
        while True:
            self._added.clear()
            periods = {}
            for worker in self._deadlines:
                with self._errors.isolate(worker.pod, component="fencing"):
                    if worker.active and not worker.pod.metadata.deletion_timestamp:
                        periods[worker] = lease_seconds(worker.pod) / 4
            is_renewed = not periods or await self._renew(list(periods))
            await _wait(self._added, periods.values() if is_renewed else [RETRY_SECONDS])

    async def _renew(self, workers: list[PodWorker]) -> bool:
        requested_at = self._now()
        try:
            uids = await self._dependencies.renew()
            granted = {
                each: _deadline(each, requested_at) for each in workers if each.pod.metadata.uid in uids
            }
            for worker, deadline in granted.items():
                write_unsynced(self._file(worker), str(deadline).encode())
            if granted:
                await self._dependencies.start_guard(self._folder)
                self._guard.mark_working()
        except Disconnected:
            return False
        except OSError as error:
            self._guard.mark_failed(error)
            for worker in workers:
                self._events.pod_event(
                    worker.pod, "FailedFencing", f"Cannot set up fencing for the pod: {error}", warning=True
                )
            return False
        self._deadlines |= granted
        self._renewed.set()
        return len(granted) == len(workers)

    async def _keep_enforcing(self) -> None:
        while True:
            self._renewed.clear()
            # If a check fails, it is repeated, and the guard still kills the pod at its deadline.
            timeouts = dict.fromkeys(self._deadlines, RETRY_SECONDS)
            for worker in timeouts:
                with self._errors.isolate(worker.pod, component="fencing"):
                    timeouts[worker] = self._enforce(worker)
            await _wait(self._renewed, timeouts.values())

    def _enforce(self, worker: PodWorker) -> float:
        """Suspend a pod whose lease has expired, or resume it if its lease is valid.

        A lease is the server's time-limited permission for the pod to run.

        Returns:
            The seconds until the next check.
        """
        pod = worker.pod
        quarter = lease_seconds(worker.pod) / 4
        grace = min(grace_of(pod), quarter)
        remaining = self._deadlines[worker] - grace - self._now()
        if worker.finished or worker.state.final:
            del self._deadlines[worker]
            self._file(worker).unlink(missing_ok=True)
        elif remaining > 0:
            worker.resume(HOLDER)
            return max(remaining, 0.01)
        elif HOLDER not in worker.suspensions:
            if self._containers.of_pod(pod.metadata.uid):
                self._events.pod_event(pod, "NodeOffline", LEASE_EXPIRED_MESSAGE, warning=True)
            if worker.running and pod.spec.restart_policy in {"Never", "OnFailure"}:
                # Mark the pod as failed, because a program that exits with 0 on SIGTERM has not finished its
                # work.
                worker.terminate(
                    TerminationReason(
                        reason="NodeOffline", message=LEASE_EXPIRED_MESSAGE, grace=grace, disrupted=True
                    )
                )
            worker.suspend(grace, holder=HOLDER, reason=LEASE_EXPIRED)
        return quarter

    def _file(self, worker: PodWorker) -> Path:
        return self._folder / worker.pod.metadata.uid


def _deadline(worker: PodWorker, requested_at: float) -> float:
    seconds = lease_seconds(worker.pod)
    return requested_at + seconds - min(WATCHDOG_SECONDS, seconds / 4)


async def _wait(event: asyncio.Event, timeouts: Iterable[float]) -> None:
    await wait_for_event(event, min(timeouts, default=None))
