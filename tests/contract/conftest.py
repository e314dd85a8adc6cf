"""Fixtures that provide a node with real pod networking in its own network namespace."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.network.node_namespace import IPV4, IPV6, Node, node_in


@pytest.fixture
async def node(namespace: Path, tmp_path: Path) -> AsyncIterator[Node]:
    async with node_in(namespace, tmp_path) as instance:
        yield instance


@pytest.fixture(params=[IPV4, IPV6], ids=["ip", "ip6"])
async def each_node(request, namespace: Path, tmp_path: Path) -> AsyncIterator[Node]:
    """Provide the node once for IPv4 and once for IPv6.

    Tests use IPv4 addresses, which the node translates for the IPv6 run.
    """
    async with node_in(namespace, tmp_path, request.param) as instance:
        yield instance
