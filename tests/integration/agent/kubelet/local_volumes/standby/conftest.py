"""Fixtures for the tests of standby copies."""

import pytest

from tests.support.kubelet.disk_images import real_images
from tests.support.kubelet.standby import Pair


@pytest.fixture
def kind():
    return "directory"


@pytest.fixture
async def stopped_pair(tmp_path, simulated_disk, kind):
    """Provide two nodes whose standby has a disk of 256 MiB, and is not running."""
    with real_images(tmp_path / "mounts") as images:
        pair = Pair(tmp_path, simulated_disk.folder, images=images if kind == "image" else None)
        (pair.data / "file").write_text("one")
        yield pair


@pytest.fixture
async def pair(stopped_pair):
    async with stopped_pair.receiving():
        yield stopped_pair
