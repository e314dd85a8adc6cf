"""
Self-fencing of pods with `edgekube.io/when-cut-off: stop`: they run only while the server renews their lease.

The agent stops them in good order. Behind it stands `fence_guard`, a process that outlives it and kills them; both
go by the monotonic clock, and by deadlines in files that a boot takes away.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from edgekube.api.edge.offline_pods import lease_seconds
from edgekube.api.edge.offline_policy import STOP, WHEN_CUT_OFF
from edgekube.lib.aio import race
from edgekube.lib.filesystem.files import write_unsynced
from edgekube.node.common.event_recorder import EventRecorder
from edgekube.node.common.pod_spec import grace_of
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.pod.state import TerminationReason
from edgekube.node.pod.worker import PodWorker
from edgekube.transport.base import Disconnected

HOLDER = "fence"
WATCHDOG_SECONDS = 20.0
"""The end of a lease, a quarter at most, is kept for the watchdogs."""
RETRY_SECONDS = 2.0
MESSAGE = f"The server does not confirm the pod, which has {WHEN_CUT_OFF}: {STOP}"


class FencePorts(NamedTuple):
    """What fencing needs from outside the kubelet."""

    renew: Callable[[], Awaitable[Collection[str]]]
    """Returns the uids of the pods that may run; raises Disconnected."""
    start_guard: Callable[[Path], Awaitable[None]]
    """Makes sure that a guard watches the folder; raises OSError."""


class PodFence:
    """Renews leases, and suspends the pods that have none. The deadline files are in `folder`."""

    def __init__(
        self, ports: FencePorts, *, folder: Path, containers: ContainerCache, events: EventRecorder
    ) -> None:
        self._ports = ports
        self._folder = folder
        self._containers = containers
        self._events = events
        self._deadlines: dict[PodWorker, float] = {}
        """When the guard kills each."""
        self._added = asyncio.Event()
        self._renewed = asyncio.Event()
        self._now = asyncio.get_running_loop().time

    def add(self, worker: PodWorker) -> None:
        """Take up a pod before its worker runs, with the lease that the agent before had."""
        try:
            self._deadlines[worker] = float(self._file(worker).read_text())
        except (OSError, ValueError):
            # The lease file is missing or damaged. A running pod gets time to renew its lease.
            self._deadlines[worker] = _deadline(worker, self._now()) if worker.running else -math.inf
        self._enforce(worker)
        self._added.set()
        self._renewed.set()

    async def run(self) -> None:
        """Work until cancelled."""
        await race(self._keep_renewing(), self._keep_enforcing())

    async def _keep_renewing(self) -> None:
        while True:
            self._added.clear()
            workers = [
                each for each in self._deadlines if each.active and not each.pod.metadata.deletion_timestamp
            ]
            is_renewed = not workers or await self._renew(workers)
            await _wait(
                self._added,
                (lease_seconds(each.pod) / 4 if is_renewed else RETRY_SECONDS for each in workers),
            )

    async def _renew(self, workers: list[PodWorker]) -> bool:
        asked = self._now()
        try:
            uids = await self._ports.renew()
            granted = {each: _deadline(each, asked) for each in workers if each.pod.metadata.uid in uids}
            for worker, deadline in granted.items():
                write_unsynced(self._file(worker), str(deadline).encode())
            if granted:
                await self._ports.start_guard(self._folder)
        except Disconnected:
            return False
        except OSError as error:
            for worker in workers:
                self._events.pod_event(
                    worker.pod, "FailedFencing", f"Cannot guard the pod: {error}", warning=True
                )
            return False
        self._deadlines |= granted
        self._renewed.set()
        return len(granted) == len(workers)

    async def _keep_enforcing(self) -> None:
        while True:
            self._renewed.clear()
            await _wait(self._renewed, [self._enforce(worker) for worker in tuple(self._deadlines)])

    def _enforce(self, worker: PodWorker) -> float:
        """Suspend or resume a pod; return the seconds until the next look."""
        pod = worker.pod
        quarter = lease_seconds(worker.pod) / 4
        grace = min(grace_of(pod), quarter)
        left = self._deadlines[worker] - grace - self._now()
        if worker.finished or worker.memory.final:
            del self._deadlines[worker]
            self._file(worker).unlink(missing_ok=True)
        elif left > 0:
            worker.resume(HOLDER)
            return max(left, 0.01)
        elif HOLDER not in worker.holds:
            if self._containers.of_pod(pod.metadata.uid):
                self._events.pod_event(pod, "CutOff", MESSAGE, warning=True)
            if worker.running and pod.spec.restart_policy in {"Never", "OnFailure"}:
                # A program that exits with 0 on SIGTERM has not done its work.
                worker.terminate(
                    TerminationReason(reason="CutOff", message=MESSAGE, grace=grace, disrupted=True)
                )
            worker.suspend(grace, holder=HOLDER)
        return quarter

    def _file(self, worker: PodWorker) -> Path:
        return self._folder / worker.pod.metadata.uid


def _deadline(worker: PodWorker, asked: float) -> float:
    seconds = lease_seconds(worker.pod)
    return asked + seconds - min(WATCHDOG_SECONDS, seconds / 4)


async def _wait(event: asyncio.Event, timeouts: Iterable[float]) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(min(timeouts, default=None)):
            await event.wait()
