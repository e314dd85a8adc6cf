"""Lets synchronous message handlers start tasks in the hub's task group."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class BackgroundTasks:
    """Holds the hub's task group for components that are constructed before the hub runs."""

    def __init__(self) -> None:
        self.group: asyncio.TaskGroup | None = None
        """The group while it accepts new tasks, and otherwise None."""

    @asynccontextmanager
    async def open(self) -> AsyncIterator[asyncio.TaskGroup]:
        """Create the group, and accept new tasks until the body of the `async with` statement exits."""
        async with asyncio.TaskGroup() as group:
            self.group = group
            try:
                yield group
            finally:
                self.group = None
