"""Test the changes to a volume's directories."""

import pytest

from edgekube.agent.kubelet.local_volumes.disk import VolumeDisk


def new_volume(parent):
    disk = VolumeDisk("pv1", parent / "pv1_default_web")
    disk.begin_install(disk.new_scratch(), 1)
    disk.finish_install(disk.inspect().identity)
    return disk


def test_local_path_volume_directory_is_created_writable_for_all_users(tmp_path):
    disk = new_volume(tmp_path / "storage")
    assert disk.directory.stat().st_mode & 0o777 == 0o777
    assert disk.private_dir.stat().st_mode & 0o777 == 0o700


@pytest.mark.attack("user", "reads pods' files from a local account on a node")
@pytest.mark.parametrize(("sibling", "mode"), [("pvc-1_a_b", 0o700), ("photos", 0o755)])
def test_parent_directory_of_local_volumes_is_made_private_only_if_it_contains_nothing_else(
    tmp_path, sibling, mode
):
    parent = tmp_path / "ssd"
    (parent / sibling).mkdir(parents=True)
    parent.chmod(0o755)
    new_volume(parent)
    assert parent.stat().st_mode & 0o777 == mode


def test_directory_with_the_longest_possible_name_is_adopted(tmp_path):
    disk = VolumeDisk("pv1", tmp_path / "pv1_default_".ljust(255, "x"))
    disk.directory.mkdir()
    disk.adopt(1)
    assert disk.inspect().holds(1)


def test_installation_whose_data_has_vanished_ends_without_claiming_the_data(tmp_path):
    disk = VolumeDisk("pv1", tmp_path / "pv1_default_web")
    scratch = disk.new_scratch()
    disk.begin_install(scratch, 1)
    scratch.rmdir()
    disk.finish_install(disk.inspect().identity)
    state = disk.inspect()
    assert (state.identity.incoming, state.epoch, state.holds(1)) == ("", 1, False)
