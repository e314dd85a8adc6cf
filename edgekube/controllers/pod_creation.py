"""
Creation of pods in bounded numbers and growing batches.

`replicas`, `parallelism` and `completions` are numbers that any user may write, up to 2,147,483,647; the memory
and time of the control plane are everybody's.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from edgekube.api.errors import AlreadyExists, Conflict, StatusError
from edgekube.api.resource import Object, key_of
from edgekube.api.types import core_v1
from edgekube.control.object_cache import Lister
from edgekube.controllers.pods import is_active

T = TypeVar("T")

BURST = 500
"""Pods created or deleted by one reconcile at most, and pods of one owner that may wait for a node (burstReplicas)."""


def creatable(missing: int, pods: Iterable[core_v1.Pod]) -> int:
    """Return how many of an owner's `missing` pods to create now; `pods` are those it has."""
    unscheduled = sum(is_active(pod) for pod in pods if not pod.spec.node_name) if missing > 0 else 0
    return max(0, min(missing, BURST - unscheduled))


async def create_in_batches(
    items: Sequence[T],
    create: Callable[[T], Coroutine[Any, Any, None]],
    *,
    owner: Object,
    owners: Lister[Object],
) -> None:
    """
    Create one, then two, four, eight … at a time (slowStartBatch): a template that the API refuses costs one request.

    Ends early when `owners` no longer has the owner alive: nodes would start the rest only to stop it.
    Raises ExceptionGroup with what `create` raised.
    """
    start = 0
    size = 1
    while start < len(items) and _is_alive(owner, owners):
        async with asyncio.TaskGroup() as group:
            for item in items[start : start + size]:
                group.create_task(create(item))
        start = start + size
        size = size * 2


def _is_alive(owner: Object, owners: Lister[Object]) -> bool:
    now = owners.get(key_of(owner))
    return now is not None and now.metadata.uid == owner.metadata.uid and not now.metadata.deletion_timestamp


@asynccontextmanager
async def reporting_refusal(report: Callable[[StatusError], Awaitable[None]]) -> AsyncIterator[None]:
    """Call `report` when the API refuses an owner's child (a quota, a webhook), then raise the error for a retry."""
    try:
        yield
    except (AlreadyExists, Conflict):
        raise
    except StatusError as error:
        await report(error)
        raise
