"""Tests that path lookups never escape a folder, even while a pod modifies it concurrently."""

import contextlib
import errno
import os
import subprocess
import sys

import pytest

from edgekube.lib.filesystem.beneath import PathEscapes, open_beneath, read_beneath, remove_tree, walk_beneath
from edgekube.lib.filesystem.mounts import mount_tmpfs, unmount


@pytest.fixture
def folder(tmp_path):
    """Return a pod's volume folder, which is next to a file that belongs to the node."""
    (tmp_path / "secret").write_text("the node's")
    inside = tmp_path / "volume"
    (inside / "a/b").mkdir(parents=True)
    (inside / "a/b/file").write_text("the pod's")
    return inside


@contextlib.contextmanager
def swapping(folder, name, target):
    """Continuously swap a folder with a symlink to `target`, as fast as the kernel allows."""
    program = (
        "import ctypes, os, sys\n"
        "libc, (one, two) = ctypes.CDLL(None), map(os.fsencode, sys.argv[1:])\n"
        "print(flush=True)\n"
        "while True: libc.renameat2(-100, one, -100, two, 2)\n"  # RENAME_EXCHANGE
    )
    link = folder / f"{name}.link"
    link.symlink_to(target)
    command = [sys.executable, "-c", program, str(folder / name), str(link)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        try:
            yield
        finally:
            process.kill()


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


@pytest.mark.attack("pod", "escapes a volume by replacing a directory with a symlink")
def test_read_confined_to_a_folder_never_escapes_while_a_subfolder_is_swapped_for_a_symlink(folder, tmp_path):
    (tmp_path / "file").write_text("the node's")
    found = set()
    with swapping(folder / "a", "b", tmp_path):
        for _ in range(3000):
            with contextlib.suppress(OSError):
                found.add(read_beneath(folder, "a/b/file", limit=99))
    assert found == {b"the pod's"}


def test_open_confined_to_a_volume_creates_missing_folders_with_the_mode_of_the_volume(folder):
    folder.chmod(0o2770)
    os.close(open_beneath(folder, "a/new/newer", make=True))
    assert [(folder / name).stat().st_mode & 0o7777 for name in ("a/new", "a/new/newer")] == [0o2770] * 2


def test_confined_directory_walk_visits_each_entry_once_and_does_not_follow_symlinks(folder, tmp_path):
    (folder / "out").symlink_to(tmp_path)
    assert sorted(found.name for found in walk_beneath(folder)) == ["a", "b", "file", "out"]


def make_deep(folder, depth):
    """Nest folders deeply enough to exceed the path length limit and the open file limit."""
    parent = os.open(folder, os.O_RDONLY)
    for _ in range(depth):
        os.mkdir("d", dir_fd=parent)
        child = os.open("d", os.O_RDONLY, dir_fd=parent)
        os.close(parent)
        parent = child
    os.close(parent)


def test_directory_walk_and_recursive_removal_handle_very_deep_nesting(folder):
    make_deep(folder, 5000)
    assert sum(1 for _ in walk_beneath(folder)) == 5003
    remove_tree(folder)
    assert not folder.exists()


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


@pytest.mark.root
def test_remove_tree_does_not_delete_the_contents_of_mounted_file_systems(folder, tmp_path):
    stick = tmp_path / "stick"
    mount_tmpfs(stick)
    try:
        (stick / "photo").write_text("mine")
        (folder / "with a blank").mkdir()
        subprocess.run(["mount", "--bind", stick, folder / "with a blank"], check=True)
        remove_tree(folder)
        assert (stick / "photo").read_text() == "mine"
        assert not folder.exists()
    finally:
        unmount(stick)


@pytest.mark.root
@pytest.mark.parametrize("files", [1, 400])
def test_remove_tree_raises_the_underlying_error_on_a_read_only_file_system(tmp_path, files):
    mount_tmpfs(tmp_path)
    try:
        (tmp_path / "kept").mkdir()
        for number in range(files):
            (tmp_path / "kept" / str(number)).touch()
        subprocess.run(["mount", "-o", "remount,ro", tmp_path], check=True)
        with pytest.raises(OSError, match="Read-only file system"):
            remove_tree(tmp_path / "kept")
    finally:
        unmount(tmp_path)
