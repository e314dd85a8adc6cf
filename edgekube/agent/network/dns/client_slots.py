"""Limit the number of DNS server tasks so that one client cannot starve the others."""

import asyncio
from functools import partial

from edgekube.lib.tasks import TaskGroup


class ClientSlots:
    """A pool of `limit` slots for DNS query tasks, which is shared fairly between DNS clients.

    When the pool is full, a client takes the oldest slot of the client that has the most tasks.
    """

    def __init__(self, limit: int) -> None:
        self._free = limit
        self._tasks: dict[str, dict[asyncio.Task[None], None]] = {}

    def make_room(self, client: str, group: TaskGroup) -> bool:
        """Return whether the DNS client with this IP address may start another query task.

        If all task slots are taken and another client has more tasks, the oldest task of the busiest client
        is canceled to free a slot. `group` is the task group that runs the tasks.
        """
        if self._free:
            return True
        busiest_client, tasks = max(self._tasks.items(), key=lambda item: len(item[1]))
        if len(tasks) <= len(self._tasks.get(client, ())):
            return False
        oldest = next(iter(tasks))
        group.cancel(oldest)
        self._forget(busiest_client, oldest)
        return True

    def add(self, client: str, task: asyncio.Task[None]) -> None:
        """Count a query task against a DNS client's share of the task slots until it finishes."""
        self._free -= 1
        self._tasks.setdefault(client, {})[task] = None
        task.add_done_callback(partial(self._forget, client))

    def _forget(self, client: str, task: asyncio.Task[None]) -> None:
        if task in (tasks := self._tasks.get(client, {})):
            del tasks[task]
            self._free += 1
            if not tasks:
                del self._tasks[client]
