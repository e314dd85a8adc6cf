"""Test the boot of an image store that real podman has written, after damage to each of its files."""

import errno
import json
import shutil
import tempfile
import tracemalloc
from dataclasses import dataclass
from pathlib import Path

import pytest

from edgekube.host.runtime.image_archive import write_archive
from edgekube.host.runtime.podman.private_files import image_store
from edgekube.host.runtime.podman.private_files.image_store import ImageStore
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.host.runtime.podman.runtime import PodmanRuntime
from edgekube.host.runtime.podman.service import ServicePaths
from edgekube.lib.problems import Problems

pytestmark = pytest.mark.root

NAMES = {"localhost/a:1", "localhost/b:1"}
DAMAGE = {
    "emptied": lambda path: path.write_bytes(b""),
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:-1]),
    "deleted": Path.unlink,
    "flipped": lambda path: path.write_bytes(path.read_bytes()[:-1] + bytes([path.read_bytes()[-1] ^ 1])),
}


@dataclass
class Board:
    """A copy of a saved image store, which is booted without podman."""

    original: Path
    paths: ServicePaths

    def reset(self):
        shutil.rmtree(self.paths.data, ignore_errors=True)
        shutil.copytree(self.original, self.paths.data, symlinks=True)

    @property
    def store(self):
        return ImageStore(StoragePaths(self.paths.storage, self.paths.data))

    def boot(self):
        shutil.rmtree(self.paths.run, ignore_errors=True)
        return self.store.prepare()

    async def verify(self):
        problems = Problems()
        paths = self.paths
        runtime = PodmanRuntime(paths.socket, storage=paths.storage, data=paths.data, problems=problems)
        await runtime.keeper.verify_all()
        await runtime.close()
        return [repair.message for repair in problems.take_repairs()]

    def images(self):
        """Return the ID of each image in podman's index, by name."""
        entries = json.loads((self.paths.storage / "overlay-images/images.json").read_bytes())
        return {entry["names"][0]: entry["id"] for entry in entries}

    def file_of(self, name):
        """Return the only file in an image. It contains the image's name."""
        return next(path for path in self.paths.data.glob("layers/*/diff/file") if path.read_text() == name)


@pytest.fixture(scope="module")
def original(machine, tmp_path_factory):
    folder = tmp_path_factory.mktemp("images")
    for name in NAMES:
        write_archive(folder / "image.tar", name, files={"file": name.encode()})
        machine.podman("load", "-i", str(folder / "image.tar"))
    machine.service.store.save()
    ignore = shutil.ignore_patterns("conmon", "oci", ".has-mount-program", "backingFsBlockDev")
    return shutil.copytree(machine.paths.data, folder / "data", symlinks=True, ignore=ignore)


@pytest.fixture
def board(original):
    # A tmpfs makes the many syncs fast.
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        board = Board(original, ServicePaths(Path(folder, "data"), Path(folder, "run")))
        board.reset()
        yield board


def snapshot(folder):
    return {path: (path.stat().st_ino, path.read_bytes()) for path in folder.rglob("*") if path.is_file()}


async def test_boot_and_verification_of_an_intact_store_write_nothing(board):
    before = snapshot(board.paths.data)
    assert board.boot() + await board.verify() == []
    assert board.images().keys() == NAMES
    assert snapshot(board.paths.data) == before


@pytest.mark.parametrize("damage", DAMAGE)
async def test_damage_to_any_file_is_repaired_or_removes_only_the_image_that_needs_the_file(board, damage):
    files = [path.relative_to(board.original) for path in board.original.rglob("*") if path.is_file()]
    files = [file for file in files if not (board.original / file).is_symlink()]
    assert len(files) >= 12
    for file in files:
        content = (board.original / file).read_bytes()
        is_essential = file.name == "file" or (file.parts[0] == "metadata" and content.startswith(b"{"))
        board.reset()
        DAMAGE[damage](board.paths.data / file)
        repairs = board.boot() + await board.verify()
        lost = NAMES - board.images().keys()
        assert len(lost) == int(is_essential), file
        assert all(name in repairs[0] for name in lost)
        if file.name in {"catalog", "link"}:
            assert (board.paths.data / file).read_bytes() == content
        assert board.boot() + await board.verify() == [], file
        assert board.images().keys() == NAMES - lost


def test_boot_removes_layers_that_were_not_saved(board):
    unfinished = board.paths.data / "layers" / ("f" * 64)
    (unfinished / "diff").mkdir(parents=True)
    board.boot()
    assert not unfinished.exists()
    assert board.images().keys() == NAMES


@pytest.mark.parametrize("has_begun", [False, True])
def test_interrupted_removal_is_finished_at_boot_only_if_podman_had_deleted_files(board, has_begun):
    board.boot()
    board.store.begin_removal(board.images()["localhost/a:1"])
    if has_begun:
        board.file_of("localhost/a:1").unlink()
    board.boot()
    assert board.images().keys() == ({"localhost/b:1"} if has_begun else NAMES)


def test_losing_both_copies_of_the_catalog_empties_the_store_and_is_reported(board):
    for file in board.paths.data.rglob("catalog"):
        file.write_bytes(b"")
    [repair] = board.boot()
    assert "Removed all images" in repair
    assert not list(board.paths.data.glob("layers/*/diff"))


def fail_with(code):
    def fail(*_args, **_kwargs):
        raise OSError(code, "simulated")

    return fail


def test_images_are_restored_on_a_full_disk(board, monkeypatch):
    monkeypatch.setattr(image_store, "write_catalog", fail_with(errno.ENOSPC))
    board.boot()
    assert board.images().keys() == NAMES


async def test_only_a_read_error_of_the_disk_removes_images(board, monkeypatch):
    board.boot()
    monkeypatch.setattr(image_store, "layer_checksum", fail_with(errno.EMFILE))
    with pytest.raises(OSError, match="simulated"):
        await board.verify()
    assert board.images().keys() == NAMES
    monkeypatch.setattr(image_store, "layer_checksum", fail_with(errno.EIO))
    await board.verify()
    assert not board.images()


async def test_store_recovers_if_its_directory_is_deleted_without_a_reboot(board):
    board.boot()
    shutil.rmtree(board.paths.data)
    board.store.prepare()
    await board.verify()
    assert not board.images()
    board.store.save()


def test_restart_with_another_path_to_the_same_directory_keeps_the_data_of_containers(board):
    board.boot()
    folders = [board.paths.data / "layers" / ("c" * 64), board.paths.data / "volumes" / "anonymous"]
    for folder in folders:
        folder.mkdir()
    alias = board.paths.data.with_name("alias")
    alias.symlink_to(board.paths.data)
    ImageStore(StoragePaths(board.paths.storage, alias)).prepare()
    assert all(folder.exists() for folder in folders)
    board.boot()
    assert not any(folder.exists() for folder in folders)


def test_large_tar_headers_are_saved_and_verified_with_little_memory(board):
    board.boot()
    store = board.store
    key = next(iter(store.catalog().layers))
    headers = StoragePaths(board.paths.storage, board.paths.data).tar_headers(key)
    headers.unlink()
    content = b"padding " * (1 << 20)
    headers.write_bytes(content)
    tracemalloc.start()
    try:
        store.save()
        assert not store.is_damaged(store.catalog().layers[key])
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()
    assert headers.is_symlink()
    assert headers.read_bytes() == content


def test_tar_headers_that_do_not_fit_on_the_disk_do_not_stay_in_memory(board, monkeypatch):
    board.boot()
    store = board.store
    headers = StoragePaths(board.paths.storage, board.paths.data).tar_headers(min(store.catalog().layers))
    headers.unlink()
    headers.write_bytes(b"padding")
    monkeypatch.setattr(image_store, "_copy", fail_with(errno.EMFILE))
    with pytest.raises(OSError, match="simulated"):
        store.save()
    assert headers.exists()
    monkeypatch.setattr(image_store, "_copy", fail_with(errno.ENOSPC))
    store.save()
    assert not headers.exists()
    assert board.boot() == []
    assert board.images().keys() == NAMES
