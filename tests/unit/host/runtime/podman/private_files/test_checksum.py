"""Test the checksum of an unpacked image layer."""

import os
import shutil
import threading
import tracemalloc

import pytest

from edgekube.host.runtime.podman.private_files.checksum import layer_checksum


@pytest.fixture
def layer(tmp_path):
    folder = tmp_path / "layer"
    (folder / "bin").mkdir(parents=True)
    (folder / "bin/app").write_bytes(b"program")
    (folder / "bin/same").hardlink_to(folder / "bin/app")
    (folder / "empty").touch()
    (folder / "outside").symlink_to("/etc")
    os.mkfifo(folder / "pipe")
    return folder


CHANGES = {
    "content": lambda folder: (folder / "bin/app").write_bytes(b"prograM"),
    "permissions": lambda folder: (folder / "bin/app").chmod(0o700),
    "missing empty file": lambda folder: (folder / "empty").unlink(),
    "directory name": lambda folder: (folder / "bin").rename(folder / "bim"),
    "link target": lambda folder: ((folder / "outside").unlink(), (folder / "outside").symlink_to("/etd")),
}


@pytest.mark.parametrize("change", CHANGES)
def test_layer_checksum_detects_a_change(layer, change):
    before = layer_checksum(layer)
    CHANGES[change](layer)
    assert layer_checksum(layer) != before


def test_copy_of_a_layer_has_the_same_checksum(layer, tmp_path):
    (layer / "pipe").unlink()
    copy = shutil.copytree(layer, tmp_path / "copy", symlinks=True, copy_function=shutil.copy)
    assert layer_checksum(copy) == layer_checksum(layer)


def test_layer_checksum_can_be_canceled(layer):
    stop = threading.Event()
    assert layer_checksum(layer, stop)
    stop.set()
    with pytest.raises(InterruptedError):
        layer_checksum(layer, stop)


def test_layer_checksum_needs_little_memory_for_many_directories_with_long_paths(tmp_path):
    parent = tmp_path.joinpath(*["d" * 250] * 14)
    parent.mkdir(parents=True)
    for number in range(1000):
        (parent / str(number)).mkdir()
    tracemalloc.start()
    try:
        layer_checksum(tmp_path)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
