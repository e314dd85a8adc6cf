"""Tests the import of archives with the real zstd."""

import subprocess

import pytest

from edgekube.host.runtime.image_archive import write_archive
from tests.support.kubelet.imported_images import image_id_of, put

__all__ = ["put"]

pytestmark = pytest.mark.looptime


async def test_zstd_archive_is_loaded_once_zstd_is_installed(harness, put, tmp_path, monkeypatch, caplog):
    folder = harness.config().images_dir
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "list.txt").write_text("nginx")
    image_id = write_archive(tmp_path / "app.tar", "app:1")
    subprocess.run(["zstd", "-q", tmp_path / "app.tar", "-o", folder / "k3s.TAR.ZST"], check=True)
    harness.start()
    imported = harness.assembly._images.imported
    with monkeypatch.context() as patch:
        patch.setenv("PATH", "/nonexistent")
        await imported.scan()
        assert [each.command for each in imported._problems.current] == ["sudo apt-get install -y zstd"]
    assert await image_id_of(harness, put("app:1")) == image_id
    assert not imported._problems.current
    assert caplog.text.count("list.txt is ignored") == 1
