"""Tests that a file with a second copy survives damage to either copy."""

import re

import pytest

from edgekube.lib.filesystem.checked import (
    DamagedFile,
    copy_of,
    read_checked_mirror,
    read_mirrored,
    remove_mirrored,
    write_checked_mirror,
    write_mirrored,
)
from tests.support.file_damage import DAMAGES, each_damage, flip_bit
from tests.support.paths import REPO_ROOT

MIRRORED_PATHS = (
    r"\.(member|membership|key|key_serial|next_key|backup_key|encryption_config|\w+_authority|\w+_certificate)",
    r"(paths|\))\.name",
    r"saved_options\.FILE\)",
    r'"boards\.json"\)',
)
"""The ends of the expressions with which the package names a file that has a second copy."""


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("is_copy", [False, True])
def test_damage_to_one_copy_does_not_change_the_content_and_only_that_copy_is_rewritten(
    tmp_path, damage, is_copy
):
    path = tmp_path / "token"
    write_mirrored(path, b"content")
    victim = copy_of(path) if is_copy else path
    damage(victim)
    assert read_mirrored(path) == b"content"
    assert write_mirrored(path, b"content") == [victim]
    assert write_mirrored(path, b"content") == []


def test_file_without_an_intact_copy_is_accepted_only_if_it_is_valid(tmp_path):
    path = tmp_path / "number"
    path.write_bytes(b"12")
    assert read_mirrored(path, int) == b"12"
    for invalid in (b"", b"1x"):
        path.write_bytes(invalid)
        with pytest.raises(DamagedFile):
            read_mirrored(path, int)


def test_removed_file_is_missing_but_a_file_with_only_a_damaged_copy_is_damaged(tmp_path):
    path = tmp_path / "token"
    write_mirrored(path, b"content")
    path.unlink()
    copy_of(path).write_bytes(b"")
    with pytest.raises(DamagedFile):
        read_mirrored(path)
    remove_mirrored(path)
    with pytest.raises(FileNotFoundError):
        read_mirrored(path)


def test_checked_mirror_with_a_damaged_file_and_damage_at_any_offset_of_its_copy_is_damaged(tmp_path):
    path = tmp_path / "key"
    write_checked_mirror(path, b"content")
    flip_bit(path)
    for _ in each_damage(copy_of(path)):
        with pytest.raises(DamagedFile):
            read_checked_mirror(path)


def test_no_module_takes_a_mirrored_file_for_absent_without_looking_for_its_copy():
    check = re.compile(rf"({'|'.join(MIRRORED_PATHS)})\.(exists|is_file)\(\)")
    found = [each for each in (REPO_ROOT / "edgekube").rglob("*.py") if check.search(each.read_text())]
    assert found == [], "use `mirror_exists`"
