"""Background tasks for async tests."""

import asyncio
from contextlib import asynccontextmanager


@asynccontextmanager
async def running(*coroutines):
    """Run the coroutines as tasks, and cancel them when the block ends. Their errors are ignored."""
    tasks = [asyncio.create_task(c) for c in coroutines]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
