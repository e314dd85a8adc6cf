"""Start order after a boot: Services, then pods of a higher priority, which are the last to stop at a shutdown."""

import asyncio
from collections.abc import Coroutine, Iterable, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Any

from edgekube.node.common.container_labels import BOOT_ID
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.pod.worker import PodWorker

HOLDER = "boot"
GROUP_SECONDS = 30.0
TOTAL_SECONDS = 90.0
"""How long pods wait for those of one higher priority to be ready, and for all."""
POLL_SECONDS = 0.2


def start_in_order(
    workers: Iterable[PodWorker], containers: ContainerCache, *, boot_id: str, services: asyncio.Event | None
) -> Coroutine[Any, Any, None]:
    """Suspend the pods that a boot interrupted, before their workers run; return what resumes them."""
    groups: dict[int, list[PodWorker]] = {}
    for worker in workers:
        boots = {info.labels.get(BOOT_ID) for info in containers.of_pod(worker.pod.metadata.uid)}
        if boots and boot_id not in boots and not worker.running:
            groups.setdefault(worker.pod.spec.priority or 0, []).append(worker)
    ordered = [groups[priority] for priority in sorted(groups, reverse=True)]
    for group in ordered if services else ordered[1:]:
        for worker in group:
            worker.suspend(GROUP_SECONDS, holder=HOLDER)
    return _resume(ordered, services)


async def _resume(groups: Sequence[Sequence[PodWorker]], services: asyncio.Event | None) -> None:
    """Resume each group when the one before it is ready."""
    now = asyncio.get_running_loop().time
    deadline = now() + TOTAL_SECONDS
    for before, group in pairwise([(), *groups]):
        with suppress(TimeoutError):
            async with asyncio.timeout_at(min(deadline, now() + GROUP_SECONDS)):
                if services is not None and not before:
                    await services.wait()
                while any(map(_is_starting, before)):  # noqa: ASYNC110 - only at a boot
                    await asyncio.sleep(POLL_SECONDS)
        for worker in group:
            worker.resume(HOLDER)


def _is_starting(worker: PodWorker) -> bool:
    return worker.active and not worker.holds and not (worker.running and worker.ready)
