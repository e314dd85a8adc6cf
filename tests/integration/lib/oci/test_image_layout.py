"""Tests the conversion of an archive that the real podman has saved."""

import gzip

import pytest

from tests.support.image_layouts import LAYERS, build, layers_of
from tests.support.layered_images import write_image

__all__ = ["build"]


@pytest.mark.root
@pytest.mark.parametrize("archive_format", ["docker-archive", "oci-archive"])
def test_archive_from_podman_is_converted(machine, tmp_path, build, archive_format):
    write_image(tmp_path / "a.tar", "localhost/myapp:1", LAYERS)
    machine.podman("load", "--input", str(tmp_path / "a.tar"))
    machine.podman("save", "--format", archive_format, "--output", str(tmp_path / "b.tar"), "myapp:1")
    assert list(map(gzip.decompress, layers_of(build(tmp_path / "b.tar")))) == list(LAYERS.values())
