"""A served API server, with and without controllers, and the clients people bring."""

import asyncio

import pytest

from tests.support.client_fixtures import _others_leftovers, cluster, world
from tests.support.helm import helm

__all__ = ["_others_leftovers", "cluster", "helm", "world"]


@pytest.fixture
def in_thread(cluster):
    """Call something that blocks, while this loop goes on serving."""

    async def call(function, *arguments):
        async with asyncio.timeout(50):
            return await asyncio.to_thread(function, *arguments)

    return call
