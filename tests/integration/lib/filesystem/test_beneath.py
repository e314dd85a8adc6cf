"""Tests that file operations stay inside a folder despite mounts, deep nesting and concurrent changes."""

import contextlib
import errno
import os
import subprocess
import sys

import pytest

from edgekube.lib.filesystem.beneath import read_beneath, remove_tree, walk_beneath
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


@pytest.mark.attack("pod", "escapes a volume by replacing a directory with a symlink")
def test_read_confined_to_a_folder_never_escapes_while_a_subfolder_is_swapped_for_a_symlink(folder, tmp_path):
    (tmp_path / "file").write_text("the node's")
    found = set()
    with swapping(folder / "a", "b", tmp_path):
        for _ in range(3000):
            with contextlib.suppress(OSError):
                found.add(read_beneath(folder, "a/b/file", limit=99))
    assert found == {b"the pod's"}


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


def test_tree_is_removed_if_a_date_is_too_late_for_a_32_bit_python(folder, monkeypatch):
    def overflow(_folder):
        raise OSError(errno.EOVERFLOW, "too late")

    with monkeypatch.context() as patch:
        patch.setattr("shutil.rmtree", overflow)
        remove_tree(folder)
    assert not folder.exists()
