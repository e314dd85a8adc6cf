"""A limit on the DNS server's tasks that no client can use up for the others."""

import asyncio
from functools import partial


class ClientSlots:
    """At most `limit` tasks; when all are taken, a client displaces the oldest task of whoever has more than it."""

    def __init__(self, limit: int) -> None:
        self._free = limit
        self._tasks: dict[str, dict[asyncio.Task[None], None]] = {}

    def make_room(self, client: str) -> bool:
        """Tell whether the client of that address may have another task."""
        if self._free:
            return True
        greedy, tasks = max(self._tasks.items(), key=lambda item: len(item[1]))
        if len(tasks) <= len(self._tasks.get(client, ())):
            return False
        oldest = next(iter(tasks))
        oldest.cancel()
        self._forget(greedy, oldest)
        return True

    def add(self, client: str, task: asyncio.Task[None]) -> None:
        """Count a task until it ends."""
        self._free -= 1
        self._tasks.setdefault(client, {})[task] = None
        task.add_done_callback(partial(self._forget, client))

    def _forget(self, client: str, task: asyncio.Task[None]) -> None:
        if task in (tasks := self._tasks.get(client, {})):
            del tasks[task]
            self._free += 1
            if not tasks:
                del self._tasks[client]
