"""Lets the synchronous handlers of node messages start background tasks in a task group."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from edgekube.lib.tasks import TaskGroup


class BackgroundTasks:
    """Holds the task group for background tasks, which exists only while the hub runs.

    Components can keep a reference to this holder before the task group is created.
    """

    def __init__(self) -> None:
        self.group: TaskGroup | None = None
        """The group while it accepts new tasks, and otherwise None."""

    @asynccontextmanager
    async def open(self) -> AsyncIterator[TaskGroup]:
        """Create the task group for background tasks.

        The group accepts new tasks until the body of the `async with` statement exits.
        """
        async with TaskGroup() as group:
            self.group = group
            try:
                yield group
            finally:
                self.group = None
