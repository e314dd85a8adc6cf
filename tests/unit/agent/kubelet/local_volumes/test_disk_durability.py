"""Tests that a change to a volume's directories keeps all data, wherever a power cut interrupts it."""

import shutil

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes.disk import VolumeDisk
from edgekube.agent.kubelet.local_volumes.standby.store import Copy, CopyStore
from tests.support.disk_operations import record_disk_operations
from tests.support.kubelet.disk_images import FakeDiskImages

PRIVATE_DIR_SYNCS = ["fsync pv.edgekube", "fsync ssd"]


@pytest.fixture
def disk(tmp_path):
    disk = VolumeDisk("pv", tmp_path / "ssd/pv")
    disk.directory.mkdir(parents=True)
    (disk.directory / "rows").write_text("1")
    disk.adopt(1)
    return disk


@pytest.fixture(autouse=True)
def operations(disk, monkeypatch):
    return record_disk_operations(monkeypatch)


def begin_install(disk, epoch, **options):
    scratch = disk.new_scratch(**options)
    (scratch / "rows").write_text(str(epoch))
    disk.begin_install(scratch, epoch)
    return disk.inspect().identity


def test_new_data_is_synced_and_recorded_before_it_replaces_the_old_data(disk, operations):
    identity = begin_install(disk, 2)
    assert operations == [*PRIVATE_DIR_SYNCS, "syncfs", "fsync incoming", "save volume"]
    operations.clear()
    disk.finish_install(identity)
    assert operations == [
        *("fsync pv.edgekube", "rename pv 1", "fsync set-aside", "fsync ssd"),
        *("rename incoming pv", "fsync ssd", "fsync pv.edgekube"),
        *PRIVATE_DIR_SYNCS,
        "save volume",
    ]


def test_repeated_installation_keeps_every_version_once(disk):
    for epoch in (2, 3):
        identity = begin_install(disk, epoch)
        disk.finish_install(identity)
        disk.finish_install(identity)
    versions = {file.parent.name: file.read_text() for file in disk.directory.parent.rglob("rows")}
    assert versions == {"1": "1", "2": "2", "pv": "3"}
    assert disk.inspect().set_aside_paths == tuple(f"{disk.private_dir}/set-aside/{each}" for each in "12")
    for number in range(3, 22):
        (disk.private_dir / f"set-aside/{number}").mkdir()
    assert disk.inspect().set_aside_paths == (f"{disk.private_dir}/set-aside",)


def test_canceled_installation_gives_the_old_data_its_own_epoch_again(disk):
    disk.cancel_install(begin_install(disk, 2))
    assert disk.inspect().epoch == 1


def test_installation_cannot_be_canceled_after_its_first_rename(disk, tmp_path):
    begin_install(disk, 2)
    assert disk.inspect().can_cancel_install
    disk.directory.rename(tmp_path / "aside")
    assert not disk.inspect().can_cancel_install
    (disk.private_dir / "incoming").rename(disk.directory)
    assert not disk.inspect().can_cancel_install


def test_new_data_does_not_include_the_remains_of_an_earlier_attempt(disk):
    (disk.new_scratch() / "half").touch()
    assert not list(disk.new_scratch().iterdir())


def test_new_location_is_recorded_before_data_is_set_aside(disk, operations):
    disk.set_aside(1, is_handed_over=False)
    assert operations[-4:] == ["save volume", "rename pv 1", "fsync set-aside", "fsync ssd"]
    assert disk.inspect().can_take_back
    shutil.rmtree(disk.private_dir / "set-aside")
    assert not disk.inspect().can_take_back


def test_data_of_another_volume_is_not_used(disk):
    assert disk.inspect().holds(1)
    assert not VolumeDisk("other", disk.directory).inspect().holds(1)


def test_directory_that_the_owner_has_replaced_counts_only_if_it_has_files(disk, tmp_path):
    disk.directory.rename(tmp_path / "away")
    disk.directory.mkdir()
    assert not disk.inspect().holds(1)
    (disk.directory / "rows").touch()
    assert disk.inspect().holds(1)


def test_deletion_is_durable_and_follows_no_link(disk, tmp_path, operations):
    disk.directory.symlink_to(disk.directory.rename(tmp_path / "other"))
    disk.delete()
    assert (list(disk.directory.parent.iterdir()), operations[-1]) == ([], "fsync ssd")
    assert (tmp_path / "other/rows").exists()


def test_data_stays_usable_if_one_identity_file_is_damaged(disk):
    (disk.private_dir / "identity/volume").write_text("damaged")
    assert disk.inspect().holds(1)


def test_handed_over_data_cannot_be_taken_back_after_a_copy_has_replaced_it(disk):
    disk.set_aside(1, is_handed_over=True)
    assert disk.inspect().can_take_back
    store = CopyStore(disk.private_dir)
    store.commit(replace(store.newest(), id="next", epoch=2))
    assert not disk.inspect().can_take_back


def test_handed_over_data_is_synced_before_it_counts_as_a_copy_of_its_epoch(disk, operations):
    disk.set_aside(1, is_handed_over=True)
    assert next(each for each in operations if each.startswith(("syncfs", "save"))) == "syncfs"
    assert disk.inspect().copy_epoch == 1


def test_only_data_that_was_set_aside_can_be_taken_back_even_after_a_copy_has_arrived(disk):
    assert not disk.inspect().can_take_back
    disk.set_aside(1, is_handed_over=False)
    store = CopyStore(disk.private_dir)
    (copy := store.new_location()).mkdir()
    store.commit(Copy(id="next", epoch=2, location=copy.name))
    assert disk.inspect().can_take_back


def test_directory_without_an_identity_can_be_set_aside(disk):
    shutil.rmtree(disk.private_dir)
    disk.set_aside(0, is_handed_over=False)
    assert (disk.private_dir / "set-aside/1/rows").exists()


def test_empty_volume_can_be_copied_to_another_disk(disk, tmp_path):
    (disk.directory / "rows").unlink()
    copy = shutil.copytree(disk.directory.parent, tmp_path / "new")
    assert VolumeDisk("pv", copy / "pv").inspect().holds(1)


def test_adoption_frees_the_space_of_an_abandoned_restore(disk):
    scratch = disk.new_scratch()
    disk.new_image.touch()
    disk.adopt(2)
    assert (scratch.exists(), disk.new_image.exists()) == (False, False)


@pytest.fixture
def protected(disk, tmp_path):
    """Return the volume in epoch 2, in which its data is in a mounted image."""
    images = FakeDiskImages(tmp_path / "images")
    disk = VolumeDisk("pv", disk.directory, images=lambda: images)
    disk.finish_install(begin_install(disk, 2, is_protected=True))
    disk.mount()
    return disk


def test_every_replaced_image_is_kept_with_its_data(protected, tmp_path):
    (protected.private_dir / "set-aside/notes").touch()
    for epoch in (3, 4):
        protected.finish_install(begin_install(protected, epoch, is_protected=True))
    images = FakeDiskImages(tmp_path / "images")
    for epoch in "23":
        assert (images.mount(protected.private_dir / "set-aside" / epoch) / "data/rows").read_text() == epoch


def test_new_image_is_durable_before_it_is_recorded(protected, operations):
    begin_install(protected, 3, is_protected=True)
    assert operations[-2:] == ["fsync pv.edgekube", "save volume"]


def test_directory_can_replace_a_mounted_image(protected):
    protected.finish_install(begin_install(protected, 3))
    assert (protected.directory / "rows").read_text() == "3"


def test_failed_image_must_be_mounted_again(protected):
    assert not protected.inspect().needs_mount
    protected.image.write_text("damaged")
    assert protected.inspect().needs_mount


def test_empty_mount_point_is_not_listed_as_data_after_a_boot(protected):
    before = protected.inspect().set_aside_paths
    protected.directory.unlink()
    protected.directory.mkdir()
    protected.mount()
    assert protected.inspect().set_aside_paths == before


def test_image_is_unmounted_before_it_is_moved_or_deleted(protected, monkeypatch):
    unmounted = []
    for name in ("unmount_images", "unmount_bind"):
        monkeypatch.setattr(
            f"{VolumeDisk.__module__}.{name}", lambda path: unmounted.append((path.name, path.exists()))
        )
    protected.new_scratch(is_protected=True)
    protected.set_aside(2, is_handed_over=False)
    protected.delete()
    assert dict(unmounted) == {"image": True, "pv": True, "new-image": True, "pv.edgekube": True}
