"""Tests that path lookups never escape a folder, even while a pod modifies it concurrently."""

import errno
import os

import pytest

from edgekube.lib.filesystem.beneath import PathEscapes, open_beneath, read_beneath, walk_beneath


@pytest.fixture
def folder(tmp_path):
    """Return a pod's volume folder, which is next to a file that belongs to the node."""
    (tmp_path / "secret").write_text("the node's")
    inside = tmp_path / "volume"
    (inside / "a/b").mkdir(parents=True)
    (inside / "a/b/file").write_text("the pod's")
    return inside


@pytest.mark.parametrize(
    ("link", "target", "path"),
    [
        ("x", "a/b", "x/file"),
        ("x", "./a/../a/b/file", "x"),
        ("a/x", "../a/b", "a/x/file"),
        ("x", "{folder}/a/b", "x/file"),
        ("..data", "a/b", "..data/file"),
    ],
)
def test_read_confined_to_a_folder_follows_symlinks_that_stay_inside_that_folder(folder, link, target, path):
    (folder / link).symlink_to(target.format(folder=folder))
    assert read_beneath(folder, path, limit=99) == b"the pod's"


@pytest.mark.parametrize(
    "target", ["..", "../secret", "/", "/etc/passwd", "a/../../secret", "{folder}x/secret"]
)
def test_open_confined_to_a_folder_rejects_symlinks_that_point_outside_that_folder(folder, target):
    (folder / "x").symlink_to(target.format(folder=folder))
    with pytest.raises(PathEscapes):
        open_beneath(folder, "x/secret")


def test_open_confined_to_a_folder_rejects_escaping_looping_and_invalid_paths(folder):
    (folder / "loop").symlink_to("loop")
    (folder / "deep").symlink_to("a/b/../../" * 300 + "deep/" * 3)
    os.close(open_beneath(folder, "a/b/file"))
    with pytest.raises(PathEscapes):
        open_beneath(folder, "../secret")
    for path, code in (
        ("loop", errno.ELOOP),
        ("a\0b", errno.EINVAL),
        ("a/b/file/x", errno.ENOTDIR),
        ("deep", errno.ELOOP),
        ("missing", errno.ENOENT),
    ):
        with pytest.raises(OSError, match=os.strerror(code)):
            open_beneath(folder, path)


def test_read_confined_to_a_folder_accepts_only_regular_files(folder):
    os.mkfifo(folder / "pipe")
    for path in ("pipe", "a", "."):
        with pytest.raises(OSError, match="not a regular file"):
            read_beneath(folder, path, limit=9)


def test_open_confined_to_a_volume_creates_missing_folders_with_the_mode_of_the_volume(folder):
    folder.chmod(0o2770)
    os.close(open_beneath(folder, "a/new/newer", make=True))
    assert [(folder / name).stat().st_mode & 0o7777 for name in ("a/new", "a/new/newer")] == [0o2770] * 2


def test_confined_directory_walk_visits_each_entry_once_and_does_not_follow_symlinks(folder, tmp_path):
    (folder / "out").symlink_to(tmp_path)
    assert sorted(found.name for found in walk_beneath(folder)) == ["a", "b", "file", "out"]


def test_confined_directory_walk_continues_when_a_folder_is_moved_during_the_walk(folder):
    (folder / "a/b/c/d").mkdir(parents=True)
    (folder / "a/other").mkdir()
    (folder / "z/seen").mkdir(parents=True)
    names = []
    for found in walk_beneath(folder):
        names.append(found.name)
        if found.name == "d":
            (folder / "a/b/c").rename(folder / "moved")
    assert {"a", "b", "other", "z", "seen"} <= set(names)
