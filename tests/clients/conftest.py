"""A served API server, with and without controllers, and the clients people bring."""

import asyncio
import gc
import warnings

import pytest

from clients.cluster import controlled, serving
from clients.helm_program import helm

__all__ = ["helm"]


@pytest.fixture(autouse=True)
def _others_leftovers():
    """Other people's clients leave some of their sockets to the collector: that fails no test of ours."""
    yield
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        gc.collect()


@pytest.fixture
async def cluster(schemas, tmp_path, summaries):
    """The API over HTTPS, without controllers."""
    async with serving(schemas, tmp_path, summaries=summaries.get) as found:
        yield found


@pytest.fixture
async def world(cluster):
    """The same with every controller, the scheduler and one pretended node."""
    async with controlled(cluster) as found:
        yield found


@pytest.fixture
def in_thread(cluster):
    """Call something that blocks, while this loop goes on serving."""

    async def call(function, *arguments):
        async with asyncio.timeout(50):
            return await asyncio.to_thread(function, *arguments)

    return call
