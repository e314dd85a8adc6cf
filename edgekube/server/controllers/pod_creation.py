"""Creates pods in growing batches and limits how many are created at once.

Any user can set `replicas`, `parallelism` or `completions` as high as 2,147,483,647. Limiting pod creation
keeps one workload from using up the control plane's memory and CPU time.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from edgekube.api.errors import AlreadyExists, Conflict, StatusError, is_namespace_terminating
from edgekube.api.resource import Object, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import Lister
from edgekube.lib.tasks import TaskGroup
from edgekube.server.controllers.pods import is_active

T = TypeVar("T")

BURST = 500
"""The maximum number of pods that one reconcile creates or deletes (`burstReplicas` in Kubernetes).

It is also the maximum number of unscheduled pods per workload.
"""


def creatable_pod_count(missing: int, pods: Iterable[core_v1.Pod]) -> int:
    """Return how many of a workload's `missing` pods can be created now, given its existing `pods`."""
    unscheduled = sum(is_active(pod) for pod in pods if not pod.spec.node_name) if missing > 0 else 0
    return max(0, min(missing, BURST - unscheduled))


async def create_in_batches(
    items: Sequence[T],
    create: Callable[[T], Coroutine[Any, Any, None]],
    *,
    owner: Object,
    owners: Lister[Object],
) -> None:
    """Create objects in concurrent batches of 1, 2, 4, 8 and so on (`slowStartBatch` in Kubernetes).

    A template that the API server rejects therefore costs only one request. Creation stops early if the owner
    is deleted, because nodes would start the remaining pods only to stop them again.

    Args:
        items: One item for each object to create.
        create: Creates the object for one item.
        owner: The workload that the objects belong to.
        owners: The cache that is checked before each batch to see whether the owner still exists.

    Raises:
        ExceptionGroup: `create` raised an exception for at least one item of a batch.
    """
    start = 0
    size = 1
    while start < len(items) and _is_alive(owner, owners):
        async with TaskGroup() as group:
            for item in items[start : start + size]:
                group.create_task(create(item))
        start = start + size
        size = size * 2


def _is_alive(owner: Object, owners: Lister[Object]) -> bool:
    current = owners.get(key_of(owner))
    return (
        current is not None
        and current.metadata.uid == owner.metadata.uid
        and not current.metadata.deletion_timestamp
    )


@asynccontextmanager
async def reporting_refusal(report: Callable[[StatusError], Awaitable[None]]) -> AsyncIterator[None]:
    """Call `report` if the API server rejects a request in the block, and re-raise the error.

    A quota or a webhook can reject an object that a workload creates. `AlreadyExists`, `Conflict` and the
    deletion of the namespace are re-raised without being reported.
    """
    try:
        yield
    except (AlreadyExists, Conflict):
        raise
    except StatusError as error:
        if not is_namespace_terminating(error):
            await report(error)
        raise
