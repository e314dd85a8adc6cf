"""Tests what the cleanup before a pull removes."""

from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from edgekube.host.runtime.base import ImageNotFound
from edgekube.host.runtime.podman.images.inventory import ImageInventory
from edgekube.host.runtime.podman.images.manager import PodmanImages
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.images.pull import ImagePuller


@pytest.mark.attack("user", "deletes the partial downloads of other namespaces with failed pulls")
async def test_cleanup_of_failed_pulls_keeps_the_downloads_that_other_pulls_resume(tmp_path, monkeypatch):
    monkeypatch.setattr(f"{PodmanImages.__module__}.needs_cleanup", lambda _paths: True)
    monkeypatch.setattr(ImagePuller, "pull", AsyncMock())
    staged = {"Names": ["127.0.0.1:1/edgekube-pull:a"]}
    monkeypatch.setattr(ImageInventory, "items", AsyncMock(return_value=[staged]))
    podman = AsyncMock(call=AsyncMock(side_effect=ImageNotFound("app")))
    keeper = MagicMock(remove_unused_layers=AsyncMock())
    images = PodmanImages(podman, Mock(), pulls=PullOptions(downloads=tmp_path), keeper=keeper)
    download = tmp_path / "owner-digest"
    download.write_bytes(b"half of a layer")

    await images.pull("example.org/app:1")
    assert podman.request.await_args.args[0].method == "DELETE"
    keeper.remove_unused_layers.assert_awaited_once()
    assert download.exists()

    await images.remove_partial_downloads()
    assert not download.exists()
