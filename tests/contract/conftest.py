"""A node in a network namespace."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.network.node_namespace import FOUR, SIX, Node, node_in


@pytest.fixture
async def node(namespace: Path, tmp_path: Path) -> AsyncIterator[Node]:
    async with node_in(namespace, tmp_path) as made:
        yield made


@pytest.fixture(params=[FOUR, SIX], ids=["ip", "ip6"])
async def each_node(request, namespace: Path, tmp_path: Path) -> AsyncIterator[Node]:
    """The node, with what a test says in IPv4 done in either family."""
    async with node_in(namespace, tmp_path, request.param) as made:
        yield made
