"""Tests that a state file never yields a changed value."""

import pytest

from edgekube.lib.filesystem.checked import StateFile, copy_of
from tests.support.file_damage import DAMAGES, delete, each_damage, flip_bit


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_value_is_not_loaded(tmp_path, damage):
    file = StateFile(tmp_path / "clock", int)
    file.save(1_800_000_000)
    assert file.load() == 1_800_000_000
    damage(file.path)
    assert (file.load(), file.was_damaged) == (None, damage is not delete)


@pytest.mark.parametrize("damage", DAMAGES)
def test_mirrored_value_survives_damage_to_either_file(tmp_path, damage):
    file = StateFile(tmp_path / "owner", str, is_mirrored=True)
    file.save("value")
    for path in (*tmp_path.rglob("owner"), *tmp_path.rglob("owner")):
        damage(path)
        assert file.load() == "value"


def test_damage_at_any_offset_of_either_file_is_repaired(tmp_path):
    file = StateFile(tmp_path / "owner", str, is_mirrored=True)
    file.save("value")
    for path in (file.path, copy_of(file.path)):
        intact = path.read_bytes()
        for damage in each_damage(path):
            assert (file.load(), path.read_bytes()) == ("value", intact), damage


def test_flipped_bit_in_both_files_is_detected(tmp_path):
    file = StateFile(tmp_path / "owner", str, is_mirrored=True)
    file.save("value")
    for path in tmp_path.rglob("owner"):
        flip_bit(path, 2)
    assert (file.load(), file.was_damaged) == (None, True)


@pytest.mark.parametrize(("is_synced", "levels"), [(True, ["WARNING"]), (False, [])])
def test_empty_file_causes_a_warning_only_if_a_power_cut_cannot_explain_it(
    tmp_path, caplog, is_synced, levels
):
    file = StateFile(tmp_path / "clock", int, is_synced=is_synced)
    file.save(7)
    assert file.load() == 7
    file.path.write_bytes(b"")
    with caplog.at_level("INFO"):
        assert file.load() is None
    assert [record.levelname for record in caplog.records] == levels
