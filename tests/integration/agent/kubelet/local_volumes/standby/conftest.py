"""Fixtures for the tests of standby copies."""

import pytest

from tests.support.kubelet.standby import Pair


@pytest.fixture
async def stopped_pair(tmp_path, simulated_disk):
    """Return two nodes whose standby has a disk of 256 MiB, and is not running."""
    pair = Pair(tmp_path, simulated_disk.folder)
    (pair.data / "file").write_text("one")
    return pair


@pytest.fixture
async def pair(stopped_pair):
    async with stopped_pair.receiving():
        yield stopped_pair
