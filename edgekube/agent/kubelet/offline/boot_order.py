"""Starts a node's pods in order of priority after a reboot.

The pods that the reboot interrupted wait until Service networking is set up. Those with the highest priority
then start first. At shutdown, pods stop in the opposite order.
"""

import asyncio
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise

from edgekube.agent.kubelet.common.container_labels import BOOT_ID
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.lib.aio import Loop
from edgekube.lib.tasks import time_limit, time_limit_at

HOLDER = "boot"
GROUP_SECONDS = 30.0
"""The longest time that pods wait for those of the next higher priority to become ready."""
TOTAL_SECONDS = 90.0
"""The longest time that any pod waits in total."""
APPS_SECONDS = 300.0
"""The longest time that background work waits for all pods to become ready."""
POLL_SECONDS = 0.2


def start_in_order(
    workers: Iterable[PodWorker], containers: ContainerCache, *, boot_id: str, services: asyncio.Event | None
) -> Loop:
    """Suspend the pods that a reboot interrupted, and return a function that resumes them in order.

    Call this function before the pod workers run.

    Args:
        workers: The workers of all pods on the node.
        containers: The existing containers. Their labels show in which boot they were created.
        boot_id: The ID of the current boot.
        services: Set when Services are ready to use. None means that pods do not wait for Services.
    """
    groups: dict[int, list[PodWorker]] = {}
    for worker in workers:
        boots = {info.labels.get(BOOT_ID) for info in containers.of_pod(worker.pod.metadata.uid)}
        if boots and boot_id not in boots and not worker.running:
            groups.setdefault(worker.pod.spec.priority or 0, []).append(worker)
    ordered = [groups[priority] for priority in sorted(groups, reverse=True)]
    for group in ordered if services else ordered[1:]:
        for worker in group:
            worker.suspend(GROUP_SECONDS, holder=HOLDER)
    return partial(_resume, ordered, services)


async def _resume(groups: Sequence[Sequence[PodWorker]], services: asyncio.Event | None) -> None:
    """Resume pods in groups of equal priority, each group when the previous group is ready."""
    now = asyncio.get_running_loop().time
    deadline = now() + TOTAL_SECONDS
    for previous, group in pairwise([(), *groups]):
        with suppress(TimeoutError):
            async with time_limit_at(min(deadline, now() + GROUP_SECONDS)):
                if services is not None and not previous:
                    await services.wait()
                while any(map(_is_starting, previous)):  # noqa: ASYNC110 - runs only during a boot
                    await asyncio.sleep(POLL_SECONDS)
        for worker in group:
            worker.resume(HOLDER)


async def wait_for_apps(workers: Collection[PodWorker], loaded: Iterable[asyncio.Event]) -> None:
    """Wait until each pod is ready or has finished, for at most APPS_SECONDS.

    Args:
        workers: A live view of the workers of all pods on the node.
        loaded: The events that are all set once each pod has a worker.
    """

    def is_pending(worker: PodWorker) -> bool:
        return HOLDER in worker.suspensions or _is_starting(worker)

    with suppress(TimeoutError):
        async with time_limit(APPS_SECONDS):
            for event in loaded:
                await event.wait()
            while any(map(is_pending, workers)):  # noqa: ASYNC110 - runs only during a start
                await asyncio.sleep(POLL_SECONDS)


def _is_starting(worker: PodWorker) -> bool:
    return worker.active and not worker.suspensions and not (worker.running and worker.ready)
