"""Helpers for tests that connect a hub and nodes through an in-memory broker."""

import asyncio
from contextlib import asynccontextmanager, suppress

from edgekube.transport.topics import Topics

WAIT = 20
TOPICS = Topics("c")


@asynccontextmanager
async def running(*coroutines):
    tasks = [asyncio.create_task(c) for c in coroutines]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def until(condition, what=""):
    """Wait until a condition (plain or async) holds; fails with `what`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(WAIT):
            while True:
                found = condition()
                if asyncio.iscoroutine(found):
                    found = await found
                if found:
                    return found
                await asyncio.sleep(0.005)
    raise AssertionError(f"never: {what or condition}")
