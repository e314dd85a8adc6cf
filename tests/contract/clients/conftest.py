"""Fixtures that provide a running API server, with or without controllers, and third-party clients."""

import asyncio

import pytest

from tests.support.client_fixtures import _ignore_leaked_client_sockets, cluster, controlled_cluster
from tests.support.helm import helm

__all__ = ["_ignore_leaked_client_sockets", "cluster", "controlled_cluster", "helm"]


@pytest.fixture
def in_thread(cluster):
    """Provide a function that runs a blocking call in a thread while the event loop serves requests."""

    async def call(function, *arguments):
        async with asyncio.timeout(50):
            return await asyncio.to_thread(function, *arguments)

    return call
